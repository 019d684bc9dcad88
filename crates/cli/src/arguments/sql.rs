//! The arguments of `cirrus sql`.

use std::ffi::OsString;
use std::path::PathBuf;

use cirrus_client::v1::SqlDatabase;
use clap::{Args, Subcommand};

use super::Consistency;

#[derive(Debug, Subcommand)]
pub(crate) enum SqlCommand {
    /// Execute SQL statements as one transaction, and print their results.
    Exec {
        #[command(flatten)]
        database: DatabaseArguments,
        /// The SQL statements, one per argument. The statements run in order, as one transaction.
        #[arg(required = true, value_name = "SQL")]
        statements: Vec<String>,
        #[command(flatten)]
        parameters: ParameterArguments,
    },
    /// Run read-only SQL queries.
    Query(QueryArguments),
    /// List databases.
    List {
        /// List only the databases with this dbfile number.
        #[arg(long, value_name = "N")]
        dbfile: Option<u32>,
        /// List only the databases of users whose names have this prefix.
        #[arg(long, value_name = "PREFIX", default_value = "")]
        user_prefix: String,
        /// List only the databases with this name.
        #[arg(long)]
        dbname: Option<String>,
        /// List at most this many databases.
        #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
        limit: Option<u64>,
    },
    /// Show a database's size, when it was created and changed, and its tables.
    Describe {
        #[command(flatten)]
        database: DatabaseArguments,
    },
    /// Delete a database.
    Delete {
        #[command(flatten)]
        database: DatabaseArguments,
    },
    /// Export a database to a standard SQLite file.
    Export {
        #[command(flatten)]
        database: DatabaseArguments,
        /// The file to write, which must not exist yet.
        file: PathBuf,
        /// The read consistency level.
        #[arg(long, value_enum, default_value_t = Consistency::Linearizable)]
        consistency: Consistency,
    },
    /// Import a SQLite file as a new database.
    Import {
        #[command(flatten)]
        database: DatabaseArguments,
        /// The SQLite file to import.
        file: PathBuf,
        /// The number of the last migration that the file has had, or 0 for none. Only later
        /// migrations will run. [default: the number that `cirrus sql export` notes in the file]
        #[arg(long, value_name = "N")]
        last_migration: Option<u64>,
    },
    /// Open an interactive SQL shell.
    ///
    /// The shell keeps a command history. Its commands are .tables, .schema, .dump, .bail, .help
    /// and .quit.
    Shell {
        #[command(flatten)]
        database: DatabaseArguments,
        /// If the database's schema upgrade fails, allow writes at the old schema version, so that
        /// you can repair the data.
        #[arg(long)]
        repair: bool,
    },
    /// Manage schemas and migrations, which all databases with the same dbname share.
    #[command(subcommand)]
    Schema(SchemaCommand),
}

#[derive(Debug, Args)]
pub(crate) struct QueryArguments {
    /// The user who owns the database, and the database's name, as in ada/notes. With --all-users,
    /// pass only the database's name.
    #[arg(value_name = "USER/DBNAME")]
    pub(crate) name: String,
    /// The database's dbfile number, which only SPHiveDB's clients need. Default: 0, or all dbfiles
    /// with --all-users.
    #[arg(long, value_name = "N")]
    pub(crate) dbfile: Option<u32>,
    /// The SQL statements, one per argument.
    #[arg(required = true, value_name = "SQL")]
    pub(crate) statements: Vec<String>,
    #[command(flatten)]
    pub(crate) parameters: ParameterArguments,
    /// The read consistency level.
    #[arg(long, value_enum, default_value_t = Consistency::Linearizable)]
    pub(crate) consistency: Consistency,
    /// Query the database as it was at this time, such as '10 minutes ago'. Requires a backup
    /// archive: see `cirrus backup create`.
    #[arg(long, value_name = "TIME", conflicts_with = "consistency")]
    #[arg(value_parser = crate::moments::parse)]
    pub(crate) at: Option<u64>,
    /// Run a live query: print the result again whenever it changes, until Ctrl-C.
    #[arg(long, conflicts_with_all = ["consistency", "at"])]
    pub(crate) watch: bool,
    /// Run the statement on every user's database, and print each row with its user. An optional
    /// second statement aggregates these rows, which it reads from the table `results`.
    #[arg(long, conflicts_with_all = ["watch", "at"])]
    pub(crate) all_users: bool,
    /// Report the databases in which the statement fails, and continue. The exit status is then 1.
    #[arg(long, requires = "all_users")]
    pub(crate) keep_going: bool,
    /// Read the databases even if they have different versions of their schema, as during a rollout
    /// or after a failed upgrade.
    #[arg(long, requires = "all_users")]
    pub(crate) mixed_versions: bool,
}

