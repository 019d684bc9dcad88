//! Runs the main example, `docs/examples/microblog`, on several shards and with rights enforced.
//! The example's Lua tests, which each deploy runs, hold its rules.

use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use cirrus_client::Reason;
use cirrus_tests::cluster::TestCluster;
use cirrus_tests::command_line::{CommandLine, Run, finish};
use cirrus_tests::outcome::TestResult;
use cirrus_tests::python::with_cirrus;
use cirrus_tests::wait::eventually_with_backoff;
use tokio::process::Command;

const EXAMPLE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/examples/microblog");
const PASSWORD: &str = "a long password";

/// The deployed example, and its Python program with the server's role.
struct Microblog {
    cluster: TestCluster,
    python: PathBuf,
    server_token: String,
}

impl Microblog {
    async fn deploy() -> Result<Microblog> {
        let python = with_cirrus().await?;
        let cluster = TestCluster::secure(1, 8, "").await?;
        let cirrus = cluster.command_line();
        let deploy = cirrus.run(&["deploy", EXAMPLE]).await?;
        ensure!(deploy.code == 0, "{deploy:?}");

        cirrus
            .succeeds(&["account", "set", "server", "--roles", "microblog-server"])
            .await?;
        let server_token = cirrus.token(&["--account", "server"]).await?;
        Ok(Microblog {
            cluster,
            python,
            server_token,
        })
    }

    async fn run(&self, session: &str, arguments: &[&str], password: &str) -> Result<Run> {
        let CommandLine {
            endpoints,
            environment,
        } = self
            .cluster
            .command_line_with(&[("CIRRUS_TOKEN", self.server_token.as_str())])?;

        let mut command = Command::new(&self.python);
        command
            .arg(format!("{EXAMPLE}/microblog.py"))
            .args(arguments)
            .env("CIRRUS_ENDPOINTS", endpoints)
            .env("SESSION", session)
            .envs(environment);
        finish(command, password).await
    }

    /// Returns the output of a command that must succeed.
    async fn succeeds(&self, session: &str, arguments: &[&str]) -> Result<String> {
        let run = self.run(session, arguments, PASSWORD).await?;
        ensure!(run.code == 0, "{arguments:?}: {run:?}");
        Ok(run.output.trim_end().to_owned())
    }

    /// Registers the handle, and returns the token of a session.
    async fn join(&self, handle: &str) -> Result<String> {
        self.succeeds("", &["register", handle]).await?;
        self.succeeds("", &["log-in", handle]).await
    }

    async fn wait_for_timeline(&self, session: &str, expected: &str) -> Result<()> {
        eventually_with_backoff("the posts are delivered", async || {
            let timeline = self.succeeds(session, &["timeline"]).await?;
            ensure!(timeline == expected, "{timeline}");
            Ok(())
        })
        .await
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn from_registration_through_a_backfill_to_a_deletion() -> TestResult {
    let blog = Microblog::deploy().await?;
    let cirrus = blog.cluster.command_line();
    let ada = blog.join("ada").await?;
    let bob = blog.join("bob").await?;
    blog.succeeds(&ada, &["follow", "bob"]).await?;
    blog.succeeds(&bob, &["follow", "ada"]).await?;
    blog.succeeds(&ada, &["post", "One"]).await?;
    blog.succeeds(&ada, &["post", "Two"]).await?;
    blog.wait_for_timeline(&bob, "@ada: Two\n@ada: One").await?;

    let backfill = cirrus
        .run(&["backfill", "backfills.award_badge", "founder"])
        .await?;
    assert_eq!(backfill.code, 0, "{backfill:?}");
    assert_eq!(
        blog.succeeds("", &["profile", "ada"]).await?,
        "@ada: posts 2, followers 1, following 1, badges ['founder']"
    );

    blog.succeeds(&ada, &["delete-account"]).await?;
    assert_eq!(blog.succeeds(&bob, &["timeline"]).await?, "");
    let (adas_id, _secret) = ada.split_once('.').context("a token has two parts")?;
    eventually_with_backoff("no key names the deleted account", async || {
        let keys = cirrus.succeeds(&["scan", "--keys-only"]).await?;
        ensure!(keys.contains("@bob") && !keys.contains(adas_id), "{keys}");
        Ok(())
    })
    .await?;

    blog.join("ada").await?;
    assert_eq!(
        blog.succeeds("", &["profile", "ada"]).await?,
        "@ada: posts 0, followers 0, following 0, badges []"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_guesses_do_not_pass_the_login_limit() -> TestResult {
    let blog = Microblog::deploy().await?;
    blog.join("ada").await?;

    let guesses = (0..8).map(|_| blog.run("", &["log-in", "ada"], "a wrong guess"));
    let guesses = futures::future::try_join_all(guesses).await?;
    let compared = guesses
        .iter()
        .filter(|guess| guess.errors.contains("wrong password"));
    assert_eq!(compared.count(), 5, "{guesses:?}");

    let locked = blog.run("", &["log-in", "ada"], PASSWORD).await?;
    assert!(locked.errors.contains("too many attempts"), "{locked:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_server_reads_no_key_and_calls_no_backfill() -> TestResult {
    let blog = Microblog::deploy().await?;
    let server = blog.cluster.client_with_token(&blog.server_token).await?;

    let read = server.get("@ada").await;
    let call = server.call("backfills.award_badge", "ada", ("x",)).await;
    for error in [read.err(), call.err()] {
        let reason = error.and_then(|error| error.reason());
        assert_eq!(reason, Some(Reason::PermissionDenied));
    }
    Ok(())
}

#[test]
fn the_tutorial_quotes_the_examples_code() -> TestResult {
    let without_indentation = |text: &str| text.lines().map(str::trim).collect::<String>();
    let mut code = String::new();
    for library in ["accounts", "posts"] {
        code.push_str(&std::fs::read_to_string(format!(
            "{EXAMPLE}/{library}.lua"
        ))?);
    }
    let code = without_indentation(&code);

    let page = std::fs::read_to_string(format!("{EXAMPLE}/../../procedures/microblog.md"))?;
    for rest in page.split("```lua\n").skip(1) {
        let (quoted, _) = rest.split_once("```").context("a block without an end")?;
        assert!(code.contains(&without_indentation(quoted)), "{quoted}");
    }
    Ok(())
}
