//! A folder of migrations does what its own tool would do, or is refused.

use cirrus_proto::internal::v1::StoredSchema;
use cirrus_proto::v1::{SqlMigrationFormat as Format, SqlPutSchemaRequest};
use cirrus_proto::{Failure, Reason};
use cirrus_sql::{
    Cell, DatabaseId, FolderFiles, FolderRole, MigrationFolder, Request, Schema, Statement,
    next_version, plain_migration,
};
use proptest::prelude::*;
use rusqlite::Connection;
use sha2::{Digest as _, Sha256};

use crate::shard::{AMPLE, Shard};

const TABLES: &str = "CREATE TABLE parent (id INTEGER PRIMARY KEY, n);
CREATE TABLE child (parent REFERENCES parent (id) ON DELETE CASCADE);
CREATE TABLE log (note);
";
const ROWS: &str = "INSERT INTO parent VALUES (1, 1), (2, 2), (3, 3), (4, 4);
    INSERT INTO child (parent) VALUES (1), (2), (2), (4);";
const REBUILD: &str = "CREATE TABLE new_parent (id INTEGER PRIMARY KEY, n);
INSERT INTO new_parent SELECT * FROM parent;
DROP TABLE parent;
ALTER TABLE new_parent RENAME TO parent;
";
/// What stands in every part of a folder that must not run.
const UNDO: &str = "DELETE FROM child;\nDROP TABLE log;\n";

/// The statements that create the tables above and their triggers.
const OBJECTS: &str = "SELECT sql || ';' FROM sqlite_schema \
                       WHERE tbl_name IN ('parent', 'child', 'log') ORDER BY type, name";
/// The statements that insert their rows. The columns that migrations add stay NULL.
const INSERTS: &str = "SELECT format('INSERT INTO parent VALUES (%d, %d);', id, n) FROM parent \
    UNION ALL SELECT format('INSERT INTO child (parent) VALUES (%d);', parent) FROM child \
    UNION ALL SELECT format('INSERT INTO log (note) VALUES (%Q);', note) FROM log";

/// A shard, and the current schema of its databases.
struct Deployment {
    shard: Shard,
    current: Option<StoredSchema>,
    /// As with `--foreign-keys`.
    foreign_keys: Option<bool>,
    /// The DDL beside the folder. Empty if the folder is the whole schema.
    ddl: &'static str,
}

impl Deployment {
    fn new() -> Deployment {
        Deployment {
            shard: Shard::new(),
            current: None,
            foreign_keys: None,
            ddl: "",
        }
    }

    fn store(&mut self, files: &FolderFiles) -> Result<(), Failure> {
        let role = if self.ddl.is_empty() {
            FolderRole::WholeSchema
        } else {
            FolderRole::BesideDdl
        };
        let folder = MigrationFolder::read(files, role)?;
        let request = SqlPutSchemaRequest {
            ddl: self.ddl.to_owned(),
            foreign_keys: self.foreign_keys.or(folder.foreign_keys()),
            migrations: folder.migrations,
            ..Default::default()
        };
        let before = self.current.as_ref();
        let version = before.map_or(1, |before| before.version + 1);
        self.current = Some(next_version(before, &request, version, &AMPLE)?);
        Ok(())
    }

    /// Runs a script, and returns the texts in the first column of its first statement.
    fn run(&mut self, user: &str, sql: &str) -> Result<Vec<String>, Failure> {
        let id = id(user);
        let statements = [Statement::script(sql)];
        let schema = Schema::load(self.current.clone().unwrap(), &AMPLE)?;
        let request = Request {
            schema: Some(&schema),
            ..Request::new(&id, &statements)
        };
        let mut executed = self
            .shard
            .commit(|databases, transaction| databases.execute(transaction, request))?;

        let text = |row: &Vec<Cell>| match &row[0] {
            Cell::Text(text) => text.clone(),
            other => panic!("{sql} gives {other:?}"),
        };
        Ok(executed.results.remove(0).rows.iter().map(text).collect())
    }

    /// Creates a database that has not met the schema yet, like an imported one.
    fn import(&mut self, user: &str, script: &str) {
        let statements = [Statement::script(script)];
        self.shard.execute(&id(user), &statements).unwrap();
    }

    fn dump(&mut self, user: &str) -> Vec<String> {
        let mut lines = self.run(user, OBJECTS).unwrap();
        lines.extend(self.run(user, INSERTS).unwrap());
        lines
    }
}

fn id(user: &str) -> DatabaseId {
    DatabaseId::new(0, user.to_owned(), "d")
}

fn folder(files: &[(&str, &str)]) -> FolderFiles {
    let owned = |(path, text): &(&str, &str)| ((*path).to_owned(), (*text).to_owned());
    files.iter().map(owned).collect()
}

/// One thing that a generated migration does.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Action {
    AddColumn,
    /// Gives another result if it runs twice, or at another time.
    Update,
    DeleteParent,
    RebuildParent,
    CreateTrigger,
    ForeignKeysOn,
    ForeignKeysOff,
}

