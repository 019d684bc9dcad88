//! Timers and messages that count themselves (`tests/lua/post.lua`), and the check that each has
//! taken effect once, and in order.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use cirrus_client::Client;
use cirrus_proto::v1::{ChangeMatchingTimersRequest, ListTimersRequest, ScanRequest, TimerAction};
use futures::TryStreamExt as _;

use crate::node_client::call_request;

/// The name under which [`LIBRARY`] must be uploaded.
pub const LIBRARY_NAME: &str = "post";
/// The library's source.
pub const LIBRARY: &str = include_str!("../../lua/post.lua");
/// What its role needs in a cluster that checks rights.
pub const RULE: &str = "allow call procedure=post.receive";

/// Returns the name of a user, by whose beginning [`check`] finds it.
pub fn user(number: usize) -> String {
    format!("post{number}")
}

/// Sets a user's timers with the names `first` to `last`.
pub async fn arm(client: &Client, user: &str, (first, last): (u64, u64), at_ms: u64) -> Result<()> {
    let [first, last, at_ms] = [first, last, at_ms].map(|number| number.to_string());
    Ok(client
        .raw()
        .send(call_request("post.arm", user, &[&first, &last, &at_ms]))
        .await
        .map(drop)?)
}

/// Sends messages, each of which is then passed back and forth `hops` times.
pub async fn mail(client: &Client, (from, to): (&str, &str), count: u64, hops: u64) -> Result<()> {
    let request = call_request(
        "post.mail",
        from,
        &[to, &count.to_string(), &hops.to_string()],
    );
    Ok(client.raw().send(request).await.map(drop)?)
}

/// What keeps messages that are going to be dropped from being delivered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// The first of them always fails.
    FirstMessage,
    /// The caller has paused them.
    Pause,
}

/// Sends messages that are going to be dropped. The user's name must not be one from [`user`].
pub async fn doom(client: &Client, user: &str, count: u64, obstacle: Obstacle) -> Result<()> {
    let blocked = match obstacle {
        Obstacle::FirstMessage => "1",
        Obstacle::Pause => "0",
    };
    let request = call_request("post.doom", user, &[&count.to_string(), blocked]);
    Ok(client.raw().send(request).await.map(drop)?)
}

/// Returns the job that drops the messages from [`doom`]: those of one user, or all if `user` is
/// empty.
pub fn drop_doomed(user: &str) -> ChangeMatchingTimersRequest {
    ChangeMatchingTimersRequest {
        job_id: user.to_owned(),
        action: TimerAction::Drop.into(),
        user: user.to_owned().into(),
        procedure: "post.doomed".to_owned(),
        ..ChangeMatchingTimersRequest::default()
    }
}

/// Whether any of a user's messages from [`doom`] was delivered.
pub async fn has_delivered_doomed(client: &Client, user: &str) -> Result<bool> {
    Ok(client.get(format!("{{{user}}}.delivered")).await?.is_some())
}

/// Checks that nothing waits, and that everything has taken effect once. Returns the numbers of
/// timers and of messages.
pub async fn check(client: &Client) -> Result<(u64, u64)> {
    let waiting = client
        .admin()
        .list_timers(ListTimersRequest {
            page_size: 1,
            ..Default::default()
        })
        .await?
        .timers;
    ensure!(waiting.is_empty(), "still waiting: {waiting:?}");
    let pairs = client.raw().scan(ScanRequest {
        prefix: "{post".into(),
        ..Default::default()
    });
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let found: BTreeMap<String, String> = pairs
        .map_ok(|pair| (text(&pair.key), text(&pair.value)))
        .try_collect()
        .await?;
    let mut timers = 0;
    let mut messages = 0;
    for (key, value) in &found {
        let (user, name) = key[1..].split_once("}.").unwrap_or_default();
        let counterpart = match name.split_once('.').unwrap_or((name, "")) {
            ("set", _) => format!("{{{user}}}.ended"),
            ("ended", _) => format!("{{{user}}}.set"),
            ("sent", to) => format!("{{{to}}}.got.{user}"),
            ("got", from) => format!("{{{from}}}.sent.{user}"),
            _ => anyhow::bail!("{key} is {value}"),
        };
        let other = found.get(&counterpart);
        ensure!(
            other == Some(value),
            "{key} is {value}, and {counterpart} is {other:?}"
        );
        timers += if name == "set" { value.parse()? } else { 0 };
        messages += if name.starts_with("sent.") {
            value.parse()?
        } else {
            0
        };
    }
    Ok((timers, messages))
}
