//! The arguments of `cirrus sql`.

use std::ffi::OsString;
use std::path::PathBuf;
use std::str::FromStr;

use cirrus_client::v1::SqlDatabase;
use clap::{Args, Subcommand};

use super::Consistency;

#[derive(Debug, Subcommand)]
pub(crate) enum SqlCommand {
    /// Run statements as one transaction, and print their results.
    Exec {
        #[command(flatten)]
        database: DatabaseArguments,
        /// One statement per argument. They run in order, as one transaction.
        #[arg(required = true, value_name = "SQL")]
        statements: Vec<String>,
        #[command(flatten)]
        parameters: ParameterArguments,
    },
    /// Run read-only statements.
    Query(QueryArguments),
    /// List databases.
    List {
        /// List only those in this dbfile.
        #[arg(long, value_name = "N")]
        dbfile: Option<u32>,
        /// List only those whose user's name begins with this.
        #[arg(long, value_name = "PREFIX", default_value = "")]
        user_prefix: String,
        /// List only those with this dbname.
        #[arg(long)]
        dbname: Option<String>,
        /// List at most this many.
        #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
        limit: Option<u64>,
    },
    /// Show a database's size, when it was created and changed, and its tables.
    Describe {
        #[command(flatten)]
        database: DatabaseArguments,
    },
    /// Delete a database.
    #[command(alias = "remove")]
    Delete {
        #[command(flatten)]
        database: DatabaseArguments,
    },
    /// Write a database to a file that SQLite's own tools can open.
    Export {
        #[command(flatten)]
        database: DatabaseArguments,
        /// The file to write, which must not exist yet.
        file: PathBuf,
        /// How fresh the exported data must be.
        #[arg(long, value_enum, default_value_t = Consistency::Linearizable)]
        consistency: Consistency,
    },
    /// Store a SQLite file as a new database.
    Import {
        #[command(flatten)]
        database: DatabaseArguments,
        file: PathBuf,
        /// The number of the last migration that the database has had, as `cirrus sql export`
        /// prints it. Only the later ones run.
        #[arg(long, value_name = "N", default_value_t = 0)]
        last_migration: u64,
    },
    /// Open an interactive SQL shell with a history. Commands: .tables, .schema, .dump, .bail,
    /// .help, .quit.
    Shell {
        #[command(flatten)]
        database: DatabaseArguments,
        /// If the database's upgrade fails, allow changes at its old version.
        #[arg(long)]
        repair: bool,
    },
    /// Manage the schemas that databases with the same dbname share.
    #[command(subcommand)]
    Schema(SchemaCommand),
}

#[derive(Debug, Args)]
pub(crate) struct QueryArguments {
    /// The user who owns the database, and the dbname. With --all-users, only the dbname.
    #[arg(value_name = "USER/DBNAME")]
    pub(crate) name: String,
    /// The number of the dbfile that contains the database. By default 0, or with --all-users, all.
    #[arg(long, value_name = "N")]
    pub(crate) dbfile: Option<u32>,
    /// One statement per argument.
    #[arg(required = true, value_name = "SQL")]
    pub(crate) statements: Vec<String>,
    #[command(flatten)]
    pub(crate) parameters: ParameterArguments,
    /// How fresh the database must be.
    #[arg(long, value_enum, default_value_t = Consistency::Linearizable)]
    pub(crate) consistency: Consistency,
    /// Query the database as it was at this time, such as '10 minutes ago'. This needs an archive.
    #[arg(long, value_name = "TIME", conflicts_with = "consistency")]
    #[arg(value_parser = crate::moments::parse)]
    pub(crate) at: Option<u64>,
    /// Run a live query: print the result again whenever it changes, until Ctrl-C.
    #[arg(long, alias = "live", conflicts_with_all = ["consistency", "at"])]
    pub(crate) watch: bool,
    /// Run the statement on every user's database, and print the rows with their user. A second
    /// statement sums them up, from the table `results`.
    #[arg(long, conflicts_with_all = ["watch", "at"])]
    pub(crate) all_users: bool,
    /// Name the databases in which the statement fails, and go on. The exit status is then 1.
    #[arg(long, alias = "skip-failures", requires = "all_users")]
    pub(crate) keep_going: bool,
    /// Read the databases even if they have different versions of their schema, as during a rollout
    /// or after a failed upgrade.
    #[arg(long, requires = "all_users")]
    pub(crate) mixed_versions: bool,
}

impl QueryArguments {
    pub(crate) fn database(&self) -> Result<SqlDatabase, String> {
        let arguments = DatabaseArguments {
            name: self.name.parse()?,
            dbfile: self.dbfile.unwrap_or_default(),
        };
        Ok(arguments.into())
    }
}