/// How a generated migration treats the transaction of its tool.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Style {
    Ordinary,
    /// Commits it first, and begins another at the end.
    Leaves,
    /// Asks for none, if the tool has a way to.
    Without,
}

#[derive(Clone, Debug)]
struct Step {
    style: Style,
    actions: Vec<Action>,
}

fn any_step() -> impl Strategy<Value = Step> {
    let style = prop::sample::select(vec![Style::Ordinary, Style::Leaves, Style::Without]);
    let action = prop::sample::select(vec![
        Action::AddColumn,
        Action::Update,
        Action::DeleteParent,
        Action::RebuildParent,
        Action::CreateTrigger,
        Action::ForeignKeysOn,
        Action::ForeignKeysOff,
    ]);
    (style, prop::collection::vec(action, 1..5))
        .prop_map(|(style, actions)| Step { style, actions })
}

/// A generated migration, apart from the form of its file.
struct Migration {
    version: usize,
    in_transaction: bool,
    /// Each ends with a semicolon and a line break.
    statements: Vec<String>,
}

/// What a tool does, written down a second time: its files, its connection and its journal.
#[derive(Clone, Copy)]
struct Tool {
    format: Format,
    /// Whether the address of the database asks for foreign keys.
    has_option: bool,
}

impl Tool {
    fn migrations(self, steps: &[Step]) -> Vec<Migration> {
        let wraps = !matches!(self.format, Format::Unspecified | Format::Prisma);
        let mut migrations = vec![Migration {
            version: 8,
            in_transaction: wraps,
            statements: TABLES.split_inclusive('\n').map(str::to_owned).collect(),
        }];

        // The versions get one more digit on the way, which a sort by names would get wrong.
        for (version, step) in (9..).zip(steps) {
            let mut statements = Vec::new();
            for (index, action) in step.actions.iter().enumerate() {
                statements.extend(action.statements(version * 10 + index));
            }

            let opts_out = step.style == Style::Without && self.format != Format::Drizzle;
            if opts_out {
                statements.push("VACUUM;\n".to_owned());
            } else if step.style == Style::Leaves && wraps {
                statements.insert(0, "COMMIT;\n".to_owned());
                statements.push("BEGIN;\n".to_owned());
            }
            migrations.push(Migration {
                version,
                in_transaction: wraps && !opts_out,
                statements,
            });
        }
        migrations
    }

    fn folder(self, migrations: &[Migration]) -> FolderFiles {
        let mut files = FolderFiles::new();
        for migration in migrations {
            files.extend(self.files(migration));
        }

        if self.format == Format::Drizzle {
            let entry = |migration: &Migration| {
                let version = migration.version;
                serde_json::json!({ "tag": format!("{version}_x"), "when": version })
            };
            let entries: Vec<_> = migrations.iter().map(entry).collect();
            let journal = serde_json::json!({ "entries": entries });
            files.insert("meta/_journal.json".to_owned(), journal.to_string());
        }
        files
    }

    fn files(self, migration: &Migration) -> Vec<(String, String)> {
        let version = migration.version;
        let sql = migration.statements.concat();
        let opt_out = |text: &'static str| if migration.in_transaction { "" } else { text };

        match self.format {
            Format::Unspecified => vec![(format!("{version}-x.sql"), sql)],
            Format::Drizzle => {
                let bare: Vec<&str> = migration
                    .statements
                    .iter()
                    .map(|one| one.trim_end_matches([';', '\n']))
                    .collect();
                vec![(
                    format!("{version}_x.sql"),
                    bare.join("--> statement-breakpoint"),
                )]
            }
            Format::Prisma => vec![(format!("{version:03}_x/migration.sql"), sql)],
            Format::Sqlx => {
                let text = format!("{}{sql}", opt_out("-- no-transaction\n"));
                vec![(format!("{version}_x.sql"), text)]
            }
            Format::Goose => {
                let mut text = format!("{}-- +goose Up\n", opt_out("-- +goose NO TRANSACTION\n"));
                for statement in &migration.statements {
                    if statement.contains("TRIGGER") {
                        text += &format!(
                            "-- +goose StatementBegin\n{statement}-- +goose StatementEnd\n"
                        );
                    } else {
                        text += statement;
                    }
                }
                vec![(
                    format!("{version}_x.sql"),
                    format!("{text}-- +goose Down\n{UNDO}"),
                )]
            }
            Format::Dbmate => {
                let option = opt_out(" transaction:false");
                let text = format!("-- migrate:up{option}\n{sql}-- migrate:down\n{UNDO}");
                vec![(format!("{version:03}_x.sql"), text)]
            }
            Format::Diesel => {
                let metadata = format!("run_in_transaction = {}", migration.in_transaction);
                vec![
                    (format!("2025-{version:03}_x/up.sql"), sql),
                    (format!("2025-{version:03}_x/down.sql"), UNDO.to_owned()),
                    (format!("2025-{version:03}_x/metadata.toml"), metadata),
                ]
            }
            Format::GolangMigrate => vec![
                (format!("{version}_x.up.sql"), sql),
                (format!("{version}_x.down.sql"), UNDO.to_owned()),
            ],
        }
    }

