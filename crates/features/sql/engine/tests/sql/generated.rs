//! Runs generated SQL that is deep, wide or both, on a thread whose own stack is far too small for
//! it.

use std::time::Duration;

use cirrus_platform::cpu_clock;
use cirrus_proto::limits::SqlLimits;
use cirrus_proto::{Failure, Reason};
use cirrus_sql::{Cell, Statement};
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;

use crate::shard::{AMPLE, Shard, book, declare_schema};

/// Templates that can be put into themselves, in place of the `@`.
const EXPRESSIONS: &[&str] = &[
    "~@",
    "@+1",
    "abs(@)",
    "@ COLLATE nocase",
    "@ AND x",
    "(SELECT @)",
    "CASE WHEN 1 THEN @ END",
    "@ IN (1,2)",
    "@+x",
];
const SELECTS: &[&str] = &[
    "SELECT * FROM(@)",
    "@ UNION ALL SELECT 1",
    "@ UNION SELECT 1",
    "SELECT max(x) OVER() x FROM(@)",
];

/// How SQL can refer to other SQL, so that SQLite's limits on each part multiply.
#[derive(Clone, Copy, Debug)]
enum Link {
    TableExpression,
    View,
    GeneratedColumn,
    Trigger,
}

struct Chain {
    ddl: String,
    statement: String,
}

fn nested(template: &str, depth: usize, innermost: &str) -> String {
    let (before, after) = template.split_once('@').unwrap();
    before.repeat(depth) + innermost + &after.repeat(depth)
}

/// `expression` uses the column `x`, and `select` has an `@` for a query.
fn chain(link: Link, length: usize, expression: &str, select: &str) -> Chain {
    let query = |from: usize| select.replace('@', &format!("SELECT {expression} x FROM t{from}"));
    let part = |at: usize| match link {
        Link::TableExpression => format!(",t{at} AS ({})", query(at - 1)),
        Link::View => format!("CREATE VIEW t{at} AS {};", query(at - 1)),
        Link::GeneratedColumn => format!(
            ",c{at} AS ({})",
            expression.replace('x', &format!("c{}", at - 1))
        ),
        Link::Trigger => format!(
            "CREATE TABLE t{at}(x); CREATE TRIGGER r{at} AFTER INSERT ON t{at} BEGIN INSERT INTO \
             t{} {}; END;",
            at - 1,
            query(at)
        ),
    };
    let parts: String = (1..=length).map(part).collect();

    let ddl = match link {
        Link::TableExpression => "CREATE TABLE t0(x)".to_owned(),
        Link::View | Link::Trigger => format!("CREATE TABLE t0(x); {parts}"),
        Link::GeneratedColumn => format!("CREATE TABLE t0(c0{parts})"),
    };
    let statement = match link {
        Link::TableExpression => {
            format!("WITH unused AS (SELECT 1){parts} SELECT x FROM t{length}")
        }
        Link::View => format!("SELECT x FROM t{length}"),
        Link::GeneratedColumn => format!("SELECT c{length} FROM t0"),
        Link::Trigger => format!("INSERT INTO t{length} VALUES (1)"),
    };
    Chain { ddl, statement }
}

fn generate(link: Link, random: &mut StdRng) -> Chain {
    let mut expression = "x".to_owned();
    for _ in 0..2 {
        expression = nested(
            EXPRESSIONS.choose(random).unwrap(),
            *[0, 1, 20, 450].choose(random).unwrap(),
            &expression,
        );
    }
    let select = nested(
        SELECTS.choose(random).unwrap(),
        *[0, 2, 200].choose(random).unwrap(),
        "@",
    );
    let length_max = AMPLE.sql_bytes / (2 * expression.len() + select.len() + 200);
    chain(
        link,
        length_max.min(*[3, 90, 900].choose(random).unwrap()),
        &expression,
        &select,
    )
}

fn run(shard: &mut Shard, chain: &Chain) -> Result<(), Failure> {
    shard.execute(
        &book(),
        &[Statement {
            script: true,
            ..Statement::new(&chain.ddl)
        }],
    )?;
    shard.databases.close_all();
    shard.sql(&book(), &chain.statement).map(drop)
}

