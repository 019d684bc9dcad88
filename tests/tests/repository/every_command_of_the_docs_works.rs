//! Runs every command in the README and in `docs/`, page by page, and compares its output with the
//! page. The README and the tutorials share one shell, and start their own clusters.
#![allow(clippy::unwrap_used)]

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use cirrus_tests::cluster::{ClusterOptions, TestCluster, cirrus_binary};
use cirrus_tests::command_line::CommandLine;
use cirrus_tests::outcome::TestResult;
use cirrus_tests::pages::{Reader, Step, manual_pages, steps};
use cirrus_tests::python::{with_cirrus, with_grpc};
use cirrus_tests::secure_setup::reserve_dev_ports;
use rusqlite::Connection;

/// A page with commands.
struct Page {
    name: &'static str,
    /// The size of the cluster that the test starts for the page; 0 if it starts none.
    nodes: u64,
    /// A page whose output depends on this needs the number that its readers have, which is 1
    /// unless it names another. The other pages run on several, where more can go wrong.
    shards: u32,
    /// The beginnings of commands that the test does not run.
    untyped: &'static [&'static str],
    /// The beginnings of commands whose output depends on the cluster, the date or the reader's
    /// data.
    varying: &'static [&'static str],
}

/// The beginning of the commands that start a cluster. The test skips them if it has already
/// started one on free ports.
const STARTS_CLUSTER: &str = "cirrus dev";

const README: Page = Page {
    name: "README.md",
    nodes: 0,
    shards: 0,
    // That script runs this test.
    untyped: &["./scripts/test"],
    varying: &["cirrus put", "cirrus dev st"],
};
const GETTING_STARTED: Page = Page {
    name: "docs/tutorials/getting-started.md",
    untyped: &[],
    varying: &["cirrus status"],
    ..README
};
const PROCEDURES: Page = Page {
    name: "docs/tutorials/procedures.md",
    // Runs until it is interrupted.
    untyped: &["cirrus logs stock --follow"],
    varying: &[
        "cirrus proc running",
        "cirrus proc schedules",
        "cirrus proc unschedule",
        "cirrus proc timers",
    ],
    ..README
};
const DIAGNOSIS: Page = Page {
    name: "docs/operations/diagnosis.md",
    nodes: 1,
    shards: 1,
    untyped: &[],
    varying: &["cirrus top"],
};
const LUA_REFERENCE: Page = Page {
    name: "docs/reference/lua-reference.md",
    nodes: 1,
    shards: 8,
    untyped: &[],
    varying: &["cirrus call lightcloud.day_get"],
};
const SQL: Page = Page {
    name: "docs/guides/sql.md",
    nodes: 1,
    shards: 8,
    // Needs SQLite's collection of tests.
    untyped: &["scripts/ci/sqllogictest"],
    varying: &[],
};
const TRANSACTIONS: Page = Page {
    name: "docs/guides/transactions.md",
    nodes: 1,
    shards: 8,
    untyped: &[],
    varying: &[],
};
const RECIPES: Page = Page {
    name: "docs/guides/recipes.md",
    nodes: 1,
    shards: 1,
    untyped: &[],
    varying: &["cirrus call rate.take"],
};
const BACKFILLS: Page = Page {
    name: "docs/guides/backfills.md",
    varying: &[],
    ..RECIPES
};
const SCHEMAS: Page = Page {
    name: "docs/guides/schemas.md",
    nodes: 1,
    shards: 8,
    untyped: &[],
    varying: &["cirrus backup create"],
};
const CONCEPTS: Page = Page {
    name: "docs/concepts.md",
    ..TRANSACTIONS
};
const LIVE_QUERIES: Page = Page {
    name: "docs/guides/live-queries.md",
    // Runs until it is interrupted.
    untyped: &["cirrus sql query"],
    ..TRANSACTIONS
};
const HTTP: Page = Page {
    name: "docs/reference/http.md",
    nodes: 1,
    shards: 1,
    untyped: &[],
    varying: &[],
};
const KEY_BASICS: Page = Page {
    name: "docs/keys/basics.md",
    ..HTTP
};
/// The reader follows these pages in order, on one cluster.
const KEYS: &[Page] = &[
    KEY_BASICS,
    Page {
        name: "docs/keys/ttl.md",
        ..KEY_BASICS
    },
    Page {
        name: "docs/keys/compare-and-swap.md",
        ..KEY_BASICS
    },
    Page {
        name: "docs/keys/scans.md",
        ..KEY_BASICS
    },
    Page {
        name: "docs/keys/transactions.md",
        ..KEY_BASICS
    },
    Page {
        name: "docs/keys/watches.md",
        varying: &["cirrus watch stock."],
        ..KEY_BASICS
    },
    Page {
        name: "docs/keys/consistency.md",
        ..KEY_BASICS
    },
    Page {
        name: "docs/keys/users.md",
        ..KEY_BASICS
    },
];
const PYTHON: Page = Page {
    name: "docs/clients/python.md",
    nodes: 0,
    shards: 0,
    // Builds the package. Another test installs it, and runs the Python code of the page.
    untyped: &["pip install"],
    varying: &[],
};
const IMPORT: Page = Page {
    name: "docs/migrating/import.md",
    nodes: 1,
    shards: 8,
    untyped: &[],
    varying: &["cirrus import tokyo-cabinet"],
};
const FROM_LIGHTCLOUD: Page = Page {
    name: "docs/migrating/from-lightcloud.md",
    nodes: 1,
    shards: 8,
    // Needs a running Tokyo Tyrant server.
    untyped: &["tcrmgr copy"],
    varying: &["cirrus import tokyo-cabinet"],
};
const FROM_TOKYO_TYRANT: Page = Page {
    name: "docs/migrating/from-tokyo-tyrant.md",
    ..FROM_LIGHTCLOUD
};
const FROM_SPHIVEDB: Page = Page {
    name: "docs/migrating/from-sphivedb.md",
    nodes: 1,
    shards: 8,
    untyped: &[],
    varying: &[],
};
const OPERATIONS: Page = Page {
    name: "docs/operations/operations.md",
    nodes: 0,
    shards: 0,
    // These commands need three machines, or systemd. Other tests start nodes with these flags, and
    // run the service's command.
    untyped: &[
        "cirrus serve --advertise a.example:7100",
        "cirrus cluster init",
        "sudo systemctl",
        "systemctl",
        "journalctl",
    ],
    varying: &[],
};