    fn has_foreign_keys(self) -> bool {
        match self.format {
            Format::Prisma | Format::Sqlx => true,
            Format::Goose | Format::Dbmate | Format::GolangMigrate => self.has_option,
            Format::Unspecified | Format::Drizzle | Format::Diesel => false,
        }
    }

    /// Runs each migration on plain SQLite, as if the tool were started for each.
    fn migrate(self, file: &Connection, migrations: &[Migration]) {
        let run = |sql: &str| file.execute_batch(sql).unwrap();
        for migration in migrations {
            run(&format!(
                "PRAGMA foreign_keys = {}",
                self.has_foreign_keys()
            ));
            if migration.in_transaction {
                run("BEGIN");
            }
            for statement in &migration.statements {
                if self.format == Format::Unspecified && statement.starts_with("DROP") {
                    let were_on: bool = file
                        .query_row("PRAGMA foreign_keys", [], |row| row.get(0))
                        .unwrap();
                    run(&format!(
                        "PRAGMA foreign_keys = 0; {statement} PRAGMA foreign_keys = {were_on}"
                    ));
                } else {
                    run(statement);
                }
            }
            if migration.in_transaction {
                run("COMMIT");
            }
        }
    }

    /// Returns the statements that create the tool's journal. `None` for plain files.
    fn journal(self, applied: &[Migration]) -> Option<String> {
        let mut script = String::new();
        for Migration { version, .. } in applied {
            script += &match self.format {
                Format::Unspecified => return None,
                Format::Drizzle => format!(
                    "CREATE TABLE IF NOT EXISTS __drizzle_migrations (id, hash, created_at);
                     INSERT INTO __drizzle_migrations VALUES (NULL, 'hash', {version});"
                ),
                Format::Prisma => format!(
                    "CREATE TABLE IF NOT EXISTS _prisma_migrations
                         (checksum, migration_name, finished_at, rolled_back_at);
                     INSERT INTO _prisma_migrations VALUES ('hash', '{version:03}_x', 1, NULL);"
                ),
                Format::Sqlx => format!(
                    "CREATE TABLE IF NOT EXISTS _sqlx_migrations (version, success);
                     INSERT INTO _sqlx_migrations VALUES ({version}, TRUE);"
                ),
                // The next version has run, too, but was undone.
                Format::Goose => format!(
                    "CREATE TABLE IF NOT EXISTS goose_db_version
                         (id INTEGER PRIMARY KEY, version_id, is_applied);
                     INSERT INTO goose_db_version (version_id, is_applied)
                         VALUES ({version}, 1), ({version} + 1, 1), ({version} + 1, 0);"
                ),
                Format::Dbmate => format!(
                    "CREATE TABLE IF NOT EXISTS schema_migrations (version);
                     INSERT INTO schema_migrations VALUES ('{version:03}');"
                ),
                Format::Diesel => format!(
                    "CREATE TABLE IF NOT EXISTS __diesel_schema_migrations (version, run_on);
                     INSERT INTO __diesel_schema_migrations VALUES ('2025{version:03}', 1);"
                ),
                Format::GolangMigrate => format!(
                    "DROP TABLE IF EXISTS schema_migrations;
                     CREATE TABLE schema_migrations AS SELECT {version} AS version, 0 AS dirty;"
                ),
            };
        }
        Some(script)
    }
}

impl Action {
    /// `serial` differs from that of all other actions.
    fn statements(self, serial: usize) -> Vec<String> {
        let sql = match self {
            Action::AddColumn => format!("ALTER TABLE log ADD COLUMN c{serial};\n"),
            Action::Update => format!("UPDATE parent\nSET n = (n * 2 + {serial}) % 9973;\n"),
            Action::DeleteParent => {
                "DELETE FROM parent WHERE id = (SELECT min(id) FROM parent);\n".to_owned()
            }
            Action::RebuildParent => {
                return REBUILD.split_inclusive('\n').map(str::to_owned).collect();
            }
            Action::CreateTrigger => format!(
                "CREATE TRIGGER t{serial} AFTER DELETE ON child BEGIN\n\
                 INSERT INTO log (note) VALUES ('gone; -- ' || old.parent);\nEND;\n"
            ),
            Action::ForeignKeysOn => "PRAGMA foreign_keys = ON;\n".to_owned(),
            Action::ForeignKeysOff => "PRAGMA foreign_keys = OFF;\n".to_owned(),
        };
        vec![sql]
    }
}

fn dump_file(file: &Connection) -> Vec<String> {
    let mut lines = Vec::new();
    for sql in [OBJECTS, INSERTS] {
        let mut statement = file.prepare(sql).unwrap();
        let rows = statement.query_map([], |row| row.get::<_, String>(0));
        lines.extend(rows.unwrap().map(Result::unwrap));
    }
    lines
}

