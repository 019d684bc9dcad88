//! A search index that a new DDL adds covers the old rows, or the version is refused.

use cirrus_proto::Reason;

use crate::versioned::Versioned;

const TABLE: &str = "CREATE TABLE t (id INTEGER PRIMARY KEY, title, body);";
const HITS: &str = "SELECT count(*) FROM s WHERE s MATCH 'printer'";

fn with_two_rows() -> Versioned {
    let mut dbname = Versioned::new();
    dbname.store(TABLE, &[]).unwrap();
    let insert = "INSERT INTO t VALUES (1, 'printer', 'jams'), (2, 'help', 'my printer')";
    dbname.execute("ada", insert).unwrap();
    dbname
}

fn with_index(arguments: &str) -> String {
    format!("{TABLE} CREATE VIRTUAL TABLE s USING {arguments};")
}

#[test]
fn an_index_with_external_content_follows_the_ddl() {
    let mut dbname = with_two_rows();
    for (arguments, hits) in [
        ("fts5(body, content=t, content_rowid=id)", 1),
        ("fts5(title, body, content='t', content_rowid=id)", 2),
        ("fts4(content=t, title)", 1),
    ] {
        dbname.store(&with_index(arguments), &[]).unwrap();
        assert_eq!(dbname.number("ada", HITS), hits, "{arguments}");
    }

    dbname.store(TABLE, &[]).unwrap();
    assert_eq!(
        dbname.number("ada", "SELECT count(*) FROM sqlite_schema"),
        1
    );
}

#[test]
fn an_index_follows_the_view_that_is_its_content() {
    let mut dbname = with_two_rows();
    let index = with_index("fts5(words, content=v, content_rowid=id)");
    for (words, hits) in [("body", 1), ("title || ' ' || body", 2)] {
        let ddl = format!("{index} CREATE VIEW v AS SELECT id, {words} AS words FROM t");
        dbname.store(&ddl, &[]).unwrap();
        assert_eq!(dbname.number("ada", HITS), hits, "{words}");
    }
}

#[test]
fn a_migration_may_fill_an_index_in_its_own_way() {
    let mut dbname = with_two_rows();
    let ddl = with_index("fts5(title, body, content=t, content_rowid=id)");
    let fill = "INSERT INTO s (rowid, title, body) SELECT * FROM t WHERE id = 1";
    dbname.store(&ddl, &[fill]).unwrap();
    assert_eq!(dbname.number("ada", HITS), 1);
}

#[test]
fn an_index_that_only_a_trigger_can_fill_needs_a_migration() {
    for arguments in ["fts5(body, content='')", "fts5(body)"] {
        let mut dbname = with_two_rows();
        let ddl = with_index(arguments)
            + "CREATE TRIGGER added AFTER INSERT ON t BEGIN INSERT INTO s (rowid, body) VALUES \
               (new.id, new.body); END";
        let failure = dbname.store(&ddl, &[]).unwrap_err();
        assert_eq!(failure.reason, Reason::SchemaInvalid, "{failure}");
        assert_eq!(failure.metadata["step"], "table s");

        let fill = "INSERT INTO s (rowid, body) SELECT id, body FROM t";
        dbname.store(&ddl, &[fill]).unwrap();
        assert_eq!(dbname.number("ada", HITS), 1, "{arguments}");
    }
}

#[test]
fn an_index_follows_a_view_that_its_content_reads() {
    let mut dbname = with_two_rows();
    let index = with_index("fts5(words, content=v, content_rowid=id)");
    for (words, hits) in [("body", 1), ("title || ' ' || body", 2)] {
        let ddl = format!(
            "{index} CREATE VIEW base AS SELECT id, {words} AS words FROM t; CREATE VIEW middle AS \
             SELECT * FROM base; CREATE VIEW v AS SELECT * FROM middle"
        );
        dbname.store(&ddl, &[]).unwrap();
        assert_eq!(dbname.number("ada", HITS), hits, "{words}");
    }
}

#[test]
fn a_setting_does_not_count_as_filling_an_index() {
    let setting = "INSERT INTO s (s, rank) VALUES ('rank', 'bm25(10.0)')";
    let mut dbname = with_two_rows();
    let ddl = with_index("fts5(title, body, content=t, content_rowid=id)");
    dbname.store(&ddl, &[setting]).unwrap();
    assert_eq!(dbname.number("ada", HITS), 2);
}

#[test]
fn a_migrations_trigger_does_not_count_as_filling_an_index() {
    let trigger = "CREATE TRIGGER added AFTER INSERT ON t BEGIN INSERT INTO s (rowid, body) SELECT \
                   new.id, new.body; END";
    let ddl = with_index("fts5(body, content='')") + trigger;
    let failure = with_two_rows().store(&ddl, &[trigger]).unwrap_err();
    assert_eq!(failure.metadata["step"], "table s", "{failure}");
}

/// Returns a DDL whose table has these columns, and whose index follows all of them by a trigger.
fn with_indexed_columns(columns: &[&str]) -> String {
    let names = columns.join(", ");
    let old_values = columns.join(", old.");
    let new_values = columns.join(", new.");
    format!(
        "CREATE TABLE t (id INTEGER PRIMARY KEY, {names});
         CREATE VIRTUAL TABLE s USING fts5({names}, content=t, content_rowid=id);
         CREATE TRIGGER changed AFTER UPDATE ON t BEGIN
             INSERT INTO s (s, rowid, {names}) VALUES ('delete', old.id, old.{old_values});
             INSERT INTO s (rowid, {names}) VALUES (new.id, new.{new_values});
         END"
    )
}

#[test]
fn a_migration_may_fill_a_new_column_that_the_index_gains() {
    let mut dbname = with_two_rows();
    let without_tag = with_indexed_columns(&["title", "body"]);
    dbname.store(&without_tag, &[]).unwrap();
    assert_eq!(dbname.number("ada", HITS), 2);

    let with_tag = with_indexed_columns(&["title", "body", "tag"]);
    let backfill = "UPDATE t SET tag = 'office'";
    dbname.store(&with_tag, &[backfill]).unwrap();
    let tagged = "SELECT count(*) FROM s WHERE s MATCH 'printer office'";
    assert_eq!(dbname.number("ada", tagged), 2);
}