const CLUSTER: Page = Page {
    name: "docs/operations/cluster.md",
    nodes: 3,
    shards: 8,
    untyped: &[],
    varying: &["cirrus cluster add"],
};

const BACKUPS: Page = Page {
    name: "docs/operations/backups.md",
    nodes: 1,
    shards: 8,
    untyped: &[],
    varying: &["cirrus backup"],
};
const HISTORY: Page = Page {
    name: "docs/tutorials/history.md",
    nodes: 0,
    shards: 0,
    untyped: &[],
    varying: &["cirrus backup", "cirrus history"],
};

const SECURITY: Page = Page {
    name: "docs/operations/security.md",
    nodes: 1,
    shards: 2,
    // These need three machines. `an_invitation_admits_one_node` runs them on one.
    untyped: &["cirrus serve", "cirrus cluster init", "cirrus node invite"],
    varying: &["cirrus usage", "cirrus audit", "cirrus erase-user"],
};

const SHARED_DATA: Page = Page {
    name: "docs/guides/shared-data.md",
    nodes: 1,
    shards: 2,
    untyped: &[],
    varying: &[],
};

const PROJECTS: Page = Page {
    name: "docs/guides/projects.md",
    ..SHARED_DATA
};

const SHADOW_CALLS: Page = Page {
    name: "docs/guides/shadow-calls.md",
    // These need two terminals. `a_shadow_harms_nobody` takes the same steps.
    untyped: &["while", "cirrus deploy"],
    ..SHARED_DATA
};

const MICROBLOG: Page = Page {
    name: "docs/tutorials/microblog.md",
    untyped: &[],
    varying: &[],
    ..README
};

const CONTAINERS: Page = Page {
    name: "docs/operations/containers.md",
    nodes: 0,
    shards: 0,
    // These need Docker or Kubernetes. scripts/ci/check-containers takes the same steps without
    // them.
    untyped: &[
        "docker",
        "export",
        "cirrus get",
        "curl",
        "cd",
        "helm",
        "kubectl",
    ],
    varying: &[],
};

const PAGES: &[Page] = &[
    MICROBLOG,
    SHADOW_CALLS,
    DIAGNOSIS,
    PROJECTS,
    SHARED_DATA,
    SCHEMAS,
    CONTAINERS,
    SECURITY,
    BACKUPS,
    HISTORY,
    README,
    GETTING_STARTED,
    CLUSTER,
    PROCEDURES,
    LUA_REFERENCE,
    SQL,
    TRANSACTIONS,
    RECIPES,
    BACKFILLS,
    CONCEPTS,
    LIVE_QUERIES,
    HTTP,
    PYTHON,
    IMPORT,
    FROM_LIGHTCLOUD,
    FROM_TOKYO_TYRANT,
    FROM_SPHIVEDB,
    OPERATIONS,
];

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

