//! Deploys and rolls back a project while the faults go on, and abandons some of these requests at
//! a random moment. Its library fails if it meets the schema or the role of another release.
//!
//! Each deploy has a number, its edition, which is also its author. So the list of releases shows
//! whether a report was true.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use cirrus_client::{Client, ClientError, LuaValue, Reason};
use cirrus_proto::v1::{
    DeployRequest, LibraryRoles, ListReleasesResponse, Project, ReleaseCheck, ReleaseOutcome,
    ReleasePlan, ReleaseReport, Role, RollbackRequest, SourceFile, SqlPutSchemaRequest,
};
use cirrus_tests::wait::within;

use super::Site;
use crate::progress::PATIENCE;

pub(crate) const NAME: &str = "shipped";
const LIBRARY: &str = include_str!("releases.lua");
const USERS: u32 = 3;
const DEPLOY_PAUSE_MS_MAX: u64 = 6000;
const CALL_PAUSE_MS_MAX: u64 = 1000;
/// Without faults, a request takes about this long.
const ABANDON_AFTER_MS_MAX: u64 = 60;

/// Returns the request for an edition, whose schema is that of `schema_edition`.
pub(crate) fn deploy_request(edition: i64, schema_edition: i64) -> DeployRequest {
    let source = LIBRARY
        .replace("EDITION", &edition.to_string())
        .replace("SCHEMA", &schema_edition.to_string());
    let ddl = format!(
        "CREATE TABLE visits (id INTEGER PRIMARY KEY, at_ms);
         CREATE VIEW edition AS SELECT {schema_edition} AS n"
    );
    let rules = vec![
        format!("allow read,write dbname={NAME}"),
        format!("allow read prefix={NAME}-{edition}/"),
    ];

    let name = || NAME.to_owned();
    let project = Project {
        name: name(),
        libraries: vec![SourceFile {
            name: name(),
            source: source.into(),
        }],
        schemas: vec![SqlPutSchemaRequest {
            dbname: name(),
            ddl,
            ..Default::default()
        }],
        roles: vec![Role {
            name: name(),
            rules,
        }],
        library_roles: vec![LibraryRoles {
            library: name(),
            roles: vec![name()],
        }],
        ..Project::default()
    };
    DeployRequest {
        project: Some(project),
        author: edition.to_string(),
        ..Default::default()
    }
}

/// Returns the edition that a call for two users has run; `None` if a fault has made it fail.
pub(crate) async fn call(client: &Client, user: &str, other: &str) -> Result<Option<LuaValue>> {
    match client
        .call("shipped.check", user.to_owned(), (other,))
        .await
    {
        Ok(edition) => Ok(Some(edition)),
        Err(error) if error.reason() == Some(Reason::ProcedureFailed) => {
            bail!("a call has seen a part of a release: {error}")
        }
        Err(_) => Ok(None),
    }
}

async fn call_for_anybody(client: &Client) -> Result<Option<LuaValue>> {
    let user = || format!("shipper{}", rand::random_range(0..USERS));
    call(client, &user(), &user()).await
}

pub(super) async fn run(client: Client, site: Site) -> Result<()> {
    let calling = async {
        while site.goes_on(CALL_PAUSE_MS_MAX).await {
            call_for_anybody(&client).await?;
        }
        anyhow::Ok(())
    };

    let mut team = Team {
        client: client.clone(),
        last_edition: 0,
        never_applied: BTreeSet::new(),
    };
    let deploying = async {
        while site.goes_on(DEPLOY_PAUSE_MS_MAX).await {
            team.ship().await?;
        }
        anyhow::Ok(())
    };
    futures::try_join!(calling, deploying)?;

    let edition = team.next_edition();
    within(PATIENCE, "a release is deployed and called", async || {
        let report = client
            .admin()
            .deploy(deploy_request(edition, edition))
            .await?;
        ensure!(report.problems.is_empty(), "{report:?}");
        ensure!(call_for_anybody(&client).await? == Some(edition.into()));
        team.check_refusals(&client.admin().list_releases(NAME).await?)
    })
    .await
}

