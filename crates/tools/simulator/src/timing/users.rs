//! Users come and go during failovers and splits. Lists and the counts of deletions must match a
//! model, and in the end nothing may be left.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Result, ensure};
use cirrus_client::{Batch, Client, ClientConfig, DeletedUser};
use cirrus_proto::v1;
use futures::TryStreamExt as _;

use super::SHARD;
use super::cluster::Cluster;
use super::planned_changes::split_into;
use crate::progress::PATIENCE;

const USERS: [&str; 6] = ["ad", "ada", "adam", "bob", "eve", "zoe"];
/// More than one step of a deletion.
const BULK_KEYS: u64 = 600;
const CALM_TIME: Duration = Duration::from_secs(1);

const LIBRARY: &str = "
function dismiss(key, user)
    kv.delete_user(user)
end
function remind(user)
    timer.set('reminder', now() + 86400000, 'users.remind')
end";

pub(super) fn run(cluster: &mut Cluster) -> Result<()> {
    // Each request outlasts the faults, so that its outcome is known.
    let config = ClientConfig {
        timeout: PATIENCE,
        ..cluster.client_config()
    };
    let client = cluster.block_on(Client::connect(config))??;
    cluster.block_on(check_waits_for_sql_transaction(client.clone()))??;

    let is_running = Rc::new(Cell::new(true));
    let model = Model {
        client: client.clone(),
        users: BTreeMap::new(),
    };
    let checks = model.check_while(is_running.clone());
    let checking = cluster.block_on(futures::future::lazy(|_| tokio::task::spawn_local(checks)))?;
    for shard_count in [2, 4] {
        cluster.run_for(CALM_TIME)?;
        let leader = cluster.leader_of(SHARD)?;
        cluster.kill(leader, true);
        cluster.run_for(3 * CALM_TIME)?;
        cluster.start_again(&[leader])?;
        cluster.block_on(split_into(client.clone(), shard_count))??;
    }
    cluster.run_for(CALM_TIME)?;

    is_running.set(false);
    let rounds = cluster.block_on(checking)???;
    cluster.note(&format!("{rounds} rounds have matched the model"));
    ensure!(rounds >= 30, "only {rounds} rounds have run");
    Ok(())
}

/// Also checks that a late copy of the deletion spares the next user with that name.
async fn check_waits_for_sql_transaction(client: Client) -> Result<()> {
    let notes = client.database("ada", "notes");
    notes.execute("CREATE TABLE notes (text)", ()).await?;
    let mut transaction = notes.begin().await?;
    transaction
        .execute("INSERT INTO notes VALUES (1)", ())
        .await?;

    let request = v1::DeleteUserRequest {
        user: "ada".into(),
        request_id: Some(v1::RequestId {
            client_id: "operator".into(),
            sequence: 1,
            ..Default::default()
        }),
    };
    let commit = async {
        tokio::time::sleep(CALM_TIME).await;
        transaction.commit().await
    };
    let (first, ()) = futures::try_join!(client.raw().send(request.clone()), commit)?;

    notes.execute("CREATE TABLE notes (text)", ()).await?;
    ensure!(client.raw().send(request).await? == first);
    ensure!(client.delete_user("ada").await?.databases == 1);
    Ok(())
}

struct Model {
    client: Client,
    /// What the deletion of each user must report.
    users: BTreeMap<&'static str, DeletedUser>,
}

fn any_user() -> &'static str {
    USERS[rand::random_range(0..USERS.len())]
}

impl Model {
    /// Returns the number of rounds.
    async fn check_while(mut self, is_running: Rc<Cell<bool>>) -> Result<usize> {
        self.client.admin().upload_library("users", LIBRARY).await?;
        let mut rounds = 0;
        while is_running.get() {
            self.change(any_user()).await?;
            let listed = self.listed().await?;
            ensure!(
                listed.iter().eq(self.users.keys()),
                "{listed:?} are listed for {:?}",
                self.users
            );
            rounds += 1;
        }

        for user in USERS {
            self.delete(user).await?;
        }
        let keys = self.client.raw().count(v1::ScanRequest::default()).await?;
        ensure!(keys == 0, "{keys} keys are left");
        Ok(rounds)
    }

    async fn listed(&self) -> Result<Vec<bytes::Bytes>> {
        Ok(self.client.list_users().try_collect().await?)
    }

    async fn change(&mut self, user: &'static str) -> Result<()> {
        match rand::random_range(0..16) {
            0 => self.put_keys(user, BULK_KEYS).await?,
            1..3 => self.delete(user).await?,
            3 => self.request_deletion(user).await?,
            4..6 => {
                self.client.call("users.remind", user, ()).await?;
                self.users.entry(user).or_default().timers = 1;
            }
            6..8 => {
                // This fails if an earlier user's table has survived.
                let counts = self.users.entry(user).or_default();
                let notes = self
                    .client
                    .database(user, "notes")
                    .in_dbfile(counts.databases as u32);
                notes.execute("CREATE TABLE notes (text)", ()).await?;
                counts.databases += 1;
            }
            _ => self.put_keys(user, 1).await?,
        }
        Ok(())
    }

    /// The batch begins with any user's key, so that it often runs in another shard.
    async fn put_keys(&mut self, user: &'static str, count: u64) -> Result<()> {
        let mut batch = Batch::new().put(self.new_key(any_user()), "");
        for _ in 0..count {
            batch = batch.put(self.new_key(user), "");
        }
        self.client.batch(batch).await?;
        Ok(())
    }

    fn new_key(&mut self, user: &'static str) -> String {
        let counts = self.users.entry(user).or_default();
        counts.keys += 1;
        if rand::random() {
            format!("{{{user}}}/{}", counts.keys)
        } else {
            format!("orders/{}/{{{user}}}", counts.keys)
        }
    }

    /// The call often runs in another shard than the user's.
    async fn request_deletion(&mut self, user: &str) -> Result<()> {
        self.client
            .call("users.dismiss", any_user(), (user,))
            .await?;
        self.users.remove(user);

        let deadline = tokio::time::Instant::now() + PATIENCE;
        while self.listed().await?.iter().any(|listed| listed == user) {
            ensure!(
                tokio::time::Instant::now() < deadline,
                "{user} is never deleted"
            );
            tokio::time::sleep(CALM_TIME / 20).await;
        }
        Ok(())
    }

    async fn delete(&mut self, user: &str) -> Result<()> {
        let expected = self.users.remove(user).unwrap_or_default();
        let deleted = self.client.delete_user(user).await?;
        ensure!(
            deleted == expected,
            "{user} had {expected:?}, not {deleted:?}"
        );
        Ok(())
    }
}
