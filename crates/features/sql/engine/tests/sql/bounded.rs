//! Tests that no statement outruns its time limit. Without the limit, each of these would run for
//! minutes or hours.

use std::ops::ControlFlow;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use cirrus_proto::Reason;
use cirrus_proto::limits::SqlLimits;
use cirrus_sql::{Cell, Part, Request, Statement};

use crate::shard::{AMPLE, Shard, book};

/// Returns a row with 90,000 copies of an expression about the long values `a`, `b` and `p`, and no
/// loop between them.
fn many(expression: &str) -> String {
    let column = format!("max({})", vec![expression; 100].join(","));
    format!(
        "SELECT {} FROM (SELECT printf('%.*c', 999000, '1') a, printf('%.*c', 999000, '1') b, '%' \
         || printf('%.*c', 250, '1') || '2' p LIMIT 1)",
        vec![column; (900_000 / 100 / (expression.len() + 2)).min(900)].join(",")
    )
}

#[test]
fn a_statement_is_stopped_wherever_it_is() {
    let mut statements = [
        "a+b",
        "length(a)",
        "a LIKE p",
        "quote(a)<1",
        "trim(a,p)",
        "a=b COLLATE NOCASE",
        "unicode(upper(a))",
    ]
    .map(many)
    .to_vec();
    statements.extend([
        many("unhex(replace(a,'1','z'),substr(b,9)||'z')"),
        "SELECT length(hex(zeroblob(400000)));".repeat(25_000),
    ]);
    let wide = format!(
        "CREATE TABLE t ({}); CREATE TABLE u (z);",
        Vec::from_iter((0..999).map(|nth| format!("c{nth}"))).join(",")
    );
    let names = format!(
        "SELECT 1 FROM {}u WHERE 1 IN ({}z)",
        "t,".repeat(190),
        "z,".repeat(100_000)
    );
    let sums =
        Vec::from_iter((0..1000).map(|nth| format!("sum({}z+{nth})", "z+".repeat(20)))).join(",");
    let sums = format!(
        "SELECT 1 IN ({sums},{}1) FROM u",
        format!("sum({}z+999),", "z+".repeat(20)).repeat(15_000)
    );
    statements.extend([
        format!("{wide} {names}"),
        format!("{wide} CREATE VIEW v AS {names}; SELECT * FROM v"),
        format!("{wide} {sums}"),
    ]);
    for sql in statements {
        let mut shard = Shard::with_limits(SqlLimits {
            cpu_ms: 500,
            memory_bytes: 512 << 20,
            ..AMPLE
        });
        let failure = shard
            .execute(&book(), &[Statement::script(&sql)])
            .unwrap_err();
        let used = shard.databases.spent().cpu;
        if std::env::var_os("CIRRUS_SHOW_TIMES").is_some() {
            eprintln!("{used:>12.1?}  {sql:.60}");
        }
        assert_eq!(failure.reason, Reason::SqlTimeout, "{sql:.60}: {failure}");
        // This is processor time, and a tenth of what any of them would take.
        assert!(used.as_secs() < 3, "{sql:.60} used {used:?}");
    }
}

#[test]
fn the_names_of_columns_count_towards_the_size_of_a_reply() {
    let mut shard = Shard::new();
    shard
        .sql(
            &book(),
            &format!("CREATE TABLE w (\"{}\")", "x".repeat(500_000)),
        )
        .unwrap();
    let mut select = |count| {
        shard
            .execute(&book(), &vec![Statement::new("SELECT * FROM w"); count])
            .map(drop)
    };
    select(2).unwrap();
    assert_eq!(select(200).unwrap_err().reason, Reason::SqlReplyTooLarge);
}

#[test]
fn no_data_keeps_one_instruction_running() {
    let numbers = "CREATE VIEW numbers AS WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) \
                   SELECT i FROM n; CREATE TABLE written (x);";
    let id = book();

    for paragraph in include_str!("slow_data.sql").trim_end().split("\n\n") {
        let (setup, slow) = paragraph.rsplit_once('\n').unwrap();
        let mut shard = Shard::new();
        shard
            .execute(&id, &[numbers, setup].map(Statement::script))
            .unwrap();

        let statements = ["INSERT INTO written VALUES (1)", slow].map(Statement::new);
        let request = Request {
            cpu: Some(Duration::from_millis(80)),
            ..Request::new(&id, &statements)
        };
        let failure = shard
            .commit(|databases, transaction| databases.execute(transaction, request))
            .expect_err(slow);
        assert_eq!(failure.reason, Reason::SqlTimeout, "{slow}: {failure}");
        assert_eq!(failure.metadata["sqlite_code"], "9", "{slow}");
        // After this much processor time, a node would take the request for stalled.
        let used = shard.databases.spent().cpu;
        assert!(used.as_secs() < 2, "{slow} used {used:?}");

        let written = shard.sql(&id, "SELECT count(*) FROM written").unwrap();
        assert_eq!(written.rows, [[Cell::Integer(0)]], "{slow}");
    }
}

/// Both values only get their memory when the row is returned.
#[test]
fn a_request_that_is_stopped_within_a_row_returns_no_wrong_value() {
    let id = book();
    let mut shard = Shard::new();
    shard.sql(&id, "CREATE TABLE t (x)").unwrap();

    for value in ["zeroblob(900000 + i)", "CAST(randomblob(20000) AS TEXT)"] {
        let statements = [Statement::new(format!(
            "WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT {value} FROM n"
        ))];
        let killed = AtomicBool::new(false);
        let request = Request {
            killed: &killed,
            ..Request::new(&id, &statements)
        };
        // The columns arrive after SQLite has returned the first row, and before it is read.
        let mut take = |part: Part| {
            killed.store(true, Ordering::Relaxed);
            if let Part::Row(cells) = part {
                assert_ne!(cells, [Cell::Blob(Default::default())]);
            }
            ControlFlow::Continue(())
        };

        let failure = shard
            .databases
            .stream(&shard.memory.view, 0, request, &mut take)
            .unwrap_err();
        assert_eq!(failure.reason, Reason::SqlKilled, "{value}: {failure}");
    }
}

#[test]
fn what_could_not_be_stopped_is_refused() {
    let sql = format!(
        "CREATE VIRTUAL TABLE w USING fts5(t, tokenize = \"unicode61 tokenchars '{}'\")",
        "é".repeat(20_000)
    );
    let failure = Shard::new().sql(&book(), &sql).unwrap_err();
    assert_eq!(failure.reason, Reason::SqlTooLarge, "{failure}");
    assert!(failure.message.contains("limit of"), "{failure}");
}
