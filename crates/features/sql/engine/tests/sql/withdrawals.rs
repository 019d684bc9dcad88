//! No further database runs a withdrawn version. One that has run it ends up like a new database,
//! or its upgrade fails and says why.

use cirrus_proto::Reason;
use cirrus_proto::internal::v1::StoredSchema;
use cirrus_sql::SchemaVersions;
use proptest::prelude::*;

use crate::shard::text;
use crate::versioned::{Rows, Versioned, database_of, schema_request};

const TABLE: &str = "CREATE TABLE t (a, note, z)";
const MISTAKE: &str = "ALTER TABLE t DROP COLUMN note";
const ADDITION: &str = "ALTER TABLE t ADD COLUMN more";

/// Returns a dbname at version 2, which Ada's database has run, and Bob's has not.
fn with_second_migration(migration: &str) -> Versioned {
    let mut dbname = Versioned::new();
    dbname.store("", &[TABLE]).unwrap();
    for user in ["ada", "bob"] {
        let insert = "INSERT INTO t VALUES (1, 'keep', 2)";
        dbname.execute(user, insert).unwrap();
    }
    dbname.store("", &[TABLE, migration]).unwrap();
    dbname.execute("ada", "SELECT 1").unwrap();
    dbname
}

#[test]
fn a_withdrawn_migration_reaches_no_further_database() {
    let mut dbname = with_second_migration(MISTAKE);
    assert_eq!(dbname.withdraw(2).unwrap(), [2]);
    assert!(dbname.withdraw(2).unwrap().is_empty());
    dbname.execute("ada", "UPDATE t SET a = 5").unwrap();

    assert_eq!(dbname.store("", &[TABLE, ADDITION]).unwrap(), 3);
    let notes = dbname.execute("bob", "SELECT note FROM t WHERE more IS NULL");
    assert_eq!(notes.unwrap(), [[text("keep")]]);

    let failure = dbname.execute("ada", "DELETE FROM t").unwrap_err();
    assert_eq!(failure.reason, Reason::SchemaUpgradeFailed, "{failure}");
    assert_eq!(failure.metadata["step"], "withdrawn version 2");
    assert_eq!(dbname.query("ada", "SELECT a FROM t").len(), 1);
}

#[test]
fn an_undo_must_give_the_earlier_tables_with_their_order_of_columns() {
    let mut dbname = with_second_migration(MISTAKE);
    dbname.withdraw(2).unwrap();
    for wrong in ["SELECT 1", "ALTER TABLE t ADD COLUMN note", "nonsense"] {
        let failure = dbname.store_undo(2, wrong).unwrap_err();
        assert_eq!(failure.reason, Reason::SchemaInvalid, "{wrong}: {failure}");
    }

    let rebuild = "ALTER TABLE t RENAME TO old; CREATE TABLE t (a, note, z); INSERT INTO t SELECT \
                   a, 'lost', z FROM old; DROP TABLE old";
    dbname.store_undo(2, rebuild).unwrap();
    dbname.store("", &[TABLE, ADDITION]).unwrap();
    for (user, note) in [("ada", "lost"), ("bob", "keep")] {
        let notes = dbname.execute(user, "SELECT note FROM t WHERE more IS NULL");
        assert_eq!(notes.unwrap(), [[text(note)]]);
    }
}

#[test]
fn the_undos_of_two_versions_draw_different_random_values() {
    let mut dbname = Versioned::new();
    dbname.store("", &[TABLE]).unwrap();
    for mistake in ["UPDATE t SET z = 1", "UPDATE t SET z = 2"] {
        let version = dbname.store("", &[TABLE, mistake]).unwrap();
        dbname
            .execute("ada", "INSERT INTO t (z) VALUES (0)")
            .unwrap();

        dbname.withdraw(version).unwrap();
        let undo = "INSERT INTO t (a) VALUES (randomblob(16))";
        dbname.store_undo(version, undo).unwrap();
        dbname.execute("ada", "SELECT 1").unwrap();
    }
    assert_eq!(dbname.number("ada", "SELECT count(DISTINCT a) FROM t"), 2);
}

