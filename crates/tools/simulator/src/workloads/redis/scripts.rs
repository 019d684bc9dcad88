//! Runs scripts that append their number and the time to a list. Half of them are loaded through
//! one node, and called by their hash through another. A third of them are large units.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, bail, ensure};
use cirrus_platform::Connector;
use cirrus_redis_commands::Reply;
use cirrus_tests::redis::show;
use cirrus_tests::wait::within;
use tokio::time::timeout;

use super::{ATTEMPT_TIMEOUT, Outcome, Site, call, connect_to, shuffled_nodes};
use crate::progress::PATIENCE;

/// Counts as more work than the executor allows, although it takes little time, and stores nothing.
const MUCH_WORK: &str = "redis.call('SETRANGE', 'ballast', 250000, 'x') \
                         for _ = 1, 150 do redis.call('STRLEN', 'ballast') end \
                         redis.call('DEL', 'ballast')";

/// Each script has a text of its own, so that no node knows it yet.
fn source(number: usize) -> String {
    let work = if number.is_multiple_of(3) {
        MUCH_WORK
    } else {
        ""
    };
    format!(
        "{work} local now = redis.call('TIME') \
         return redis.call('RPUSH', KEYS[1], string.format('{number} %s%06d', now[1], now[2]))"
    )
}

/// What a script has appended.
#[derive(Debug)]
struct Stamp {
    number: usize,
    time_us: u64,
}

impl Stamp {
    fn parse(element: &Reply) -> Result<Stamp> {
        let text = show(element);
        let (number, time_us) = text.split_once(' ').context("a stamp lacks its time")?;
        Ok(Stamp {
            number: number.parse()?,
            time_us: time_us.parse()?,
        })
    }
}

pub(super) async fn run(connector: &Connector, site: &Site) -> Result<()> {
    // By the scripts' numbers.
    let mut outcomes = Vec::new();
    while site.goes_on(2_000).await {
        if let Err(error) = run_pair(connector, site, &mut outcomes).await {
            tracing::info!("a script fails: {error:#}");
        }
    }

    // Scripts are only in memory, so a fault excuses NOSCRIPT. Repeating does not hide a node that
    // keeps its scripts to itself, since each attempt loads a new one.
    within(PATIENCE, "another node runs a loaded script", async || {
        run_pair(connector, site, &mut outcomes).await
    })
    .await?;

    let stamps: Vec<Stamp> = within(PATIENCE, "the scripts' list is read", async || match call(
        connector,
        site,
        "LRANGE stamps 0 -1",
    )
    .await?
    {
        Reply::Array(elements) => elements.iter().map(Stamp::parse).collect(),
        other => bail!("{other:?}"),
    })
    .await?;
    metrics::counter!("redis_scripts").increment(stamps.len() as u64);
    check(&outcomes, &stamps)
}

/// Sends an EVALSHA and an EVAL at once, so that they can share a log entry, and notes their
/// outcomes. Fails unless both succeed.
async fn run_pair(connector: &Connector, site: &Site, outcomes: &mut Vec<Outcome>) -> Result<()> {
    let nodes = shuffled_nodes(site);
    let loading_node = nodes[0];
    let calling_node = nodes[nodes.len() - 1];
    let number = outcomes.len();

    let attempt = async {
        let mut loader = connect_to(connector, site, loading_node).await?;
        let load = format!("SCRIPT LOAD \"{}\"", source(number));
        let sha1 = loader.call(&load).await?;
        ensure!(matches!(sha1, Reply::Bulk(_)), "{sha1:?}");
        drop(loader);

        let mut caller = connect_to(connector, site, calling_node).await?;
        let by_hash = format!("EVALSHA {} 1 stamps", show(&sha1));
        let by_text = format!("EVAL \"{}\" 1 stamps", source(number + 1));
        outcomes.extend([Outcome::Unknown, Outcome::Unknown]);
        caller.send(&format!("{by_hash}\n{by_text}")).await?;

        let pair = &mut outcomes[number..];
        for outcome in pair.iter_mut() {
            *outcome = Outcome::of(caller.read().await?);
        }
        ensure!(pair.iter().all(Outcome::is_acknowledged), "{pair:?}");
        Ok(())
    };
    timeout(ATTEMPT_TIMEOUT, attempt).await?
}

fn check(outcomes: &[Outcome], stamps: &[Stamp]) -> Result<()> {
    for pair in stamps.windows(2) {
        ensure!(
            pair[0].time_us < pair[1].time_us,
            "TIME has not risen: {pair:?}"
        );
    }

    let mut have_run = BTreeSet::new();
    for Stamp { number, .. } in stamps {
        let is_new = have_run.insert(*number);
        ensure!(is_new, "script {number} has run twice");
    }

    for (number, outcome) in outcomes.iter().enumerate() {
        let has_run = have_run.contains(&number);
        match outcome {
            Outcome::Acknowledged => ensure!(has_run, "the write of script {number} is lost"),
            Outcome::Refused(error) => ensure!(!has_run, "script {number} has run despite {error}"),
            Outcome::Unknown => {}
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_check_finds_lost_repeated_and_refused_scripts_and_a_time_that_stands_still() {
        let stamp = |number, time_us| Stamp { number, time_us };
        let outcomes = [
            Outcome::Acknowledged,
            Outcome::Unknown,
            Outcome::Refused("ERR".to_owned()),
        ];
        check(&outcomes, &[stamp(0, 5)]).unwrap();
        check(&outcomes, &[stamp(0, 5), stamp(1, 6)]).unwrap();

        let finding = |stamps: &[Stamp]| check(&outcomes, stamps).unwrap_err().to_string();
        assert!(finding(&[stamp(0, 5), stamp(1, 5)]).contains("not risen"));
        assert!(finding(&[stamp(0, 5), stamp(0, 6)]).contains("twice"));
        assert!(finding(&[stamp(0, 5), stamp(2, 6)]).contains("despite"));
        assert!(finding(&[stamp(1, 5)]).contains("lost"));
    }
}
