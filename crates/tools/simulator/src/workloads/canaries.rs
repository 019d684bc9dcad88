//! Deploys canaries of a project with two libraries while the faults go on, widens, promotes and
//! rolls them back, and abandons some of these requests. After each acknowledged command, a user
//! must get one edition from both libraries, and one that the command allows.
//!
//! An abandoned request may take effect much later. But each request names the release that it
//! expects, and a release only moves forward through its [`Stage`]s. So if the list of releases
//! still shows a command's result after the calls, then nothing has changed during the calls.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, ensure};
use cirrus_client::{Client, LuaValue};
use cirrus_proto::v1::{
    DeployRequest, ListReleasesResponse, Project, PromoteRequest, Release, ReleaseOutcome,
    ReleasePlan, ReleaseReport, RollbackRequest, SourceFile,
};
use cirrus_tests::wait::within;
use futures::future::join_all;

use super::Site;
use super::releases::perhaps_abandon;
use crate::progress::PATIENCE;

const NAME: &str = "tried";
/// Any replica can run this library, but only a leader the other one.
const READER_SOURCE: &str = "
---@procedure edition
---@read_only
function edition(user) return EDITION end";
const WRITER_SOURCE: &str = "function edition(user) kv.put(user, EDITION) return EDITION end";

const COMMAND_PAUSE_MS_MAX: u64 = 6000;
const NARROW_PERCENT: u32 = 40;
const WIDE_PERCENT: u32 = 90;
/// A wide canary misses all of them only once in 10^10 times.
const USERS: usize = 10;

/// How far a release has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    Narrow,
    Wide,
    Complete,
    RolledBack,
}

impl Stage {
    fn of(release: &Release) -> Stage {
        if release.rolled_back_at_ms != 0 {
            return Stage::RolledBack;
        }
        match release.plan.as_ref().map_or(0, |plan| plan.canary_percent) {
            0 => Stage::Complete,
            NARROW_PERCENT => Stage::Narrow,
            _ => Stage::Wide,
        }
    }

    fn canary_percent(self) -> u32 {
        match self {
            Stage::Narrow => NARROW_PERCENT,
            Stage::Wide => WIDE_PERCENT,
            Stage::Complete | Stage::RolledBack => 0,
        }
    }
}

#[derive(Clone, Copy, Debug)]
enum Command {
    Deploy(Stage),
    Promote(Stage),
    RollBack,
}

impl Command {
    /// Returns one of the commands that can follow the current release.
    fn choose(listing: &ListReleasesResponse) -> Command {
        let Some(current) = find(listing, listing.current_release) else {
            // There is no release yet, or rollbacks have returned to one that is no longer kept.
            return Command::Deploy(Stage::Complete);
        };
        let is_first = current.plan.iter().all(|plan| plan.release_before == 0);
        if !is_first && rand::random_bool(0.3) {
            return Command::RollBack;
        }

        match Stage::of(current) {
            Stage::Narrow if rand::random_bool(0.5) => Command::Promote(Stage::Wide),
            Stage::Narrow | Stage::Wide => Command::Promote(Stage::Complete),
            Stage::Complete | Stage::RolledBack => Command::Deploy(Stage::Narrow),
        }
    }
}

pub(super) async fn run(client: Client, site: Site) -> Result<()> {
    let mut team = Team {
        client,
        last_edition: 0,
        editions: BTreeMap::new(),
    };
    while site.goes_on(COMMAND_PAUSE_MS_MAX).await {
        team.step().await?;
    }

    within(PATIENCE, "calls confirm a canary", async || {
        // A broken promise must not be retried away.
        let outcome = team.step().await;
        ensure!(!matches!(outcome, Ok(false)));
        Ok(outcome)
    })
    .await??;
    Ok(())
}

struct Team {
    client: Client,
    last_edition: i64,
    /// The edition of each release that was ever listed, by its number.
    editions: BTreeMap<u64, i64>,
}

impl Team {
    /// Sends a command, and checks its effect. Returns whether calls have confirmed a canary.
    async fn step(&mut self) -> Result<bool> {
        let Some(before) = self.list().await? else {
            return Ok(false);
        };
        let command = Command::choose(&before);
        let Some(report) = self.send(command, before.current_release).await else {
            return Ok(false);
        };
        if report.outcome() != ReleaseOutcome::Applied {
            return Ok(false);
        }
        let plan = report.plan.context("no plan")?;

        let answers = join_all((0..USERS).map(|user| call_both(&self.client, user))).await;
        let Some(after) = self.list().await? else {
            return Ok(false);
        };
        let Some(stage) = check_listing(command, &plan, &after)? else {
            return Ok(false);
        };

        let answers: Vec<Answer> = answers.into_iter().flatten().collect();
        self.check_answers(&answers, &plan, stage)
            .with_context(|| format!("after {command:?}: {plan:?}"))?;

        let has_confirmed_canary = stage != Stage::Complete && !answers.is_empty();
        if has_confirmed_canary {
            metrics::counter!("checked_canaries").increment(1);
        }
        Ok(has_confirmed_canary)
    }

