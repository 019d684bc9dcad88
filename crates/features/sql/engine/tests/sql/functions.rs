//! Tests the functions that SQLite's shell has beyond those of its library.

use cirrus_proto::Reason;
use cirrus_proto::limits::SqlLimits;
use cirrus_sql::Cell;

use crate::shard::{AMPLE, Shard, book};

#[test]
fn the_functions_of_sqlites_shell_are_there() {
    let mut shard = Shard::new();
    let mut ask = |sql: &str| {
        let sql = format!("WITH t(n) AS (VALUES (4), (NULL), (1), (10), (2.0)) SELECT {sql}");
        shard
            .sql(&book(), &sql)
            .map(|result| result.rows.concat())
            .map_err(|failure| failure.message)
    };
    let reals = |values: &[f64]| Ok(values.iter().copied().map(Cell::Real).collect());
    assert_eq!(
        ask("floor(2.5), sqrt(16), pow(2, 3), ln(1), mod(7, 4)"),
        reals(&[2.0, 4.0, 8.0, 0.0, 3.0])
    );
    assert_eq!(
        ask(
            "median(n), percentile(n, 100), percentile_cont(n, 0.25), percentile_disc(n, '0.5') \
             FROM t"
        ),
        reals(&[3.0, 10.0, 1.75, 2.0])
    );
    assert_eq!(
        ask("median(n) OVER (ROWS 2 PRECEDING) FROM t"),
        reals(&[4.0, 4.0, 2.5, 5.5, 2.0])
    );
    assert_eq!(
        ask("median(n) FROM t WHERE n IS NULL"),
        Ok(vec![Cell::Null])
    );
    for (sql, problem) in [
        ("percentile(n, 101) FROM t", "is not between 0.0 and 100.0"),
        (
            "percentile(1, n) FROM t WHERE n > 0",
            "is not the same for all input rows",
        ),
        ("median('1')", "is not numeric"),
    ] {
        assert!(ask(sql).unwrap_err().contains(problem), "{sql}");
    }
}

#[test]
fn the_inputs_of_a_median_count_as_memory() {
    let mut shard = Shard::with_limits(SqlLimits {
        memory_bytes: 1 << 20,
        ..AMPLE
    });
    let median = |rows: u32| {
        format!(
            "WITH RECURSIVE r(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM r LIMIT {rows}) SELECT \
             median(i) FROM r"
        )
    };
    assert_eq!(
        shard.sql(&book(), &median(200_000)).unwrap_err().reason,
        Reason::SqlMemory
    );
    assert_eq!(
        shard.sql(&book(), &median(1001)).unwrap().rows,
        [[Cell::Real(501.0)]]
    );
}
