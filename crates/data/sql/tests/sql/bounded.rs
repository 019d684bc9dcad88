//! Tests that no statement outruns its time limit. Without the limit, each of these would run for
//! minutes or hours.

use cirrus_proto::Reason;
use cirrus_proto::limits::SqlLimits;
use cirrus_sql::{Cell, Statement};
use proptest::prelude::*;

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
        "trim(a,b)",
        "a=b COLLATE NOCASE",
        "unicode(upper(a))",
    ]
    .map(many)
    .to_vec();
    statements.extend([
        many("unhex(replace(a,'1','z'),substr(b,9)||'z')"),
        "SELECT length(hex(zeroblob(400000)));".repeat(25_000),
        "CREATE VIRTUAL TABLE w USING fts5(t); INSERT INTO w VALUES \
         (replace(hex(zeroblob(100000)), '0', 'a '));SELECT snippet(w, 0, '', '', '', 5) FROM \
         w('a')"
            .to_owned(),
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
    let text = "CREATE VIRTUAL TABLE w USING fts4(t); INSERT INTO w VALUES \
                (replace(hex(zeroblob(200000)), '0', 'a '));";
    let search = |function: &str| {
        format!(
            "{text} SELECT {function} FROM w WHERE w MATCH '{}'",
            "a ".repeat(60)
        )
    };
    statements.extend([
        format!("{wide} {names}"),
        format!("{wide} CREATE VIEW v AS {names}; SELECT * FROM v"),
        format!("{wide} {sums}"),
        search("matchinfo(w, 's')"),
        search("snippet(w, '', '', '', -1, 64)"),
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
fn what_could_not_be_stopped_is_refused() {
    let path = "'$.\"' || replace(hex(zeroblob(1000)), '0', '\\' || char(10)) || '\"'";
    for sql in [
        format!("SELECT json_extract('{{}}', {path})"),
        format!("SELECT * FROM json_each('{{}}', {path})"),
        "SELECT printf(replace(hex(zeroblob(1000)), '0', '%.999999g'))".to_owned(),
        format!(
            "SELECT json_extract(json_quote(hex(zeroblob(2000000))){})",
            ", '$.a'".repeat(100)
        ),
        format!(
            "CREATE VIRTUAL TABLE w USING fts5(t, tokenize = \"unicode61 tokenchars '{}'\")",
            "é".repeat(20_000)
        ),
    ] {
        let failure = Shard::new().sql(&book(), &sql).unwrap_err();
        assert!(
            failure.reason == Reason::SqlTooLarge && failure.message.contains("limit of"),
            "{sql:.60}: {failure}"
        );
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1000))]

    /// SQLite ignores what follows a NUL, so the padding only makes the guard answer instead of
    /// SQLite.
    #[test]
    fn long_texts_match_as_short_ones_do(text in "[abAé%_^\\]-]{0,4}", pattern in "[abé%%%__***?\\[\\]^!-]{0,6}", escape in "[!%_a]") {
        let sql = "SELECT t LIKE p, t LIKE p ESCAPE ?3, t GLOB p, t GLOB '*[' || p, t LIKE '%' || p \
                   FROM (SELECT ?1 || char(0) || printf('%.*c', ?4, 'x') t, ?2 || char(0) || printf('%.*c', 200, 'x') p)";
        let mut shard = Shard::new();
        let mut ask = |padding: i64| {
            let cells = vec![Cell::Text(text.clone()), Cell::Text(pattern.clone()), Cell::Text(escape.clone()), Cell::Integer(padding)];
            let statement = Statement { parameters: cirrus_sql::Parameters::Positional(cells), ..Statement::new(sql) };
            shard.execute(&book(), &[statement]).unwrap().results.remove(0).rows
        };
        prop_assert_eq!(ask(20_000), ask(1));
    }
}
