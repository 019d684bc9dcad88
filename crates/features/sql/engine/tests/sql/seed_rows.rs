//! The rows that a migration inserts are the same for every read, and once they are stored.

use crate::versioned::Versioned;

const LISTS: &str = "CREATE TABLE lists (id, at DEFAULT CURRENT_TIMESTAMP)";
const RANDOM_ROWS: &str = "INSERT INTO lists VALUES (hex(randomblob(8)), 0), (random(), 0)";
const IDS: &str = "SELECT id FROM lists";

#[test]
fn reads_that_store_nothing_see_the_random_values_that_are_stored_later() {
    let mut dbname = Versioned::new();
    dbname.store("", &[LISTS, RANDOM_ROWS]).unwrap();
    let first_ids = dbname.query("ada", IDS);
    assert_eq!(dbname.query("ada", IDS), first_ids);
    assert_ne!(dbname.query("bob", IDS), first_ids);
    dbname.execute("eve", "SELECT 1").unwrap();

    // Ada's database still does not exist, and Eve's is outdated.
    dbname
        .store("", &[LISTS, RANDOM_ROWS, RANDOM_ROWS])
        .unwrap();
    for user in ["ada", "eve"] {
        let read = dbname.query(user, IDS);
        assert_eq!(dbname.execute(user, IDS).unwrap(), read);
        assert_eq!(
            dbname.number(user, "SELECT count(DISTINCT id) FROM lists"),
            4
        );
    }
    assert_eq!(dbname.query("ada", IDS)[..2], first_ids[..]);
}

#[test]
fn the_name_of_a_database_does_not_give_its_random_values_away() {
    let ids_in_new_cluster = || {
        let mut dbname = Versioned::new();
        dbname.store("", &[LISTS, RANDOM_ROWS]).unwrap();
        dbname.query("ada", IDS)
    };
    assert_ne!(ids_in_new_cluster(), ids_in_new_cluster());
}

#[test]
fn a_statement_after_a_migration_has_its_own_random_values() {
    let mut dbname = Versioned::new();
    dbname.store("", &[LISTS, RANDOM_ROWS]).unwrap();
    let draw = "SELECT random()";
    assert_ne!(dbname.query("ada", draw), dbname.query("ada", draw));
}

#[test]
fn a_reader_only_needs_a_new_database_stored_if_its_rows_have_the_time() {
    for (rows, has_time) in [
        ("SELECT 1", false),
        (RANDOM_ROWS, false),
        ("INSERT INTO lists (id) VALUES (1)", true),
        ("INSERT INTO lists VALUES (strftime('%Y'), 0)", true),
    ] {
        let mut dbname = Versioned::new();
        dbname.store("", &[LISTS, rows]).unwrap();
        assert_eq!(
            dbname.schema().needs_stored_upgrade(None, 0),
            has_time,
            "{rows}"
        );
    }
}