/// Compares a database that has stayed at an old version, and one that the tool has migrated that
/// far, with a file that the tool migrates.
fn check_folder(tool: Tool, steps: &[Step], old_count: usize, has_settings: bool) {
    let migrations = tool.migrations(steps);
    let (old, new) = migrations.split_at(old_count);
    let files_of = |migrations: &[Migration]| {
        let mut files = tool.folder(migrations);
        if has_settings {
            let name = tool.format.name();
            let settings = format!(
                "format = '{name}'\nforeign_keys = {}",
                tool.has_foreign_keys()
            );
            files.insert("cirrus.toml".to_owned(), settings);
        }
        files
    };

    // This comes first, since SQLite can only be configured before its first connection.
    let mut deployment = Deployment::new();
    deployment.foreign_keys = tool.has_option.then_some(true);

    let file = Connection::open_in_memory().unwrap();
    tool.migrate(&file, old);
    file.execute_batch(ROWS).unwrap();
    let old_contents = dump_file(&file).concat();
    tool.migrate(&file, new);

    // Only a folder that leaves something open may be refused.
    let may_be_unclear = !has_settings
        && matches!(
            tool.format,
            Format::Sqlx | Format::Goose | Format::Dbmate | Format::GolangMigrate
        );
    let switches_off = steps
        .iter()
        .any(|step| step.actions.contains(&Action::ForeignKeysOff));
    let is_stored = |outcome: Result<(), Failure>| match outcome {
        Ok(()) => true,
        Err(failure) if may_be_unclear && failure.message.contains("depends on whether") => false,
        Err(failure) if switches_off && failure.message.contains("an earlier migration") => false,
        Err(failure) => panic!("{failure}: {:#?}", files_of(&migrations)),
    };

    if !is_stored(deployment.store(&files_of(old))) {
        return;
    }
    deployment.run("old", ROWS).unwrap();
    if !is_stored(deployment.store(&files_of(&migrations))) {
        return;
    }
    assert_eq!(deployment.dump("old"), dump_file(&file), "the old database");

    if let Some(journal) = tool.journal(old) {
        deployment.import("imported", &format!("{old_contents}{journal}"));
        assert_eq!(
            deployment.dump("imported"),
            dump_file(&file),
            "the imported database"
        );
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16))]

    #[test]
    fn databases_end_up_like_a_file_that_the_folders_tool_migrates(
        steps in prop::collection::vec(any_step(), 1..6),
        old_count: prop::sample::Index,
        has_option: bool,
        has_settings: bool,
    ) {
        let old_count = 1 + old_count.index(steps.len());
        for format in Format::ALL {
            check_folder(Tool { format, has_option }, &steps, old_count, has_settings);
        }
    }
}

#[test]
fn a_folder_that_cannot_be_run_as_by_its_tool_is_refused_with_the_reason() {
    const TABLE: &str = "CREATE TABLE t (a);\n";
    const GOOSE: &str = "-- +goose Up\nCREATE TABLE g (a);\n";
    const DBMATE: &str = "-- migrate:up\nCREATE TABLE d (a);\n-- migrate:down\n";
    const JOURNAL: &str = r#"{"entries": [{"tag": "0_a", "when": 1}]}"#;

    let refuses = |files: &[(&str, &str)], problem: &str| {
        let failure = Deployment::new().store(&folder(files)).expect_err(problem);
        assert_eq!(failure.reason, Reason::SchemaInvalid, "{failure}");
        assert!(failure.message.contains(problem), "{files:?}: {failure}");
    };

    // Mixed formats, and stray files.
    refuses(
        &[("1_a.sql", GOOSE), ("2_b.sql", DBMATE)],
        "different migration formats",
    );
    refuses(
        &[("1_a.sql", TABLE), ("2_b.sql", GOOSE)],
        "1_a.sql: line 1: the folder is in",
    );
    refuses(
        &[("1_a.sql", TABLE), ("2_b.sql", DBMATE)],
        "1_a.sql: the folder is in",
    );
    refuses(
        &[("1_a.sql", TABLE), ("2_b.up.sql", "")],
        "different migration formats",
    );
    refuses(
        &[("1_a.sql", TABLE), ("2_b/migration.sql", "")],
        "different migration formats",
    );
    refuses(
        &[("1_a/up.sql", TABLE), ("2_b/migration.sql", "")],
        "different migration formats",
    );
    refuses(
        &[("1_a/up.sql", TABLE), ("2_b/down.sql", "")],
        "2_b: each subfolder",
    );
    refuses(
        &[("1_a.sql", TABLE), ("2_b/change.sql", "")],
        "migrations in subfolders",
    );
    refuses(
        &[("1_a.sql", TABLE), ("seed.sql", "")],
        "seed.sql: a migration's file name must begin",
    );
    refuses(
        &[("1_a.sql", TABLE), ("01_b.sql", "")],
        "has the number 1, too",
    );
    refuses(
        &[("sqlite/1_a.sql", TABLE)],
        "not a migration in any known format",
    );
    refuses(
        &[("1_a.sql", GOOSE), ("2-b.sql", GOOSE)],
        "goose only runs files",
    );
    refuses(
        &[("1_a.sql", GOOSE), ("2_b.go", "")],
        "2_b.go: this migration is a program",
    );
    refuses(
        &[("meta/_journal.json", JOURNAL)],
        "0_a.sql: the Drizzle journal lists",
    );
    refuses(
        &[("1_a.sql", TABLE), ("cirrus.toml", "format = 'flyway'")],
        "use one of plain, ",
    );

    refuses(
        &[("0000_a.sql", "SELECT 1;--> statement-breakpoint\nSELECT 2;")],
        "needs meta/_journal.json",
    );

    // Other databases, and the sections of other tools.
    let lock = ("migration_lock.toml", "provider = 'mysql'");
    refuses(&[("1_a/migration.sql", TABLE), lock], "are for mysql");
    for marker in [
        "-- +migrate Down",
        "-- Down",
        "---- create above / drop below ----",
    ] {
        let text = format!("{TABLE}{marker}\nDROP TABLE t;");
        refuses(&[("1_a.sql", &text)], "seem to undo");
        refuses(&[("1-a.sql", &text)], "seem to undo");
    }

    // What the tool itself would refuse, and what only it can do.
    let trigger = "CREATE TRIGGER x AFTER DELETE ON g BEGIN\nSELECT 1;\nEND;";
    for (rest, problem) in [
        (trigger, "line 4: goose would cut"),
        ("DROP TABLE g", "needs a semicolon"),
        (
            "-- +goose StatementBegin\nDROP TABLE g;",
            "StatementEnd` is missing",
        ),
        (
            "-- +goose Dwon\nDROP TABLE g;",
            "does not allow `+goose dwon`",
        ),
        (
            "-- +goose ENVSUB ON\nINSERT INTO g VALUES ('${A}');",
            "ENVSUB",
        ),
        ("-- >> +goose Down\nDROP TABLE g;", "no other text before"),
        ("BEGIN;\nCOMMIT;", "within a transaction"),
        ("COMMIT;", "without beginning a new transaction"),
    ] {
        refuses(&[("1_a.sql", &format!("{GOOSE}{rest}"))], problem);
    }
    refuses(
        &[("1_a.sql", "-- migrate:up\nSELECT 1;")],
        "one `-- migrate:down`",
    );
}