    /// Lists the releases, and notes their editions. Returns `None` if a fault has prevented that.
    async fn list(&mut self) -> Result<Option<ListReleasesResponse>> {
        let Ok(listing) = self.client.admin().list_releases(NAME).await else {
            return Ok(None);
        };
        for release in &listing.releases {
            let number = release.plan.as_ref().context("no plan")?.release_after;
            self.editions.insert(number, release.created_by.parse()?);
        }
        Ok(Some(listing))
    }

    /// Returns `None` if the request has failed, or was abandoned.
    async fn send(&mut self, command: Command, from_release: u64) -> Option<ReleaseReport> {
        let admin = self.client.admin();
        let reply = match command {
            Command::Deploy(stage) => {
                self.last_edition += 1;
                let request = deploy_request(self.last_edition, stage, from_release);
                perhaps_abandon(admin.deploy(request)).await
            }
            Command::Promote(stage) => {
                let request = PromoteRequest {
                    project: NAME.to_owned(),
                    from_release,
                    canary_percent: stage.canary_percent(),
                    ..Default::default()
                };
                perhaps_abandon(admin.promote(request)).await
            }
            Command::RollBack => {
                let request = RollbackRequest {
                    project: NAME.to_owned(),
                    from_release,
                    ..Default::default()
                };
                perhaps_abandon(admin.rollback(request)).await
            }
        };
        reply?.ok()
    }

    /// Checks the calls that have run while the plan's release was current, and at this stage.
    fn check_answers(&self, answers: &[Answer], plan: &ReleasePlan, stage: Stage) -> Result<()> {
        let current = self.edition_of(plan.release_after)?;
        let mut allowed = vec![current.clone()];
        if stage != Stage::Complete {
            allowed.push(self.edition_of(plan.release_before)?);
        }

        for answer in answers {
            ensure!(
                answer.reader == answer.writer,
                "a user runs two releases: {answer:?}"
            );
            ensure!(
                allowed.contains(&answer.reader),
                "{answer:?} is none of {allowed:?}"
            );
        }
        if stage == Stage::Wide && answers.len() == USERS {
            ensure!(
                answers.iter().any(|answer| answer.reader == current),
                "the canary runs for nobody"
            );
        }
        Ok(())
    }

    fn edition_of(&self, number: u64) -> Result<LuaValue> {
        let edition = self.editions.get(&number).copied();
        let edition = edition.with_context(|| format!("release {number} was never listed"))?;
        Ok(edition.into())
    }
}

/// The edition is also the release's author.
fn deploy_request(edition: i64, stage: Stage, from_release: u64) -> DeployRequest {
    let library = |name: &str, source: &str| SourceFile {
        name: name.to_owned(),
        source: source.replace("EDITION", &edition.to_string()).into(),
    };
    let project = Project {
        name: NAME.to_owned(),
        libraries: vec![
            library("tried_reader", READER_SOURCE),
            library("tried_writer", WRITER_SOURCE),
        ],
        ..Project::default()
    };
    DeployRequest {
        project: Some(project),
        author: edition.to_string(),
        from_release: Some(from_release),
        canary_percent: stage.canary_percent(),
        ..Default::default()
    }
}

/// The editions that one user's calls have run.
#[derive(Debug)]
struct Answer {
    reader: LuaValue,
    writer: LuaValue,
}

/// Returns `None` if a fault has made a call fail.
async fn call_both(client: &Client, user: usize) -> Option<Answer> {
    let key = format!("trier{user}");
    let reader = client.call("tried_reader.edition", key.clone(), ()).await;
    let writer = client.call("tried_writer.edition", key, ()).await;
    Some(Answer {
        reader: reader.ok()?,
        writer: writer.ok()?,
    })
}

/// Checks that a later listing shows an acknowledged command's effect. Returns the stage of the
/// current release, unless an abandoned request has changed something since.
fn check_listing(
    command: Command,
    plan: &ReleasePlan,
    listing: &ListReleasesResponse,
) -> Result<Option<Stage>> {
    let stage_of = |number| find(listing, number).map(Stage::of);
    let expected = match command {
        Command::Deploy(stage) | Command::Promote(stage) => stage,
        Command::RollBack => {
            ensure!(
                stage_of(plan.release_before) == Some(Stage::RolledBack),
                "a rollback was lost: {plan:?}, {listing:?}"
            );
            return Ok((listing.current_release == plan.release_after).then_some(Stage::Complete));
        }
    };
    ensure!(
        stage_of(plan.release_after) >= Some(expected),
        "{command:?} was lost: {plan:?}, {listing:?}"
    );

    let is_unchanged = listing.current_release == plan.release_after
        && stage_of(plan.release_after) == Some(expected);
    Ok(is_unchanged.then_some(expected))
}

fn find(listing: &ListReleasesResponse, number: u64) -> Option<&Release> {
    let has_number = |plan: &ReleasePlan| plan.release_after == number;
    let mut releases = listing.releases.iter();
    releases.find(|release| release.plan.as_ref().is_some_and(has_number))
}