#[test]
fn a_migration_that_is_stored_again_does_not_run_twice() {
    let increment = "UPDATE t SET a = a + 1";
    let mut dbname = with_second_migration(increment);
    dbname.withdraw(2).unwrap();
    dbname.store("", &[TABLE, increment, ADDITION]).unwrap();
    for user in ["ada", "bob"] {
        assert_eq!(dbname.number(user, "SELECT a FROM t WHERE more IS NULL"), 2);
    }
}

#[test]
fn an_imported_database_that_is_ahead_repeats_no_migration_after_a_withdrawal() {
    let increment = "UPDATE t SET a = a + 1";
    let file = with_second_migration(increment).export("ada");

    let mut dbname = Versioned::new();
    dbname.store("", &[TABLE]).unwrap();
    dbname.import("ada", &file, 2);
    dbname.execute("ada", "SELECT 1").unwrap();
    dbname.withdraw(1).unwrap();

    dbname.store("", &[TABLE]).unwrap();
    dbname.execute("ada", "SELECT 1").unwrap();
    dbname.store("", &[TABLE, increment]).unwrap();
    assert_eq!(dbname.number("ada", "SELECT a FROM t"), 2);
}

#[test]
fn a_withdrawn_ddl_is_left_only_for_the_same_tables() {
    let with_column = "CREATE TABLE t (a, note, z, more)";
    let mut dbname = Versioned::new();
    dbname.store(TABLE, &[]).unwrap();
    dbname
        .store(&format!("{with_column}; CREATE INDEX i ON t (a)"), &[])
        .unwrap();
    dbname
        .execute("ada", "INSERT INTO t (more) VALUES (7)")
        .unwrap();
    dbname.withdraw(2).unwrap();

    dbname
        .store(&format!("{TABLE}; CREATE VIEW v AS SELECT 1"), &[])
        .unwrap();
    let failure = dbname.execute("ada", "DELETE FROM t").unwrap_err();
    assert_eq!(failure.reason, Reason::SchemaUpgradeFailed, "{failure}");

    dbname.store(with_column, &[]).unwrap();
    assert_eq!(dbname.number("ada", "SELECT more FROM t"), 7);
    assert_eq!(
        dbname.number("ada", "SELECT count(*) FROM sqlite_schema"),
        1
    );
}

#[test]
fn the_version_after_one_of_the_last_release_can_be_withdrawn() {
    let released = StoredSchema {
        dbname: "d".to_owned(),
        version: 7,
        ddl: TABLE.to_owned(),
        ..Default::default()
    };
    let mut dbname = Versioned::new();
    dbname.versions = SchemaVersions::new(released, Vec::new());
    let insert = "INSERT INTO t VALUES (1, 'keep', 2)";
    dbname.execute("bob", insert).unwrap();
    assert_eq!(
        dbname.withdraw(7).unwrap_err().reason,
        Reason::ChangeRefused
    );

    dbname.store("CREATE TABLE t (a, z)", &[MISTAKE]).unwrap();
    assert_eq!(dbname.withdraw(8).unwrap(), [8]);
    assert_eq!(
        dbname
            .store("CREATE TABLE t (a, note, z, more)", &[])
            .unwrap(),
        9
    );
    let notes = dbname.execute("bob", "SELECT note FROM t WHERE more IS NULL");
    assert_eq!(notes.unwrap(), [[text("keep")]]);
}

#[test]
fn only_the_latest_versions_are_kept() {
    let mut dbname = Versioned::new();
    for number in 1..=20 {
        let ddl = format!("{TABLE}; CREATE VIEW v AS SELECT {number}");
        dbname.store(&ddl, &[]).unwrap();
    }
    assert_eq!(dbname.versions.others().len(), 16);

    for version in [0, 4, 21] {
        let failure = dbname.withdraw(version).unwrap_err();
        assert_eq!(failure.reason, Reason::ChangeRefused, "{failure}");
    }
    assert_eq!(dbname.withdraw(5).unwrap().len(), 16);
    assert_eq!(dbname.number("ada", "SELECT * FROM v"), 4);
}

