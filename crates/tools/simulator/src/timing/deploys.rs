//! Kills the client, and then each node, at moments from the start of a deploy to its end. No call
//! may see a part of a release, and the client's report must be true.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Result, ensure};
use cirrus_client::{Client, ClientError};
use cirrus_proto::v1::{ReleaseOutcome, ReleaseReport};
use cirrus_tests::shards::keys_of_shard;
use futures::future::try_join_all;
use tokio::task::{JoinHandle, spawn_local};

use super::cluster::{Cluster, NODES};
use crate::progress::PATIENCE;
use crate::time;
use crate::workloads::releases::{NAME, call, deploy_request, times_applied};

/// A deploy's time is divided into this many parts. Each victim dies at a random moment of each.
const PARTS: u32 = 5;
/// By then, the nodes have ended the request of a client that has died.
const SETTLING_TIME: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, Debug)]
enum Victim {
    Client,
    Node(usize),
}

pub(super) fn run(cluster: &mut Cluster) -> Result<()> {
    let client = cluster.connect()?.with_timeout(PATIENCE);
    let mut app = cluster.block_on(App::deploy(client))??;

    app.edition += 1;
    let began = time::now();
    let undisturbed = cluster.block_on(app.clone().begin())?;
    cluster.block_on(undisturbed.finish())??;
    let part = (time::now() - began) / PARTS;

    for victim in [Victim::Client].into_iter().chain(NODES.map(Victim::Node)) {
        for index in 0..PARTS {
            app.edition += 1;
            let delay = part * index + part.mul_f64(rand::random());
            cluster.note(&format!(
                "{victim:?} dies {delay:?} into deploy {}",
                app.edition
            ));
            interrupt(cluster, &app, victim, delay)?;
        }
    }
    Ok(())
}

fn interrupt(cluster: &mut Cluster, app: &App, victim: Victim, delay: Duration) -> Result<()> {
    let round = cluster.block_on(app.clone().begin())?;
    cluster.run_for(delay)?;
    match victim {
        Victim::Client => round.deploying.abort(),
        Victim::Node(id) => cluster.kill(id, false),
    }

    let report = cluster.block_on(round.finish())??;
    cluster.block_on(app.clone().check(report))??;
    match victim {
        Victim::Client => Ok(()),
        Victim::Node(id) => cluster.start_again(&[id]),
    }
}

#[derive(Clone)]
struct App {
    client: Client,
    /// In different shards.
    users: Vec<String>,
    edition: i64,
}

/// A deploy that is under way, and the calls beside it.
struct Round {
    deploying: JoinHandle<Result<ReleaseReport, ClientError>>,
    callers: Vec<JoinHandle<Result<()>>>,
    is_over: Rc<Cell<bool>>,
}

impl App {
    async fn deploy(client: Client) -> Result<App> {
        let status = client.admin().status().await?;
        let user = |shard_id| keys_of_shard(&status, shard_id, "user", 1).concat();
        let app = App {
            users: (1..=3).map(user).collect(),
            client,
            edition: 1,
        };

        let report = app.client.admin().deploy(deploy_request(1, 1)).await?;
        app.clone().check(Some(report)).await?;
        Ok(app)
    }

    async fn begin(self) -> Round {
        let is_over = Rc::new(Cell::new(false));
        let call_for =
            |user: &String| spawn_local(self.clone().call_until(user.clone(), is_over.clone()));
        let callers = self.users.iter().map(call_for).collect();

        let request = deploy_request(self.edition, self.edition);
        Round {
            deploying: spawn_local(async move { self.client.admin().deploy(request).await }),
            callers,
            is_over,
        }
    }

    /// All callers also use the first user's database, which another leader may have upgraded.
    async fn call_until(self, user: String, is_over: Rc<Cell<bool>>) -> Result<()> {
        while !is_over.get() {
            call(&self.client, &user, &self.users[0]).await?;
        }
        Ok(())
    }

    /// Checks that the edition was applied exactly once. Without a report, first does what the user
    /// of a killed command would: runs it again.
    async fn check(self, report: Option<ReleaseReport>) -> Result<()> {
        let admin = self.client.admin();
        let edition = self.edition;
        if let Some(report) = report {
            ensure!(report.outcome() == ReleaseOutcome::Applied, "{report:?}");
        } else {
            admin.deploy(deploy_request(edition, edition)).await?;
        }

        for user in &self.users {
            let ran = call(&self.client, user, user).await?;
            ensure!(
                ran == Some(edition.into()),
                "after deploy {edition}, {user} gets {ran:?}"
            );
        }
        let listing = admin.list_releases(NAME).await?;
        ensure!(
            times_applied(&listing, &edition.to_string()) == 1,
            "{listing:?}"
        );
        Ok(())
    }
}

impl Round {
    /// Returns the deploy's report; `None` if its client has died.
    async fn finish(self) -> Result<Option<ReleaseReport>> {
        let report = match self.deploying.await {
            Err(error) if error.is_cancelled() => {
                tokio::time::sleep(SETTLING_TIME).await;
                None
            }
            reply => Some(reply??),
        };

        self.is_over.set(true);
        for outcome in try_join_all(self.callers).await? {
            outcome?;
        }
        Ok(report)
    }
}