#[derive(Debug, Subcommand)]
pub(crate) enum SchemaCommand {
    /// Store the next version of a dbname's schema.
    Set(SetSchemaArguments),
    /// Watch or change the rollout of a schema.
    Rollout {
        #[arg(value_enum)]
        action: RolloutAction,
        dbname: String,
        #[command(flatten)]
        options: RolloutArguments,
    },
    /// Take back a version and all later ones, so that no further database runs them.
    Withdraw {
        dbname: String,
        #[arg(id = "number", value_name = "VERSION")]
        version: u64,
        /// A file with statements that take the databases which have run this version back to the
        /// version before it. Each runs them when it is next used.
        #[arg(long, value_name = "FILE")]
        undo: Option<PathBuf>,
    },
    /// Return the databases that have run a withdrawn version to just before they did. This also
    /// undoes their later changes.
    Restore {
        dbname: String,
        #[arg(id = "number", value_name = "VERSION")]
        version: u64,
        /// Only show what would change.
        #[arg(long)]
        dry_run: bool,
    },
    /// Print a dbname's DDL and migrations.
    Show { dbname: String },
    /// List the dbnames that have a schema.
    List,
    /// Import the DDL of each dbname, and the range of dbfiles, from SPHiveDB's configuration.
    Import {
        /// The configuration file, usually sphivedbsvr.ini.
        #[arg(value_name = "INI")]
        file: PathBuf,
    },
    /// Count databases by schema version, and list those that could not be upgraded, or have a
    /// withdrawn version.
    Status { dbname: String },
    /// Upgrade the databases that have an older schema version, at a limited rate.
    Migrate {
        dbname: String,
        /// Maximum number of databases to upgrade per second.
        #[arg(long, value_name = "N", default_value_t = 100)]
        #[arg(value_parser = clap::value_parser!(u32).range(1..=10_000))]
        rate: u32,
    },
}

#[derive(Debug, Args)]
pub(crate) struct SetSchemaArguments {
    pub(crate) dbname: String,
    /// CREATE TABLE, INDEX, VIEW and TRIGGER statements, separated by semicolons, or a file that
    /// contains them. Or a folder of migrations: plain files, or those of Drizzle Kit, Prisma,
    /// sqlx, goose, dbmate, Diesel or golang-migrate.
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
    /// or sqlx, and otherwise as before.
    #[arg(long, value_name = "on|off")]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "on")]
    #[arg(value_parser = clap::builder::BoolishValueParser::new(), hide_possible_values = true)]
    pub(crate) foreign_keys: Option<bool>,
    /// Allow changes to earlier migrations, for the databases on which they have failed. Those of
    /// an unfinished rollout may change in any way, which withdraws their versions. A migration
    /// that no database has run may change without this flag.
    #[arg(long)]
    pub(crate) amend: bool,
    /// Store nothing, but try the upgrade on copies of real databases. The exit status is 1 if one
    /// fails.
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Number of databases for the dry run.
    #[arg(long, value_name = "N", default_value_t = 100, requires = "dry_run")]
    pub(crate) sample: u32,
    /// Upgrade the databases in the background, and stop if upgrades fail. The options below imply
    /// this.
    #[arg(long)]
    pub(crate) rollout: bool,
    #[command(flatten)]
    pub(crate) options: RolloutArguments,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Args)]
pub(crate) struct RolloutArguments {
    /// Pause after this percentage of the users.
    #[arg(long, value_name = "PERCENT")]
    pub(crate) canary: Option<u32>,
    /// Maximum number of databases to upgrade per second. Default: 100.
    #[arg(long, value_name = "N")]
    pub(crate) rate: Option<u32>,
    /// Stop once more upgrades than this have failed. Default: 0.
    #[arg(long, value_name = "N")]
    pub(crate) max_failures: Option<u64>,
    /// Return at once, instead of showing the progress.
    #[arg(long)]
    pub(crate) no_wait: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, clap::ValueEnum)]
pub(crate) enum RolloutAction {
    /// Show the progress until the rollout is done, paused or stopped.
    Watch,
    /// Upgrade no more databases.
    Pause,
    /// Go on after a pause, or try again after a stop.
    Resume,
    /// Go on from the canary to all users.
    Promote,
    /// End the rollout, so that each remaining database is upgraded by its next request.
    Finish,
}

/// The parameters of a statement.
#[derive(Debug, Args)]
pub(crate) struct ParameterArguments {
    /// The value of the statement's next `?`, as text. SQLite converts it to a number if the column
    /// requires that. Repeat this option for each `?`. Parameters are allowed only if there is a
    /// single statement.
    #[arg(long = "param", value_name = "VALUE", allow_hyphen_values = true)]
    pub(crate) parameters: Vec<String>,
    /// Read the parameters as JSON: 7, 0.5, null, "7", or {"base64": "…"} for a blob. A parameter
    /// that is not JSON, such as ada, is text.
    #[arg(long, requires = "parameters")]
    pub(crate) json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct DatabaseArguments {
    /// The user who owns the database, and the dbname.
    #[arg(value_name = "USER/DBNAME")]
    name: DatabaseName,
    /// The number of the dbfile that contains the database.
    #[arg(long, value_name = "N", default_value_t = 0)]
    dbfile: u32,
}

impl From<DatabaseArguments> for SqlDatabase {
    fn from(arguments: DatabaseArguments) -> Self {
        let DatabaseArguments {
            name: DatabaseName { user, dbname },
            dbfile,
        } = arguments;
        SqlDatabase {
            dbfile,
            user: user.into(),
            dbname,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct DatabaseName {
    user: String,
    dbname: String,
}

impl FromStr for DatabaseName {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text.rsplit_once('/') {
            Some((user, dbname)) if !user.is_empty() && !dbname.is_empty() => Ok(DatabaseName {
                user: user.to_owned(),
                dbname: dbname.to_owned(),
            }),
            _ => Err(format!("{text:?} is not USER/DBNAME, as in alice/addrbook")),
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn the_dbname_stands_behind_the_last_slash() {
        let name: DatabaseName = "team/alice/notes".parse().unwrap();
        assert_eq!((&*name.user, &*name.dbname), ("team/alice", "notes"));
        for text in ["alice", "/notes", "alice/", ""] {
            assert!(text.parse::<DatabaseName>().is_err(), "{text:?}");
        }
    }
}
