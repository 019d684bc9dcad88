//! Patterns such as `{dbname}.{user}.db`, which find a database's name in the path of its file.

use cirrus_client::v1::SqlDatabase;
use regex::bytes::{Captures, Regex};

/// A pattern for the paths of files below a directory.
pub(super) struct PathPattern {
    text: String,
    expression: Regex,
    dbname: Option<String>,
    dbfile: u32,
    /// Whether the files are SPHiveDB's, each of which contains one database per user.
    pub(super) of_tokyo_cabinet: bool,
}

/// The regular expression for each field of a pattern. No field contains a slash. If a path matches
/// in several ways, the fields on the left are as short as possible, except that a dbfile gets as
/// many digits as possible.
const FIELDS: [(&str, &str); 4] = [
    (r"\{user\}", "(?<user>[^/]+?)"),
    (r"\{dbname\}", "(?<dbname>[^/]+?)"),
    (r"\{dbfile\}", "(?<dbfile>[0-9]+)"),
    (r"\*", "[^/]*?"),
];

impl PathPattern {
    /// Parses a pattern. `dbname` and `dbfile` are used if the pattern has no such fields.
    pub(super) fn parse(text: &str, dbname: Option<String>, dbfile: u32) -> Result<Self, String> {
        let invalid = |problem: &str| format!("--pattern {text}: {problem}");
        let pattern = PathPattern {
            text: text.to_owned(),
            expression: compile(text).map_err(invalid)?,
            dbname,
            dbfile,
            of_tokyo_cabinet: text.ends_with(".tch"),
        };
        pattern.check_fields().map_err(invalid)?;
        Ok(pattern)
    }

    /// Checks that each part of a database's name comes from exactly one place.
    fn check_fields(&self) -> Result<(), &'static str> {
        if self.of_tokyo_cabinet && self.has_field("user") {
            return Err(
                "{user} is not allowed for .tch files, because these files contain the users' \
                 names as keys",
            );
        }
        if !self.of_tokyo_cabinet && !self.has_field("user") {
            return Err("{user} is missing");
        }

        if !self.has_field("dbname") && self.dbname.is_none() {
            return Err("{dbname} is missing; add it to the pattern, or pass --dbname");
        }
        if self.has_field("dbname") && self.dbname.is_some() {
            return Err("{dbname} cannot be combined with --dbname");
        }

        // 0 is the default of --dbfile.
        if self.has_field("dbfile") && self.dbfile != 0 {
            return Err("{dbfile} cannot be combined with --dbfile");
        }
        Ok(())
    }

    fn has_field(&self, name: &str) -> bool {
        self.expression
            .capture_names()
            .any(|group| group == Some(name))
    }

    /// Returns the name of the database at a path, or `None` if the path does not match the
    /// pattern. The error means that it matches, but has an invalid dbname or dbfile. The user is
    /// empty if the pattern has none.
    pub(super) fn database(&self, path: &[u8]) -> Option<Result<SqlDatabase, String>> {
        let fields = self.expression.captures(path)?;
        Some(self.database_from(&fields))
    }

    /// Builds a database's name from the fields of a path, and from the flags where it has none.
    fn database_from(&self, fields: &Captures<'_>) -> Result<SqlDatabase, String> {
        let mut dbname = match fields.name("dbname") {
            Some(field) => String::from_utf8(field.as_bytes().to_vec())
                .map_err(|_| "the dbname is not UTF-8".to_owned())?,
            None => self.dbname.clone().unwrap_or_default(),
        };
        if self.of_tokyo_cabinet {
            // SPHiveDB's protocol ignores the case of dbnames, and converts them to lower case.
            dbname.make_ascii_lowercase();
        }

        let dbfile = match fields.name("dbfile") {
            Some(field) => parse_dbfile(field.as_bytes())?,
            None => self.dbfile,
        };
        let user = match fields.name("user") {
            Some(field) => field.as_bytes().to_vec(),
            None => Vec::new(),
        };
        Ok(SqlDatabase {
            dbfile,
            user: user.into(),
            dbname,
        })
    }

    /// Returns the pattern's text.
    pub(super) fn text(&self) -> &str {
        &self.text
    }
}

