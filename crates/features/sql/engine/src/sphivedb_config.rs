//! Parses SPHiveDB's configuration, `sphivedbsvr.ini`: the range of dbfiles, and the DDL of each
//! dbname.
//!
//! ```ini
//! [Database]
//! DBFileBegin = 0
//! DBFileEnd = 999
//!
//! [ddl.addrbook]
//! create table addrbook ( id INTEGER PRIMARY KEY AUTOINCREMENT, addr varchar(64), unique( addr ) );
//! ```
//!
//! A `ddl` section is SQL text, not a list of settings, and INI parsers would damage it. This
//! module therefore splits the file into sections itself.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use cirrus_proto::Failure;
use cirrus_proto::v1::SqlPutSchemaRequest;

/// The relevant parts of a `sphivedbsvr.ini`. The file's other settings concern the files, threads
/// and sockets of SPHiveDB's server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SphivedbConfig {
    /// The dbfiles that requests may name. `None` if the file has only DDL, like the example in
    /// SPHiveDB's announcement.
    pub dbfiles: Option<RangeInclusive<u32>>,
    /// The DDL of each dbname. The dbnames are in lower case, since SPHiveDB ignores their case.
    pub ddl: BTreeMap<String, String>,
}

impl SphivedbConfig {
    /// The range in the file that SPHiveDB ships.
    pub const DEFAULT_DBFILES: RangeInclusive<u32> = 0..=999;

    /// Reads a file. Fails with `INVALID_FIELD`; its `field` names the section or setting.
    pub fn parse(text: &str) -> Result<SphivedbConfig, Failure> {
        // A byte order mark would hide the first section's header.
        let text = text.trim_start_matches('\u{feff}');

        let mut parser = Parser::default();
        for line in text.lines() {
            if let Some(name) = section_name(line) {
                parser.begin_section(name)?;
            } else if !is_comment(line) {
                parser.read_line(line)?;
            }
        }
        parser.finish()
    }

    /// Returns the requests that store the schemas of all dbnames.
    pub fn schema_requests(&self) -> Vec<SqlPutSchemaRequest> {
        let request = |(dbname, ddl): (&String, &String)| SqlPutSchemaRequest {
            dbname: dbname.clone(),
            ddl: ddl.clone(),
            double_quoted_strings: true,
            ..Default::default()
        };
        self.ddl.iter().map(request).collect()
    }
}

/// What the lines of a file have said so far.
#[derive(Default)]
struct Parser {
    /// The name of the current section, in lower case.
    section: String,
    first_dbfile: Option<u32>,
    last_dbfile: Option<u32>,
    ddl: BTreeMap<String, String>,
}

impl Parser {
    fn begin_section(&mut self, name: &str) -> Result<(), Failure> {
        self.section = name.to_ascii_lowercase();
        if let Some(dbname) = self.section.strip_prefix("ddl.")
            && !dbname.is_empty()
        {
            if self.ddl.contains_key(dbname) {
                return Err(Failure::invalid_field(
                    &self.section,
                    "the section appears twice; merge the two sections",
                ));
            }
            self.ddl.insert(dbname.to_owned(), String::new());
        }
        Ok(())
    }

    /// Reads a line that is neither a header nor a comment. Ignores unknown sections and settings.
    fn read_line(&mut self, line: &str) -> Result<(), Failure> {
        if let Some(dbname) = self.section.strip_prefix("ddl.")
            && let Some(ddl) = self.ddl.get_mut(dbname)
        {
            ddl.push_str(line);
            ddl.push('\n');
            return Ok(());
        }

        if self.section == "database"
            && let Some((name, value)) = setting(line)
        {
            if name.eq_ignore_ascii_case("DBFileBegin") {
                self.first_dbfile = Some(number("Database.DBFileBegin", value)?);
            } else if name.eq_ignore_ascii_case("DBFileEnd") {
                self.last_dbfile = Some(number("Database.DBFileEnd", value)?);
            }
        }
        Ok(())
    }

    /// Returns the range of dbfiles, which must have both of its ends or neither.
    fn dbfiles(&self) -> Result<Option<RangeInclusive<u32>>, Failure> {
        if self.first_dbfile.is_none() && self.last_dbfile.is_none() {
            return Ok(None);
        }

        let Some(first) = self.first_dbfile else {
            return Err(Failure::invalid_field("Database.DBFileBegin", "is missing"));
        };
        let Some(last) = self.last_dbfile else {
            return Err(Failure::invalid_field("Database.DBFileEnd", "is missing"));
        };
        if first > last {
            let problem = format!("{last} must not be below DBFileBegin, which is {first}");
            return Err(Failure::invalid_field("Database.DBFileEnd", problem));
        }
        Ok(Some(first..=last))
    }

    /// Checks that the file was complete.
    fn finish(self) -> Result<SphivedbConfig, Failure> {
        let dbfiles = self.dbfiles()?;
        if dbfiles.is_none() && self.ddl.is_empty() {
            let problem = "the file has no section [ddl.DBNAME], and no range of dbfiles; check \
                           that the file is a SPHiveDB server configuration";
            return Err(Failure::invalid_field("ddl", problem));
        }

        for (dbname, ddl) in &self.ddl {
            if ddl.trim().is_empty() {
                return Err(Failure::invalid_field(&format!("ddl.{dbname}"), "is empty"));
            }
        }
        Ok(SphivedbConfig {
            dbfiles,
            ddl: self.ddl,
        })
    }
}