impl Page {
    fn steps(&self) -> Result<Vec<Step>> {
        let text = std::fs::read_to_string(root().join(self.name))?;
        let mut steps = steps(&text)?;
        steps.retain(|step| match step {
            Step::Run { command, .. } => {
                let is_done_by_test = self.nodes > 0 && command.starts_with(STARTS_CLUSTER);
                !is_done_by_test && !self.untyped.iter().any(|start| command.starts_with(start))
            }
            Step::Write { .. } => true,
        });
        Ok(steps)
    }

    /// Runs the page's commands in a new directory, on a new cluster.
    async fn type_all(&self) -> Result<()> {
        self.type_on_own_cluster(std::slice::from_ref(self)).await
    }

    /// Starts the cluster that this page needs, and runs the commands of `pages` on it.
    async fn type_on_own_cluster(&self, pages: &[Page]) -> Result<()> {
        let secure = [SECURITY.name, SHARED_DATA.name].contains(&self.name);
        let options = ClusterOptions {
            nodes: self.nodes,
            shards: self.shards,
            secure,
            encrypted: secure,
            ..ClusterOptions::default()
        };
        let cluster = TestCluster::start(options).await?;
        cluster.wait_spread().await?;
        let directory = cluster.directory()?.join("reader");
        prepare(&directory)?;
        let CommandLine {
            endpoints,
            mut environment,
        } = cluster.command_line();
        environment.push(("CIRRUS_ENDPOINTS".to_owned(), endpoints.clone()));
        let mut reader = Reader::open(&directory, environment)?;

        let replacements = [
            ("127.0.0.1:7181", cluster.http_address(1)?.to_string()),
            ("old:7100", endpoints.clone()),
            ("new:7100", endpoints),
        ];
        for page in pages {
            page.type_into(&mut reader, &replacements).await?;
        }
        Ok(())
    }

    /// Types the page's commands, with each text in `replacements` replaced by its partner.
    async fn type_into(&self, reader: &mut Reader, replacements: &[(&str, String)]) -> Result<()> {
        for mut step in self.steps()? {
            if let Step::Run { command, .. } = &mut step {
                // The pages do not show curl's progress, so turn it off.
                *command = command.replace("curl ", "curl -s ");
                for (on_page, in_test) in replacements {
                    *command = command.replace(on_page, in_test);
                }
            }
            reader
                .perform(&step, self.varying)
                .await
                .context(self.name)?;
        }
        Ok(())
    }
}

/// Creates the files that the pages expect their readers to have.
fn prepare(directory: &Path) -> Result<()> {
    let tests = Path::new(env!("CARGO_MANIFEST_DIR"));
    std::fs::create_dir_all(directory.join("data/1"))?;
    std::fs::create_dir_all(directory.join("data/bob"))?;
    std::os::unix::fs::symlink(root().join("docs").canonicalize()?, directory.join("docs"))?;
    for (name, source) in [
        ("casket.tch", "tokyo_cabinet/hash.tch"),
        ("storage_1.tch", "tokyo_cabinet/hash.tch"),
        (
            "data/1/addrbook.103.tch",
            "tokyo_cabinet/sphivedb/1/addrbook.103.tch",
        ),
        ("sphivedbsvr.ini", "pages/sphivedbsvr.ini"),
        ("queue.lua", "pages/queue.lua"),
        ("export.json", "pages/export.json"),
    ] {
        std::fs::copy(tests.join(source), directory.join(name))
            .with_context(|| source.to_owned())?;
    }
    Connection::open(directory.join("data/bob/notes.db"))?
        .execute_batch("CREATE TABLE notes (body)")?;
    Ok(())
}

/// Returns the tutorials in the order of the manual's table of contents.
fn tutorials() -> Result<Vec<&'static Page>> {
    let contents = std::fs::read_to_string(root().join("docs/SUMMARY.md"))?;
    let mut tutorials: Vec<&Page> = PAGES.iter().collect();
    tutorials.retain(|page| page.name.starts_with("docs/tutorials/"));
    tutorials.sort_by_key(|page| contents.find(page.name.trim_start_matches("docs/")));
    Ok(tutorials)
}