fn on_a_small_stack(test: fn()) {
    std::thread::Builder::new()
        .stack_size(192 << 10)
        .spawn(test)
        .unwrap()
        .join()
        .unwrap();
}

#[test]
fn sql_that_is_too_deep_fails_and_leaves_its_database_usable() {
    on_a_small_stack(|| {
        let mut shard = Shard::new();
        shard.sql(&book(), "CREATE TABLE kept AS SELECT 7").unwrap();

        let failure = run(
            &mut shard,
            &chain(Link::GeneratedColumn, 300, &nested("~@", 900, "x"), "@"),
        )
        .unwrap_err();
        assert_eq!(failure.reason, Reason::SqlMemory, "{failure}");
        assert!(failure.message.contains("nested too deeply"), "{failure}");

        assert_eq!(
            shard.query(&book(), "SELECT * FROM kept").unwrap().rows,
            [[Cell::Integer(7)]]
        );
        shard.sql(&book(), "DROP TABLE kept").unwrap();
    });
}

#[test]
fn generated_sql_runs_or_meets_a_limit() {
    on_a_small_stack(|| {
        let limits = SqlLimits {
            cpu_ms: 200,
            upgrade_cpu_ms: 50,
            ..AMPLE
        };
        let expected = [Reason::SqlInvalid, Reason::SqlMemory, Reason::SqlTimeout];
        for link in [
            Link::TableExpression,
            Link::View,
            Link::GeneratedColumn,
            Link::Trigger,
        ] {
            run(&mut Shard::new(), &chain(link, 3, "~x", SELECTS[0])).unwrap();

            for seed in 0..12 {
                let chain = generate(link, &mut StdRng::seed_from_u64(seed));
                if let Err(failure) = run(&mut Shard::with_limits(limits), &chain) {
                    assert!(
                        expected.contains(&failure.reason),
                        "{link:?}, seed {seed}: {failure}"
                    );
                }
                if let Err(failure) = declare_schema(1, &chain.ddl, Vec::new(), &limits) {
                    assert_eq!(
                        failure.reason,
                        Reason::SchemaInvalid,
                        "{link:?}, seed {seed}: {failure}"
                    );
                }
            }
        }
    });
}

/// Flattening these takes a moment. Generating their code and choosing their index took many
/// seconds, without a look at the clock.
#[test]
fn compiling_a_flattened_expression_is_stopped() {
    for template in ["~@", "@ COLLATE rtrim"] {
        let mut chain = chain(Link::TableExpression, 45, &nested(template, 900, "x"), "@");
        chain.ddl += "; CREATE INDEX on_expression ON t0(~~x)";
        chain.statement += " WHERE x";

        let began = cpu_clock::thread_time();
        let failure = run(
            &mut Shard::with_limits(SqlLimits {
                cpu_ms: 500,
                ..AMPLE
            }),
            &chain,
        )
        .unwrap_err();
        assert!(
            matches!(failure.reason, Reason::SqlTimeout | Reason::SqlMemory),
            "{template}: {failure}"
        );
        assert!(
            cpu_clock::thread_time() - began < Duration::from_secs(3),
            "{template}"
        );
    }
}

/// SQLite compares each term with each column, and allocates nothing meanwhile.
#[test]
fn matching_many_similar_terms_is_stopped() {
    let terms = |last: u8| vec![format!("1 IN ({}{last})", "~~~~~~~~1,".repeat(32)); 990].join(",");
    let mut chain = chain(Link::TableExpression, 1, "x", "@");
    chain.statement = format!("SELECT {} ORDER BY {}", terms(2), terms(3));

    let began = cpu_clock::thread_time();
    let failure = run(
        &mut Shard::with_limits(SqlLimits {
            cpu_ms: 500,
            ..AMPLE
        }),
        &chain,
    )
    .unwrap_err();
    assert!(
        matches!(failure.reason, Reason::SqlTimeout | Reason::SqlMemory),
        "{failure}"
    );
    assert!(cpu_clock::thread_time() - began < Duration::from_secs(2));
}
