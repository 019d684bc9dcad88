//! Runs every command in the README and in `docs/`, page by page, and compares its output with the
//! page.
#![allow(clippy::unwrap_used)]

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use cirrus_tests::cluster::{ClusterOptions, TestCluster};
use cirrus_tests::command_line::CommandLine;
use cirrus_tests::outcome::TestResult;
use cirrus_tests::pages::{Reader, Step, manual_pages, steps};
use rusqlite::Connection;

/// A page with commands.
struct Page {
    name: &'static str,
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

/// The beginning of the commands that start a cluster. The test skips them, because it has already
/// started one on free ports.
const STARTS_CLUSTER: &str = "cirrus dev";

const README: Page = Page {
    name: "README.md",
    nodes: 1,
    shards: 8,
    // These scripts build everything. The second one runs this test.
    untyped: &["./scripts/run", "./scripts/test"],
    varying: &[],
};
const GETTING_STARTED: Page = Page {
    name: "docs/tutorials/getting-started.md",
    nodes: 3,
    shards: 1,
    untyped: &[],
    varying: &["cirrus status"],
};
const PROCEDURES: Page = Page {
    name: "docs/tutorials/procedures.md",
    nodes: 3,
    shards: 8,
    // Runs until it is interrupted.
    untyped: &["cirrus proc logs stock --follow"],
    varying: &[
        "cirrus proc running",
        "cirrus proc schedules",
        "cirrus proc unschedule",
        "cirrus proc timers",
    ],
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
    varying: &["cirrus proc call lightcloud.day_get"],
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
    varying: &["cirrus proc call rate.take"],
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
    nodes: 3,
    shards: 8,
    untyped: &[],
    varying: &[
        "cirrus backup",
        "cirrus history",
        "cirrus put",
        "cirrus watch",
    ],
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

const TUTORIAL: Page = Page {
    name: "docs/tutorials/tutorial.md",
    // These need two terminals and Node.js. The example's script `run` takes the same steps, and
    // `two-browsers-share-expenses.test.ts` starts that.
    untyped: &[
        "cd",
        "CIRRUS_",
        "cirrus",
        "echo",
        "export",
        "npm",
        "npx",
        "PORT=",
        "WEBHOOK_URL=",
    ],
    ..CONTAINERS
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
    TUTORIAL,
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
                !command.starts_with(STARTS_CLUSTER)
                    && !self.untyped.iter().any(|start| command.starts_with(start))
            }
            Step::Write { .. } => true,
        });
        Ok(steps)
    }

    /// Runs the page's commands in a new directory, on a new cluster. Returns the reader, which can
    /// run more commands.
    async fn type_all(&self) -> Result<(TestCluster, Reader)> {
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
            environment,
        } = cluster.command_line();
        let reader = Reader {
            directory,
            endpoints,
            environment,
        };
        let http = cluster.http_address(1)?.to_string();
        for mut step in self.steps()? {
            if let Step::Run { command, .. } = &mut step {
                // The pages do not show curl's progress, so turn it off.
                *command = command
                    .replace("curl ", "curl -s ")
                    .replace("127.0.0.1:7181", &http);
                *command = command
                    .replace("old:7100", &reader.endpoints)
                    .replace("new:7100", &reader.endpoints);
            }
            reader
                .perform(&step, self.varying)
                .await
                .context(self.name)?;
        }
        Ok((cluster, reader))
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn in_the_readme() -> TestResult {
    README.type_all().await?;
    // The procedure that the page shows is the one that its commands upload.
    let page = std::fs::read_to_string(root().join(README.name))?;
    let shown = page
        .split_once("-- from docs/examples/bank.lua\n")
        .unwrap()
        .1
        .split_once("```")
        .unwrap()
        .0;
    assert!(
        std::fs::read_to_string(root().join("docs/examples/bank.lua"))?.contains(shown),
        "{shown}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn on_the_page_for_getting_started() -> TestResult {
    GETTING_STARTED.type_all().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn on_the_page_about_changing_a_cluster() -> TestResult {
    CLUSTER.type_all().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn about_backups_and_the_past() -> TestResult {
    BACKUPS.type_all().await?;
    HISTORY.type_all().await?;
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
async fn about_procedures() -> TestResult {
    let (_cluster, reader) = PROCEDURES.type_all().await?;
    // At the end of the tutorial, version 2 is active, and its rule applies.
    let (succeeded, refused) = reader
        .run("cirrus proc call stock.reserve --key shoes order10 6")
        .await?;
    assert!(!succeeded && refused.contains("1 to 5 pieces"), "{refused}");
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
async fn in_the_recipes() -> TestResult {
    RECIPES.type_all().await?;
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
        let Some(page) = PAGES.iter().find(|page| page.name == name) else {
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