impl QueryArguments {
    pub(crate) fn database(&self) -> Result<SqlDatabase, String> {
        Ok(SqlDatabase {
            dbfile: self.dbfile.unwrap_or_default(),
            ..parse_database(&self.name)?
        })
    }
}

#[derive(Debug, Subcommand)]
pub(crate) enum SchemaCommand {
    /// Create or change a schema, from DDL or from migration files.
    Set(SetSchemaArguments),
    /// Watch, pause, resume or finish the rollout of a schema version.
    Rollout {
        /// What to do with the rollout.
        #[arg(value_enum)]
        action: RolloutAction,
        /// The name of the databases that share the schema, such as notes for ada/notes.
        dbname: String,
        #[command(flatten)]
        options: RolloutArguments,
    },
    /// Withdraw a schema version and all later versions, so that no more databases apply them.
    Withdraw {
        /// The name of the databases that share the schema, such as notes for ada/notes.
        dbname: String,
        /// The first schema version to withdraw.
        #[arg(id = "number", value_name = "VERSION")]
        version: u64,
        /// A file with a down migration: SQL that reverts a database from this version to the
        /// previous version. Each affected database runs the SQL when the database is next used.
        #[arg(long, value_name = "FILE")]
        undo: Option<PathBuf>,
    },
    /// Restore the databases that applied a withdrawn version to just before that migration.
    ///
    /// The restore also undoes all later writes to these databases.
    Restore {
        /// The name of the databases that share the schema, such as notes for ada/notes.
        dbname: String,
        /// The withdrawn schema version.
        #[arg(id = "number", value_name = "VERSION")]
        version: u64,
        /// Only show what would change.
        #[arg(long)]
        dry_run: bool,
    },
    /// Print a schema's DDL and migrations.
    Show {
        /// The name of the databases that share the schema, such as notes for ada/notes.
        dbname: String,
    },
    /// List the dbnames that have a schema.
    List,
    /// Import the DDL of each dbname, and the range of dbfiles, from SPHiveDB's configuration.
    Import {
        /// The configuration file, usually sphivedbsvr.ini.
        #[arg(value_name = "INI")]
        file: PathBuf,
    },
    /// Show the migration status of a schema's databases.
    ///
    /// Counts the databases by schema version. Also lists the databases whose upgrade has failed,
    /// or that have a withdrawn version.
    Status {
        /// The name of the databases that share the schema, such as notes for ada/notes.
        dbname: String,
    },
    /// Upgrade the databases that have an older schema version, at a limited rate.
    Migrate {
        /// The name of the databases that share the schema, such as notes for ada/notes.
        dbname: String,
        /// Maximum number of databases to upgrade per second.
        #[arg(long, value_name = "N", default_value_t = 100)]
        #[arg(value_parser = clap::value_parser!(u32).range(1..=10_000))]
        rate: u32,
    },
}