/// Opens a shell in a stand-in for a new clone. Its commands find no cluster but their own.
async fn newcomer(home: &Path) -> Result<Reader> {
    let clone = home.join("clone");
    std::fs::create_dir(&clone)?;
    for folder in ["docs", "proto", "scripts"] {
        std::os::unix::fs::symlink(root().join(folder), clone.join(folder))?;
    }

    let environment = ["XDG_CACHE_HOME", "XDG_STATE_HOME", "TMPDIR"]
        .map(|name| (name.to_owned(), home.display().to_string()));
    let mut reader = Reader::open(&clone, environment.into())?;

    // The README's cluster would outlive the shell of a failed test.
    let trap = reader
        .run(r#"trap "'$PWD/scripts/run' --stop" EXIT"#)
        .await?;
    assert!(trap.succeeded, "{}", trap.printed);
    Ok(reader)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn in_the_readme_and_then_the_tutorials_in_one_shell() -> TestResult {
    let binary = cirrus_binary()?.display().to_string();
    let python = with_grpc().await?.display().to_string();
    let python_with_cirrus = with_cirrus().await?.display().to_string();
    let (port, _reserved) = reserve_dev_ports()?;
    let replacements = [
        (
            "./scripts/run",
            format!("./scripts/run --binary '{binary}' --base-port {port}"),
        ),
        ("cirrus dev &", format!("cirrus dev --base-port {port} &")),
        (
            "cirrus dev --secure &",
            format!("cirrus dev --secure --base-port {port} &"),
        ),
        ("127.0.0.1:7101", format!("127.0.0.1:{}", port + 1)),
        ("127.0.0.1:7181", format!("127.0.0.1:{}", port + 81)),
        (
            "python3 project/",
            format!("'{python_with_cirrus}' project/"),
        ),
        ("python3", format!("'{python}'")),
    ];

    let home = tempfile::tempdir()?;
    let mut reader = newcomer(home.path()).await?;
    let show_state = "pwd; ls -A; jobs -r; env | grep ^CIRRUS_ | sort; cirrus dev start-node 1";
    let before = reader.run(show_state).await?.printed;

    for page in [&README].into_iter().chain(tutorials()?) {
        page.type_into(&mut reader, &replacements).await?;

        let after = reader.run(show_state).await?.printed;
        assert_eq!(after, before, "{} does not clean up", page.name);
    }
    Ok(())
}

#[test]
fn the_readme_shows_the_code_that_its_commands_run() -> TestResult {
    let page = std::fs::read_to_string(root().join(README.name))?;
    for name in ["incr.lua", "call_incr.py", "bank.lua"] {
        let path = format!("docs/examples/{name}");
        let (_, rest) = page.split_once(&format!(" from {path}\n")).unwrap();
        let (shown, _) = rest.split_once("```").unwrap();
        assert!(
            std::fs::read_to_string(root().join(path))?.contains(shown),
            "{shown}"
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn on_the_page_about_changing_a_cluster() -> TestResult {
    CLUSTER.type_all().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn about_backups() -> TestResult {
    BACKUPS.type_all().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn about_security() -> TestResult {
    SECURITY.type_all().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn about_shadow_calls() -> TestResult {
    SHADOW_CALLS.type_all().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn about_projects() -> TestResult {
    PROJECTS.type_all().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn about_shared_data() -> TestResult {
    SHARED_DATA.type_all().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn in_the_lua_reference() -> TestResult {
    LUA_REFERENCE.type_all().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn about_sql_and_http() -> TestResult {
    SQL.type_all().await?;
    SCHEMAS.type_all().await?;
    HTTP.type_all().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn about_keys() -> TestResult {
    KEY_BASICS.type_on_own_cluster(KEYS).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn in_the_recipes() -> TestResult {
    RECIPES.type_all().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn about_backfills() -> TestResult {
    BACKFILLS.type_all().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn about_transactions() -> TestResult {
    TRANSACTIONS.type_all().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn about_concepts_and_live_queries() -> TestResult {
    CONCEPTS.type_all().await?;
    LIVE_QUERIES.type_all().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn about_moving_in() -> TestResult {
    for page in [IMPORT, FROM_LIGHTCLOUD, FROM_TOKYO_TYRANT, FROM_SPHIVEDB] {
        page.type_all().await?;
    }
    Ok(())
}

/// Fails if a page has commands but is not in [`PAGES`], or if a command in its `untyped` or
/// `varying` list is no longer on the page.
#[test]
fn no_page_is_left_out() -> TestResult {
    let mut found = vec!["README.md".to_owned()];
    for page in manual_pages(&root().join("docs"))? {
        found.push(format!("docs/{page}"));
    }
    for name in found {
        let steps = steps(&std::fs::read_to_string(root().join(&name))?).context(name.clone())?;
        let commands: Vec<&String> = steps
            .iter()
            .filter_map(|step| match step {
                Step::Run { command, .. } => Some(command),
                Step::Write { .. } => None,
            })
            .collect();
        let Some(page) = PAGES.iter().chain(KEYS).find(|page| page.name == name) else {
            assert!(commands.is_empty(), "no test types the commands of {name}");
            continue;
        };
        for start in page.untyped.iter().chain(page.varying) {
            assert!(
                commands.iter().any(|command| command.starts_with(start)),
                "{name} has no command {start}"
            );
        }
    }
    for page in [OPERATIONS, PYTHON] {
        assert!(
            page.steps()?.is_empty(),
            "type the new commands of {}",
            page.name
        );
    }
    Ok(())
}