#[test]
fn withdrawn_versions_do_not_displace_those_to_return_to() {
    let mut dbname = with_second_migration(ADDITION);
    for _ in 0..20 {
        let version = dbname.store("", &[TABLE, ADDITION, MISTAKE]).unwrap();
        assert_eq!(dbname.withdraw(version).unwrap(), [version]);
    }

    assert_eq!(dbname.withdraw(2).unwrap(), [2]);
    assert_eq!(dbname.versions.current().version, 1);
    assert_eq!(dbname.versions.others().len(), 16);
}

/// The migrations of the random test. They come from a small set, so that a withdrawn one is often
/// stored again.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Migration {
    /// Creates the table `t`, with one row.
    First,
    AddColumn {
        place: usize,
        kind: u8,
    },
    /// Changes only a row, and so that the order of migrations shows.
    AppendDigit(u8),
}

impl Migration {
    fn sql(self) -> String {
        match self {
            Migration::First => "CREATE TABLE t (digits); INSERT INTO t VALUES ('')".to_owned(),
            Migration::AddColumn { place, kind } => format!("ALTER TABLE t ADD c{place}_{kind}"),
            Migration::AppendDigit(digit) => format!("UPDATE t SET digits = digits || {digit}"),
        }
    }

    fn undo(self) -> String {
        match self {
            Migration::First => "DROP TABLE t".to_owned(),
            Migration::AddColumn { place, kind } => format!("ALTER TABLE t DROP c{place}_{kind}"),
            Migration::AppendDigit(_) => {
                "UPDATE t SET digits = substr(digits, 1, length(digits) - 1)".to_owned()
            }
        }
    }
}

/// A number in these picks one of the versions or users that there are.
#[derive(Clone, Copy, Debug)]
enum Action {
    StoreColumn(u8),
    StoreDigit(u8),
    Use(usize),
    Withdraw(usize),
    Undo(usize),
}

fn any_action() -> impl Strategy<Value = Action> {
    prop_oneof![
        2 => (0..2u8).prop_map(Action::StoreColumn),
        2 => (0..2u8).prop_map(Action::StoreDigit),
        5 => (0..USERS).prop_map(Action::Use),
        2 => (0..8usize).prop_map(Action::Withdraw),
        1 => (0..8usize).prop_map(Action::Undo),
    ]
}

const USERS: usize = 4;

struct ModelVersion {
    number: u64,
    previous: u64,
    migrations: Vec<Migration>,
    is_withdrawn: bool,
    /// The version that has brought its undo.
    undone_by: Option<u64>,
}

/// The versions that were stored, and the version of each user's database. All begins with version
/// 0, which has no migrations.
struct Model {
    dbname: Versioned,
    versions: Vec<ModelVersion>,
    current: u64,
    databases: [u64; USERS],
}

impl Model {
    fn new() -> Model {
        let mut model = Model {
            dbname: Versioned::new(),
            versions: Vec::new(),
            current: 0,
            databases: [0; USERS],
        };
        model.add_version(Vec::new());
        model
    }

    fn version(&self, number: u64) -> &ModelVersion {
        &self.versions[number as usize]
    }

    fn add_version(&mut self, migrations: Vec<Migration>) {
        let number = self.versions.len() as u64;
        self.versions.push(ModelVersion {
            number,
            previous: self.current,
            migrations,
            is_withdrawn: false,
            undone_by: None,
        });
        self.current = number;
    }

    fn perform(&mut self, action: Action) {
        let place = self.version(self.current).migrations.len();
        match action {
            Action::StoreColumn(kind) => self.store(Migration::AddColumn { place, kind }),
            Action::StoreDigit(digit) => self.store(Migration::AppendDigit(digit)),
            Action::Use(user) => self.use_database(user),
            Action::Withdraw(pick) => self.withdraw(pick),
            Action::Undo(pick) => self.undo(pick),
        }
        assert_eq!(self.dbname.versions.current().version, self.current);
    }