#[test]
fn a_statement_that_would_spoil_rows_under_a_wrong_guess_waits_for_the_settings() {
    let rebuild = format!("PRAGMA foreign_keys = OFF;\n{REBUILD}");
    let late_rebuild = format!("PRAGMA foreign_keys = OFF; PRAGMA foreign_keys = ON;\n{REBUILD}");
    let delete = "PRAGMA foreign_keys = OFF; DELETE FROM parent";
    let replace = "PRAGMA foreign_keys = OFF; INSERT OR REPLACE INTO parent VALUES (2, 0)";
    for (ending, sql, setting, child_count) in [
        ("sql", late_rebuild.as_str(), "foreign_keys = false", "4"),
        ("sql", delete, "foreign_keys = false", "4"),
        ("sql", replace, "foreign_keys = false", "4"),
        ("sql", rebuild.as_str(), "foreign_keys = false", "4"),
        ("sql", rebuild.as_str(), "format = 'sqlx'", "0"),
        (
            "up.sql",
            "DELETE FROM main.parent",
            "foreign_keys = false",
            "4",
        ),
    ] {
        let first = (format!("1_a.{ending}"), TABLES.to_owned());
        let second = (format!("2_b.{ending}"), sql.to_owned());
        let settings = ("cirrus.toml".to_owned(), setting.to_owned());

        let unsettled = FolderFiles::from([first.clone(), second.clone()]);
        let refusal = Deployment::new().store(&unsettled).unwrap_err();
        assert!(refusal.message.contains("the rows of child"), "{refusal}");

        let mut deployment = Deployment::new();
        let mut files = FolderFiles::from([first, settings]);
        deployment.store(&files).unwrap();
        deployment.run("ada", ROWS).unwrap();
        files.extend([second]);
        deployment.store(&files).unwrap();

        let count = deployment.run("ada", "SELECT concat(count(*)) FROM child");
        assert_eq!(count.unwrap(), [child_count], "{setting}");
    }
}

