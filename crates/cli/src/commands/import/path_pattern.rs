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
        let broken = |problem: &str| format!("--pattern {text}: {problem}");
        let escaped = FIELDS
            .iter()
            .fold(regex::escape(text), |escaped, (name, group)| {
                escaped.replace(name, group)
            });
        if escaped.contains(r"\{") {
            return Err(broken(
                "the names in braces are {user}, {dbname} and {dbfile}",
            ));
        }
        let expression = Regex::new(&format!("(?s-u)^{escaped}$"));
        let expression = expression.map_err(|_| broken("a name in braces comes twice"))?;
        let has = |name: &str| {
            expression
                .capture_names()
                .flatten()
                .any(|found| found == name)
        };
        let of_tokyo_cabinet = text.ends_with(".tch");
        if has("user") == of_tokyo_cabinet {
            return Err(broken(match of_tokyo_cabinet {
                true => {
                    "in files that end with .tch the users are the keys, so {user} is not for \
                     their paths"
                }
                false => "{user} is missing",
            }));
        }
        match (has("dbname"), &dbname) {
            (false, None) => return Err(broken("{dbname} is missing; --dbname can name it")),
            (true, Some(_)) => return Err(broken("has {dbname}, and --dbname names one as well")),
            _ => {}
        }
        if has("dbfile") && dbfile != 0 {
            return Err(broken("has {dbfile}, and --dbfile names one as well"));
        }
        Ok(PathPattern {
            text: text.to_owned(),
            expression,
            dbname,
            dbfile,
            of_tokyo_cabinet,
        })
    }

    /// Returns the database at a path, or `None` if the path does not match the pattern. The user
    /// is empty if the pattern has none.
    pub(super) fn database(&self, path: &[u8]) -> Option<Result<SqlDatabase, String>> {
        self.expression
            .captures(path)
            .map(|found| self.named(&found))
    }

    fn named(&self, found: &Captures<'_>) -> Result<SqlDatabase, String> {
        let field = |name: &str| found.name(name).map(|found| found.as_bytes().to_vec());
        let text = |bytes: Vec<u8>| {
            String::from_utf8(bytes).map_err(|_| "the dbname is not UTF-8".to_owned())
        };
        let mut dbname = field("dbname")
            .map(text)
            .transpose()?
            .or_else(|| self.dbname.clone())
            .unwrap_or_default();
        if self.of_tokyo_cabinet {
            // SPHiveDB's protocol ignores the case of dbnames, and converts them to lower case.
            dbname.make_ascii_lowercase();
        }
        let dbfile = match field("dbfile").map(text).transpose()? {
            None => self.dbfile,
            Some(digits) => digits
                .parse()
                .map_err(|_| format!("the dbfile {digits} is above {}", u32::MAX))?,
        };
        Ok(SqlDatabase {
            dbfile,
            user: field("user").unwrap_or_default().into(),
            dbname,
        })
    }

    /// Returns the pattern's text.
    pub(super) fn text(&self) -> &str {
        &self.text
    }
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
                "--dbname names one as well",
            ),
            (
                "{dbfile}/{user}/{dbname}.db",
                None,
                1,
                "--dbfile names one as well",
            ),
            ("{user}/{name}.db", None, 0, "the names in braces are"),
            ("{user}/{user}.{dbname}", None, 0, "comes twice"),
            ("{user}/{dbname}.tch", None, 0, "the users are the keys"),
        ] {
            let parsed = PathPattern::parse(pattern, dbname.map(str::to_owned), dbfile);
            assert!(parsed.err().unwrap().contains(expected), "{pattern}");
        }
    }
}