    fn store(&mut self, migration: Migration) {
        let mut migrations = self.version(self.current).migrations.clone();
        if migrations.is_empty() {
            migrations.push(Migration::First);
        }
        migrations.push(migration);

        let texts: Vec<String> = migrations.iter().map(|one| one.sql()).collect();
        let request = schema_request("", &texts);
        self.dbname.store_request(&request).unwrap();
        self.add_version(migrations);
    }

    fn withdraw(&mut self, pick: usize) {
        let line = self.dbname.versions.line();
        let Some(&first) = line.iter().rev().cycle().nth(pick % 3) else {
            return;
        };
        let withdrawn = self.dbname.withdraw(first).unwrap();

        self.current = self.version(first).previous;
        for version in &mut self.versions {
            let is_new = version.number >= first && !version.is_withdrawn;
            assert_eq!(withdrawn.contains(&version.number), is_new);
            version.is_withdrawn |= is_new;
            version.undone_by = version.undone_by.filter(|by| *by < first);
        }
    }

    fn undo(&mut self, pick: usize) {
        let candidates: Vec<u64> = self
            .versions
            .iter()
            .filter(|version| version.is_withdrawn && version.undone_by.is_none())
            .map(|version| version.number)
            .collect();
        if candidates.is_empty() || self.current == 0 {
            return;
        }
        let number = candidates[pick % candidates.len()];

        let mut base = self.version(number);
        while base.is_withdrawn {
            base = self.version(base.previous);
        }
        let mut script = "SELECT 1;".to_owned();
        let on_branch = &self.version(number).migrations[base.migrations.len()..];
        for migration in on_branch.iter().rev() {
            script += &format!("{};", migration.undo());
        }

        self.dbname.store_undo(number, &script).unwrap();
        self.add_version(self.version(self.current).migrations.clone());
        self.versions[number as usize].undone_by = Some(self.current);
    }

    /// Checks the law for one database, which is upgraded if it can be.
    fn use_database(&mut self, user: usize) {
        if self.current == 0 {
            return;
        }
        let name = format!("user{user}");
        let own = self.version(self.databases[user]);
        let number = own.number;
        let is_ahead = number > self.current;
        let has_same_migrations = self
            .version(self.current)
            .migrations
            .starts_with(&own.migrations);
        let has_undo = own.undone_by.is_some();
        let must_upgrade = !own.is_withdrawn || has_undo || has_same_migrations;

        let outcome = self.dbname.execute(&name, "SELECT 1");
        if is_ahead {
            outcome.unwrap();
        } else if let Err(failure) = outcome {
            assert!(!must_upgrade, "{name} at version {number}: {failure}");
            assert_eq!(
                failure.metadata["step"],
                format!("withdrawn version {number}")
            );
        } else {
            self.databases[user] = self.current;
        }

        // Either way, it has what exactly the migrations of its version give.
        let expected = self.expected_contents(self.databases[user]);
        let stored = self.dbname.shard.query(&database_of(&name), CONTENTS);
        assert_eq!(
            stored.unwrap().rows,
            expected,
            "{name} from version {number}"
        );
    }

    fn expected_contents(&self, version: u64) -> Rows {
        let mut columns = "digits".to_owned();
        let mut digits = String::new();
        for migration in &self.version(version).migrations {
            match migration {
                Migration::First => {}
                Migration::AddColumn { place, kind } => columns += &format!(",c{place}_{kind}"),
                Migration::AppendDigit(digit) => digits += &digit.to_string(),
            }
        }
        vec![vec![text(&digits), text(&columns)]]
    }
}

const CONTENTS: &str =
    "SELECT digits, (SELECT group_concat(name) FROM pragma_table_info('t')) FROM t";

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn after_any_withdrawals_a_database_ends_like_a_new_one_or_is_named(
        actions in prop::collection::vec(any_action(), 1..30),
    ) {
        let mut model = Model::new();
        for action in actions {
            // No more versions are stored than are kept.
            if model.versions.len() < 16 {
                model.perform(action);
            }
        }

        model.perform(Action::StoreDigit(7));
        for user in 0..USERS {
            model.perform(Action::Use(user));
        }
    }
}