/// Whether a statement cascades is decided here by running it on plain SQLite.
#[test]
fn under_a_guess_exactly_the_statements_that_cascade_are_refused() {
    const SCHEMA: &str = "
        CREATE TABLE parent (id INTEGER PRIMARY KEY, n UNIQUE ON CONFLICT REPLACE, note);
        CREATE TABLE child (parent REFERENCES parent ON DELETE CASCADE ON UPDATE SET NULL);
        CREATE TABLE tree (id INTEGER PRIMARY KEY, up REFERENCES tree ON DELETE CASCADE);
        CREATE TABLE log (note);
        CREATE VIEW doomed AS SELECT id FROM parent;
        CREATE TRIGGER doom INSTEAD OF INSERT ON doomed BEGIN DELETE FROM parent; END;
        INSERT OR ABORT INTO parent VALUES (1, 1, NULL), (2, 2, NULL);
        INSERT INTO child VALUES (1);
        INSERT INTO tree VALUES (1, NULL), (2, 1);";
    const CHILDREN: &str = "SELECT (SELECT count(parent) FROM child) + (SELECT count(*) FROM tree)";

    for sql in [
        "DELETE FROM parent",
        "WITH old AS (SELECT 1) DELETE FROM parent WHERE id IN old",
        "/* c */ INSERT INTO doomed VALUES (1)",
        "INSERT INTO parent VALUES (3, 1, NULL)",
        "WITH new AS (SELECT 1, 9, 9) REPLACE INTO parent SELECT * FROM new",
        "INSERT OR ABORT INTO parent (id) VALUES (1) ON CONFLICT (id) DO UPDATE SET id = 9",
        "UPDATE OR REPLACE parent SET n = 1 WHERE id = 2",
        "UPDATE OR ABORT parent SET id = id + 10",
        "DELETE FROM tree WHERE id = 1",
        "DELETE FROM child",
        "UPDATE parent SET note = 'a'",
        "INSERT OR ABORT INTO parent VALUES (3, 3, NULL)",
        "INSERT INTO log SELECT value FROM json_each('[1]')",
    ] {
        let guessed_outcomes = ["sql", "up.sql"].map(|ending| {
            let files = FolderFiles::from([
                (format!("1_a.{ending}"), SCHEMA.to_owned()),
                (format!("2_b.{ending}"), sql.to_owned()),
            ]);
            Deployment::new().store(&files)
        });

        let children_after = |foreign_keys: bool| -> i64 {
            let file = Connection::open_in_memory().unwrap();
            let script = format!("PRAGMA foreign_keys = {foreign_keys}; {SCHEMA} {sql}");
            file.execute_batch(&script).unwrap();
            file.query_row(CHILDREN, [], |row| row.get(0)).unwrap()
        };
        let cascades = children_after(true) != children_after(false);

        for outcome in guessed_outcomes {
            assert_eq!(outcome.is_err(), cascades, "{sql}: {outcome:?}");
            if let Err(refusal) = outcome {
                assert!(refusal.message.contains("2_b: what `"), "{refusal}");
            }
        }
    }
}

#[test]
fn no_rows_are_lost_with_a_pragma_that_the_tool_might_have_obeyed() {
    const OFF: &str = "PRAGMA foreign_keys = OFF;\n";

    for sql in ["DELETE FROM parent;", REBUILD] {
        // Only the guessed tool would begin a transaction.
        let files = folder(&[
            ("1_a.sql", TABLES),
            ("2_b.sql", &format!("{OFF}{sql}")),
            ("cirrus.toml", "foreign_keys = true"),
        ]);
        let refusal = Deployment::new().store(&files).unwrap_err();
        assert!(
            refusal.message.contains("set `format` in the folder's"),
            "{refusal}"
        );

        // The pragma reaches the next migration if the tool runs both at once.
        let store = |second: &str, third: &str| {
            Deployment::new().store(&folder(&[
                ("1_a/migration.sql", TABLES),
                ("2_b/migration.sql", second),
                ("3_c/migration.sql", third),
            ]))
        };
        let refusal = store(OFF, sql).unwrap_err();
        assert!(
            refusal.message.contains("an earlier migration"),
            "{refusal}"
        );

        store(&format!("{OFF}PRAGMA foreign_keys = ON;"), sql).unwrap();
        store(OFF, &format!("{OFF}{sql}")).unwrap();
        store(OFF, &format!("PRAGMA foreign_keys = ON;{sql}")).unwrap();
    }
}

/// Returns a deployment in which the database of `ada` is older than the first version, which has
/// this DDL.
fn before_first_version(ddl: &'static str) -> Deployment {
    let mut deployment = Deployment::new();
    deployment.ddl = ddl;
    deployment.import("ada", &format!("{TABLES}{ROWS}"));
    deployment
}

#[test]
fn a_rebuild_beside_the_first_ddl_keeps_the_rows_that_refer_to_its_table() {
    let rebuild = format!("PRAGMA foreign_keys = OFF;\n{REBUILD}PRAGMA foreign_keys = ON;");
    let files = folder(&[("1_a/migration.sql", &rebuild)]);
    let mut deployment = before_first_version(TABLES);
    deployment.store(&files).unwrap();

    let count = deployment.run("ada", "SELECT concat(count(*)) FROM child");
    assert_eq!(count.unwrap(), ["4"]);
}

#[test]
fn a_migration_beside_the_first_ddl_runs_once_though_it_commits() {
    // The second one fails if the DDL's tables come first, so both orders are tried.
    let files = folder(&[
        ("1_a/up.sql", "UPDATE parent SET n = n + 1; COMMIT; BEGIN;"),
        ("2_b/up.sql", "CREATE TABLE more (a);"),
    ]);
    let mut deployment = before_first_version("CREATE TABLE more (a);");
    deployment.store(&files).unwrap();

    let values = deployment.run("ada", "SELECT concat(n) FROM parent WHERE id = 1");
    assert_eq!(values.unwrap(), ["2"]);
}