struct Team {
    client: Client,
    last_edition: i64,
    /// The authors of the requests whose replies have said that nothing was changed.
    never_applied: BTreeSet<String>,
}

impl Team {
    fn next_edition(&mut self) -> i64 {
        self.last_edition += 1;
        self.last_edition
    }

    /// Deploys a new schema, and then perhaps only new code, which it rolls back.
    async fn ship(&mut self) -> Result<()> {
        let base = self.next_edition();
        let Some(first) = self.deploy(base, base).await? else {
            return Ok(());
        };
        if rand::random_bool(0.5) {
            return Ok(());
        }

        let edition = self.next_edition();
        match self.deploy(edition, base).await? {
            Some(second) if second.release_before == first.release_after => {
                self.roll_back(second.release_after, base).await
            }
            _ => Ok(()),
        }
    }

    async fn deploy(&mut self, edition: i64, schema_edition: i64) -> Result<Option<ReleasePlan>> {
        let mut request = deploy_request(edition, schema_edition);
        // That check needs all shards, so only without it is a release committed while one is down.
        if rand::random_bool(0.5) {
            request.push_skip_checks(ReleaseCheck::Migrations);
        }

        let author = request.author.clone();
        let reply = perhaps_abandon(self.client.admin().deploy(request)).await;
        self.check_reply(reply, author, edition).await
    }

    async fn roll_back(&mut self, from_release: u64, restored_edition: i64) -> Result<()> {
        let author = format!("rollback of {from_release}");
        let request = RollbackRequest {
            project: NAME.to_owned(),
            from_release,
            author: author.clone(),
            ..Default::default()
        };
        let reply = perhaps_abandon(self.client.admin().rollback(request)).await;
        self.check_reply(reply, author, restored_edition).await?;
        Ok(())
    }

    /// Checks a reply against the cluster, and returns the plan if it says that it was applied.
    async fn check_reply(
        &mut self,
        reply: Option<Result<ReleaseReport, ClientError>>,
        author: String,
        edition: i64,
    ) -> Result<Option<ReleasePlan>> {
        let plan = match reply {
            None
            | Some(Err(ClientError {
                outcome_unknown: true,
                ..
            })) => {
                metrics::counter!("interrupted_releases").increment(1);
                return Ok(None);
            }
            Some(Ok(report)) if report.outcome() == ReleaseOutcome::Applied => {
                report.plan.context("no plan")?
            }
            Some(_) => {
                self.never_applied.insert(author);
                return Ok(None);
            }
        };

        let ran = call_for_anybody(&self.client).await?;
        let Ok(listing) = self.client.admin().list_releases(NAME).await else {
            return Ok(Some(plan));
        };
        self.check_refusals(&listing)?;
        ensure!(
            times_applied(&listing, &author) == 1,
            "{author} was applied: {listing:?}"
        );

        // A request that was abandoned earlier may have made another release since.
        if let Some(ran) = ran
            && listing.current_release == plan.release_after
        {
            ensure!(
                ran == edition.into(),
                "after {author}, a call has run {ran:?}"
            );
            metrics::counter!("checked_releases").increment(1);
        }
        Ok(Some(plan))
    }

    fn check_refusals(&self, listing: &ListReleasesResponse) -> Result<()> {
        for author in &self.never_applied {
            ensure!(
                times_applied(listing, author) == 0,
                "{author} was not applied: {listing:?}"
            );
        }
        Ok(())
    }
}

/// Returns how many of the listed releases an author has made or rolled back.
pub(crate) fn times_applied(listing: &ListReleasesResponse, author: &str) -> usize {
    let releases = listing.releases.iter();
    releases
        .filter(|release| release.created_by == author || release.rolled_back_by == author)
        .count()
}

/// Returns `None` if the client has died before its reply.
pub(super) async fn perhaps_abandon<T>(request: impl Future<Output = T>) -> Option<T> {
    if rand::random_bool(0.7) {
        return Some(request.await);
    }
    let lifetime = Duration::from_millis(rand::random_range(0..=ABANDON_AFTER_MS_MAX));
    tokio::time::timeout(lifetime, request).await.ok()
}