/// Translates a pattern into a regular expression with a named group for each field.
fn compile(pattern: &str) -> Result<Regex, &'static str> {
    let mut expression = regex::escape(pattern);
    for (escaped_field, group) in FIELDS {
        expression = expression.replace(escaped_field, group);
    }
    let has_unknown_field = expression.contains(r"\{");
    if has_unknown_field {
        return Err("unknown placeholder; the placeholders are {user}, {dbname} and {dbfile}");
    }

    // With these flags, the expression matches any bytes, since a path need not be UTF-8.
    Regex::new(&format!("(?s-u)^{expression}$"))
        .map_err(|_| "a placeholder occurs twice; use each placeholder only once")
}

/// Parses the field `{dbfile}`, which matches only digits.
fn parse_dbfile(field: &[u8]) -> Result<u32, String> {
    let digits = String::from_utf8_lossy(field);
    digits
        .parse()
        .map_err(|_| format!("the dbfile {digits} is above the limit of {}", u32::MAX))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn paths_name_databases() {
        for (pattern, path, expected) in [
            (
                "{user}/{dbname}.db",
                "ada/notes.db",
                Some(("ada", "notes", 0)),
            ),
            (
                "{user}/{dbname}.db",
                "ada/my.notes.db",
                Some(("ada", "my.notes", 0)),
            ),
            ("{user}/{dbname}.db", "team/ada/notes.db", None),
            ("{user}/{dbname}.db", "ada/notes.db-wal", None),
            ("{user}/{dbname}.db", "ada/notesxdb", None),
            (
                "*/{dbfile}/{dbname}.{user}.db",
                "0/19/addrbook.ann.lee.db",
                Some(("ann.lee", "addrbook", 19)),
            ),
            (
                "*/{dbname}.{dbfile}.tch",
                "1/AddrBook.101.tch",
                Some(("", "addrbook", 101)),
            ),
            (
                "{user}/{dbname}.db",
                "Ada/Notes.db",
                Some(("Ada", "Notes", 0)),
            ),
        ] {
            let found = PathPattern::parse(pattern, None, 0)
                .unwrap()
                .database(path.as_bytes());
            let expected = expected.map(|(user, dbname, dbfile)| {
                Ok(SqlDatabase {
                    dbfile,
                    user: user.as_bytes().into(),
                    dbname: dbname.to_owned(),
                })
            });
            assert_eq!(found, expected, "{pattern} {path}");
        }
        let given = PathPattern::parse("{user}", Some("notes".to_owned()), 7).unwrap();
        let found = given.database(b"a\xff\n").unwrap().unwrap();
        assert_eq!(
            (&found.user[..], &*found.dbname, found.dbfile),
            (&b"a\xff\n"[..], "notes", 7)
        );
        let numbered = PathPattern::parse("{dbfile}/{user}.{dbname}", None, 0).unwrap();
        assert!(
            numbered
                .database(b"4294967296/a.b")
                .unwrap()
                .unwrap_err()
                .contains("is above")
        );
    }

    #[test]
    fn a_pattern_must_name_everything_once() {
        for (pattern, dbname, dbfile, expected) in [
            ("{dbname}.db", None, 0, "{user} is missing"),
            ("{user}.db", None, 0, "{dbname} is missing"),
            (
                "{user}/{dbname}.db",
                Some("x"),
                0,
                "cannot be combined with --dbname",
            ),
            (
                "{dbfile}/{user}/{dbname}.db",
                None,
                1,
                "cannot be combined with --dbfile",
            ),
            ("{user}/{name}.db", None, 0, "unknown placeholder"),
            ("{user}/{user}.{dbname}", None, 0, "occurs twice"),
            ("{user}/{dbname}.tch", None, 0, "not allowed for .tch files"),
        ] {
            let parsed = PathPattern::parse(pattern, dbname.map(str::to_owned), dbfile);
            assert!(parsed.err().unwrap().contains(expected), "{pattern}");
        }
    }
}