#[test]
fn a_stored_migration_keeps_its_rules() {
    let mut files = folder(&[("1_a.sql", TABLES)]);
    let mut deployment = Deployment::new();
    deployment.store(&files).unwrap();

    for settings in ["format = 'plain'", "foreign_keys = false"] {
        files.insert("cirrus.toml".to_owned(), settings.to_owned());
        let refusal = deployment.store(&files).unwrap_err();
        assert!(
            refusal.message.contains("has changed its format"),
            "{refusal}"
        );
    }

    // This only confirms the guess.
    files.insert("cirrus.toml".to_owned(), "format = 'sqlx'".to_owned());
    deployment.store(&files).unwrap();
}

#[test]
fn a_merged_migration_runs_last_unless_its_tool_would_not_run_it() {
    let migration = |version: usize, sql: &str| Migration {
        version,
        in_transaction: true,
        statements: vec![format!("{sql};\n")],
    };
    let first = || migration(1, "CREATE TABLE t AS SELECT 'a' AS trace");
    let merged = || migration(2, "UPDATE t SET trace = trace || 'b'");
    let last = || migration(3, "UPDATE t SET trace = trace || 'c'");

    for format in Format::ALL {
        let tool = Tool {
            format,
            has_option: false,
        };
        let mut deployment = Deployment::new();
        deployment.store(&tool.folder(&[first(), last()])).unwrap();
        assert_eq!(deployment.run("old", "SELECT * FROM t").unwrap(), ["ac"]);

        let outcome = deployment.store(&tool.folder(&[first(), merged(), last()]));
        if matches!(format, Format::Goose | Format::GolangMigrate) {
            assert!(outcome.unwrap_err().message.contains("a higher version"));
            continue;
        }
        outcome.unwrap();
        for user in ["old", "new"] {
            let trace = deployment.run(user, "SELECT * FROM t").unwrap();
            assert_eq!(trace, ["acb"], "{format:?}, {user}");
        }
    }
}

#[test]
fn a_database_at_which_its_tool_would_stop_is_not_upgraded() {
    for (path, text, journal) in [
        (
            "2_a.sql",
            TABLES,
            "_sqlx_migrations AS SELECT 2 AS version, 0 AS success",
        ),
        (
            "2_a.up.sql",
            TABLES,
            "schema_migrations AS SELECT 2 AS version, 1 AS dirty",
        ),
        (
            "2_a/migration.sql",
            TABLES,
            "_prisma_migrations AS SELECT '2_a' AS migration_name, '' AS checksum, \
             NULL AS finished_at, NULL AS rolled_back_at",
        ),
        (
            "2_a.sql",
            "-- +goose Up\nCREATE TABLE t (a);",
            "goose_db_version AS SELECT 1 AS id, 3 AS version_id, 1 AS is_applied",
        ),
    ] {
        let mut deployment = Deployment::new();
        deployment.store(&folder(&[(path, text)])).unwrap();
        deployment.import("ada", &format!("CREATE TABLE {journal}"));

        let failure = deployment.run("ada", "CREATE TABLE u (a)").unwrap_err();
        assert_eq!(failure.reason, Reason::SchemaUpgradeFailed, "{journal}");
        assert_eq!(failure.metadata["step"], "the tool's journal");
    }
}

#[test]
fn a_guessed_folder_does_not_repeat_what_another_tool_has_run() {
    const FIRST: &str = "UPDATE t SET trace = trace || 'a';";
    let mut files = folder(&[
        ("0000_a.sql", "CREATE TABLE IF NOT EXISTS t (trace);"),
        ("0001_b.sql", FIRST),
        ("0002_c.sql", "UPDATE t SET trace = trace || 'b';"),
    ]);
    let of_drizzle = |second_text: &str| {
        format!(
            "CREATE TABLE __drizzle_migrations (hash, created_at);
             INSERT INTO __drizzle_migrations VALUES ('{}', 1), ('{}', 2);",
            cirrus_proto::hex(&Sha256::digest(&files["0000_a.sql"])),
            cirrus_proto::hex(&Sha256::digest(second_text))
        )
    };
    let same = of_drizzle(FIRST);
    let edited = of_drizzle("another text");
    let own = "CREATE TABLE schema_migrations AS SELECT '0001' AS version;";

    let mut deployment = Deployment::new();
    for (user, journal) in [("same", &*same), ("edited", &*edited), ("own", own)] {
        let script = format!("CREATE TABLE t AS SELECT 'a' AS trace; {journal}");
        deployment.import(user, &script);
    }
    deployment.store(&files).unwrap();

    assert_eq!(deployment.run("same", "SELECT * FROM t").unwrap(), ["ab"]);
    for user in ["edited", "own"] {
        let failure = deployment.run(user, "CREATE TABLE u (a)").unwrap_err();
        assert!(
            failure.message.contains("whose format was guessed"),
            "{failure}"
        );
    }

    // Once Cirrus has its own record, other rows in such a table are no reason to stop.
    let more_rows = "INSERT INTO __drizzle_migrations VALUES ('x', 3), ('y', 4)";
    deployment.run("same", more_rows).unwrap();
    files.extend(folder(&[("0003_d.sql", FIRST)]));
    deployment.store(&files).unwrap();
    assert_eq!(deployment.run("same", "SELECT * FROM t").unwrap(), ["aba"]);
}