/// Returns the name in a section's header. Only a comment may follow the header, since a line of
/// SQL may also begin with a bracket.
fn section_name(line: &str) -> Option<&str> {
    let (name, rest) = line.strip_prefix('[')?.split_once(']')?;
    let rest = rest.trim();
    let is_alone = rest.is_empty() || is_comment(rest);
    (is_alone && !name.contains(',')).then_some(name)
}

/// Whether a line is a comment. A line with only a semicolon is not, since it ends an SQL
/// statement.
fn is_comment(line: &str) -> bool {
    line.starts_with('#') || (line.starts_with(';') && line.trim_end() != ";")
}

/// Returns the setting's name, and its value without a trailing comment.
fn setting(line: &str) -> Option<(&str, &str)> {
    let (name, value) = line.split_once('=')?;
    let comment_at = value.find([';', '#']).unwrap_or(value.len());
    Some((name.trim(), value[..comment_at].trim()))
}

fn number(field: &str, value: &str) -> Result<u32, Failure> {
    value.parse().map_err(|_| {
        Failure::invalid_field(
            field,
            format!("must be a number from 0 to {}, not {value:?}", u32::MAX),
        )
    })
}

#[cfg(test)]
mod tests {
    use cirrus_proto::limits::SqlLimits;

    use super::*;
    use crate::schema::{Schema, next_version};

    /// Returns the first version of a file's only schema.
    fn only_schema(config: &SphivedbConfig) -> Result<Schema, Failure> {
        let [request] = config.schema_requests().try_into().unwrap();
        let stored = next_version(None, &request, 1, &SqlLimits::DEFAULT)?;
        Schema::load(stored, &SqlLimits::DEFAULT)
    }

    const SHIPPED: &str = "
[Server]
MaxConnections = 1024
SocketTimeout = 600

[Database]
DataDir = ./data
DBFileBegin = 0
DBFileEnd = 999 ; inclusive
MaxOpenFiles = 16

[Option]
LockTimeoutSeconds = 20

[ddl.addrbook]
create table addrgroup ( gid INTEGER PRIMARY KEY AUTOINCREMENT, name varchar(64) );
create table addrbook ( id INTEGER PRIMARY KEY AUTOINCREMENT, gid int, addr varchar(64), freq int, unique( addr ) );
";

    #[test]
    fn the_file_that_sphivedb_ships_is_read() {
        let config = SphivedbConfig::parse(SHIPPED).unwrap();
        assert_eq!(config.dbfiles, Some(0..=999));
        let schema = only_schema(&config).unwrap();
        assert_eq!(config.ddl.keys().collect::<Vec<_>>(), ["addrbook"]);
        assert_eq!(
            schema.tables().collect::<Vec<_>>(),
            ["addrgroup", "addrbook"]
        );
    }

    #[test]
    fn ddl_is_text_with_equal_signs_semicolons_and_brackets() {
        let text = "[database]\r\n\
                    DBFileEnd=7\r\n\
                    DBFileBegin = 3\r\n\
                    [DDL.Notes]\r\n\
                    # a comment\r\n\
                    ; another\r\n\
                    create table n (\r\n\
                    [id] INTEGER PRIMARY KEY,\r\n  body text default 'a = b; c',\r\n  -- not the \
                    ini's comment\r\n  x int )\r\n\
                    ;\r\n\
                    create index i on n(body)";
        let config = SphivedbConfig::parse(text).unwrap();
        assert_eq!(config.dbfiles, Some(3..=7));
        let schema = only_schema(&config).unwrap();
        assert_eq!(config.ddl.keys().collect::<Vec<_>>(), ["notes"]);
        assert_eq!(schema.tables().collect::<Vec<_>>(), ["n"]);
    }

    #[test]
    fn no_section_is_hidden_by_a_byte_order_mark_or_a_comment() {
        let text = "\u{feff}[Database]\nDBFileBegin = 1\nDBFileEnd = 5\n\
                    [ddl.a] ; addresses\ncreate table t(x)";
        let config = SphivedbConfig::parse(text).unwrap();
        assert_eq!(config.dbfiles, Some(1..=5));
        assert_eq!(config.ddl["a"], "create table t(x)\n");
    }

    #[test]
    fn what_is_missing_or_wrong_is_named() {
        let with = |ddl: &str| format!("[Database]\nDBFileBegin = 0\nDBFileEnd = 9\n{ddl}");
        for (text, message) in [
            (
                String::new(),
                "ddl: the file has no section [ddl.DBNAME], and no range of dbfiles; check that \
                 the file is a SPHiveDB server configuration",
            ),
            (
                "[Database]\nDBFileEnd = 9".to_owned(),
                "Database.DBFileBegin: is missing",
            ),
            (
                "[Database]\nDBFileBegin = 0".to_owned(),
                "Database.DBFileEnd: is missing",
            ),
            (
                "[Database]\nDBFileBegin = -1\n".to_owned(),
                "Database.DBFileBegin: must be a number from 0 to 4294967295, not \"-1\"",
            ),
            (
                "[Database]\nDBFileBegin = 5\nDBFileEnd = 4".to_owned(),
                "Database.DBFileEnd: 4 must not be below DBFileBegin, which is 5",
            ),
            (with("[ddl.a]\n\n# nothing\n"), "ddl.a: is empty"),
            (
                with("[ddl.a]\ncreate table t(x)\n[DDL.A]\ncreate table u(x)"),
                "ddl.a: the section appears twice; merge the two sections",
            ),
        ] {
            assert_eq!(SphivedbConfig::parse(&text).unwrap_err().message, message);
        }
        let config = SphivedbConfig::parse(&with("[ddl.bad]\ncreate table t(")).unwrap();
        let failure = only_schema(&config).unwrap_err();
        assert_eq!(failure.message, "ddl: incomplete input");
    }
}