#[derive(Debug, Args)]
pub(crate) struct SetSchemaArguments {
    /// The name of the databases that share the schema, such as notes for ada/notes.
    pub(crate) dbname: String,
    /// The schema: CREATE TABLE, INDEX, VIEW and TRIGGER statements, separated by semicolons, or a
    /// file with such statements. You can also pass a folder of migrations, as plain SQL files or
    /// in the format of Drizzle Kit, Prisma, sqlx, goose, dbmate, Diesel or golang-migrate.
    #[arg(value_name = "SQL|FILE|FOLDER")]
    pub(crate) ddl: OsString,
    /// A file with a migration, for changes that DDL cannot express. The file's name begins with
    /// the migration's number, as in 3-split-names.sql. To add more migrations, repeat this option.
    #[arg(long = "migration", value_name = "FILE")]
    pub(crate) migrations: Vec<PathBuf>,
    /// Like --migration, but the migration also runs on new databases.
    #[arg(long = "migration-on-new", value_name = "FILE")]
    pub(crate) migrations_on_new: Vec<PathBuf>,
    /// Whether all databases enforce foreign keys. Default: on for a folder of Drizzle Kit, Prisma
    /// or sqlx migrations, and otherwise unchanged.
    #[arg(long, value_name = "on|off")]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "on")]
    #[arg(value_parser = clap::builder::BoolishValueParser::new(), hide_possible_values = true)]
    pub(crate) foreign_keys: Option<bool>,
    /// Allow edits to earlier migrations, to fix the databases on which these migrations have
    /// failed. The migrations of an unfinished rollout may change in any way, which withdraws their
    /// versions. A migration that no database has run can be edited without this flag.
    #[arg(long)]
    pub(crate) amend: bool,
    /// Test the upgrade on copies of real databases, and store nothing. The exit status is 1 if an
    /// upgrade fails.
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Number of databases to test in the dry run.
    #[arg(long, value_name = "N", default_value_t = 100, requires = "dry_run")]
    pub(crate) sample: u32,
    /// Upgrade the databases in the background, and stop if upgrades fail. The options below imply
    /// --rollout.
    #[arg(long)]
    pub(crate) rollout: bool,
    #[command(flatten)]
    pub(crate) options: RolloutArguments,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Args)]
pub(crate) struct RolloutArguments {
    /// Pause the rollout after this percentage of the users.
    #[arg(long, value_name = "PERCENT")]
    pub(crate) canary: Option<u32>,
    /// Maximum number of databases to upgrade per second. Default: 100.
    #[arg(long, value_name = "N")]
    pub(crate) rate: Option<u32>,
    /// Stop when more than this many upgrades have failed. Default: 0.
    #[arg(long, value_name = "N")]
    pub(crate) max_failures: Option<u64>,
    /// Return immediately, instead of showing the progress.
    #[arg(long)]
    pub(crate) no_wait: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, clap::ValueEnum)]
pub(crate) enum RolloutAction {
    /// Show the progress until the rollout is done, paused or stopped.
    Watch,
    /// Pause the rollout.
    Pause,
    /// Resume a paused rollout, or retry a stopped rollout.
    Resume,
    /// Extend a canary rollout to all users.
    Promote,
    /// End the rollout, so that each remaining database is upgraded by its next request.
    Finish,
}

/// The parameters of a statement.
#[derive(Debug, Args)]
pub(crate) struct ParameterArguments {
    /// The value of the statement's next `?` placeholder, as text. SQLite converts the text to a
    /// number if the column requires a number. Repeat this option for each `?`. Parameters are not
    /// allowed with multiple statements.
    #[arg(long = "param", value_name = "VALUE", allow_hyphen_values = true)]
    pub(crate) parameters: Vec<String>,
    /// Read the parameters as JSON: 7, 0.5, null, "7", or {"base64": "…"} for a blob. A parameter
    /// that is not JSON, such as ada, is text.
    #[arg(long, requires = "parameters")]
    pub(crate) json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct DatabaseArguments {
    /// The user who owns the database, and the database's name, as in ada/notes.
    #[arg(value_name = "USER/DBNAME", value_parser = parse_database)]
    name: SqlDatabase,
    /// The database's dbfile number, which only SPHiveDB's clients need.
    #[arg(long, value_name = "N", default_value_t = 0)]
    dbfile: u32,
}

impl From<DatabaseArguments> for SqlDatabase {
    fn from(arguments: DatabaseArguments) -> Self {
        SqlDatabase {
            dbfile: arguments.dbfile,
            ..arguments.name
        }
    }
}

/// Parses USER/DBNAME as a database in dbfile 0.
fn parse_database(text: &str) -> Result<SqlDatabase, String> {
    match text.rsplit_once('/') {
        Some((user, dbname)) if !user.is_empty() && !dbname.is_empty() => Ok(SqlDatabase {
            dbfile: 0,
            user: user.to_owned().into(),
            dbname: dbname.to_owned(),
        }),
        _ => Err(format!("{text:?} is not USER/DBNAME, as in alice/addrbook")),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn the_dbname_stands_behind_the_last_slash() {
        let name = parse_database("team/alice/notes").unwrap();
        assert_eq!(name.user, "team/alice");
        assert_eq!(name.dbname, "notes");
        for text in ["alice", "/notes", "alice/", ""] {
            assert!(parse_database(text).is_err(), "{text:?}");
        }
    }
}