#[test]
fn double_quotes_are_strings_where_the_tool_allows_it_but_never_a_columns_own_name() {
    let copying = |value: &str| {
        format!(
            r#"CREATE TABLE "old" AS SELECT 1 AS "a"; CREATE TABLE "new" ("a", "b");
               INSERT INTO "new" ("a", "b") SELECT "a", "{value}" FROM "old";"#
        )
    };
    let store = |path: &str, value: &str| {
        let mut deployment = Deployment::new();
        deployment.store(&folder(&[(path, &copying(value))]))?;
        deployment.run("ada", "SELECT b FROM new")
    };

    assert_eq!(store("1_a/migration.sql", "text").unwrap(), ["text"]);
    for (path, value) in [
        ("1_a/migration.sql", "b"),
        ("1-a.sql", "text"),
        ("1_a.sql", "text"),
    ] {
        let refusal = store(path, value).unwrap_err();
        assert!(refusal.message.contains("no such column"), "{refusal}");
    }
}

#[test]
fn no_form_of_copying_fills_a_column_with_its_own_name() {
    for copy in [
        r#"INSERT INTO target ("a", "b") SELECT "text", "b" FROM source"#,
        r#"INSERT INTO target SELECT "a", "b" FROM source"#,
        r#"REPLACE INTO main.target AS t (a, b) SELECT "a", "B" FROM source"#,
        r#"WITH s AS (SELECT "a", "b" FROM source) INSERT INTO target (a, b) SELECT * FROM s"#,
    ] {
        let store = |source_columns: &str| {
            let sql = format!(
                "CREATE TABLE source ({source_columns}); CREATE TABLE target (a, b); {copy}"
            );
            Deployment::new().store(&folder(&[("1_a/migration.sql", &sql)]))
        };

        store("a, b").expect(copy);
        let refusal = store("a").expect_err(copy);
        assert!(refusal.message.contains("no such column"), "{refusal}");
    }
}

#[test]
fn files_are_chosen_and_ordered_as_by_their_tool() {
    let names = |files: &[(&str, &str)], role: FolderRole| {
        let contents = MigrationFolder::read(&folder(files), role).unwrap();
        let migrations = contents.migrations.iter();
        let mut lines: Vec<String> = migrations
            .map(|migration| format!("{} {}", migration.number, migration.name))
            .collect();
        lines.extend(contents.ignored);
        lines
    };
    let dbmate = "-- migrate:up\n-- migrate:down";

    let files = [
        ("9_a.sql", dbmate),
        ("10_b.sql", dbmate),
        ("schema.sql", ""),
    ];
    assert_eq!(
        names(&files, FolderRole::WholeSchema),
        ["10 10_b", "11 9_a", "schema.sql"]
    );

    let files = [
        ("0_a.up.sql", ""),
        ("0_a.down.sql", ""),
        ("1_b.up.sql", ""),
        ("embed.go", ""),
    ];
    assert_eq!(names(&files, FolderRole::WholeSchema), ["1 0_a", "2 1_b"]);

    // As Cirrus 0.2 has stored them.
    let files = [("10_b.sql", ""), ("9_a.sql", ""), ("9_a.py", "")];
    assert_eq!(names(&files, FolderRole::BesideDdl), ["9 ", "10 "]);
}

#[test]
fn in_all_formats_a_files_name_can_ask_for_new_databases() {
    for (before, after) in [
        ("", ""),
        ("-- +goose Up\n", ""),
        ("-- migrate:up\n", "-- migrate:down\n"),
    ] {
        let text = |note: &str| format!("{before}INSERT INTO log VALUES ('{note}');\n{after}");
        let files = folder(&[("1_a.sql", &text("old")), ("2_b.new.sql", &text("all"))]);

        let mut deployment = Deployment::new();
        deployment.ddl = TABLES;
        deployment.store(&files).unwrap();
        let notes = deployment.run("ada", "SELECT note FROM log").unwrap();
        assert_eq!(notes, ["all"], "{before}");
    }
}

#[test]
fn each_block_of_a_dbmate_file_has_its_own_transaction() {
    let text =
        "-- migrate:up\nCREATE TABLE t AS SELECT 'a' AS trace\n-- migrate:down\nDROP TABLE t;
-- migrate:up transaction:false\nVACUUM; UPDATE t SET trace = trace || 'b'\n-- migrate:down";

    let mut deployment = Deployment::new();
    deployment.store(&folder(&[("1_a.sql", text)])).unwrap();
    assert_eq!(deployment.run("ada", "SELECT * FROM t").unwrap(), ["ab"]);
}

#[test]
fn a_plain_migrations_number_begins_its_files_name() {
    assert_eq!(plain_migration("3-split-names.sql", "").unwrap().number, 3);
    assert_eq!(plain_migration("0012.sql", "").unwrap().number, 12);
    for name in ["split.sql", "-3.sql", ""] {
        assert!(plain_migration(name, "").is_err(), "{name:?}");
    }
}
