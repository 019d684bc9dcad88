//! `cirrus cluster verify`: compares the replicas of each shard.

use std::process::ExitCode;

use cirrus_client::v1::{VerifiedReplica, VerifyOutcome, VerifyRequest, VerifyResponse};
use cirrus_proto::json::array;
use cirrus_proto::json_object;
use serde_json::{Value, json};

use crate::arguments::{Global, VerifyArgs};
use crate::failure::{CommandError, Outcome};
use crate::output;

/// Number of digits to show for each hash in a table.
const HASH_DIGITS: usize = 16;
const BYTES_PER_MIB: u64 = 1024 * 1024;

pub(crate) async fn run(global: &Global, arguments: VerifyArgs) -> Outcome {
    // With 0, the node chooses the rate.
    let request = VerifyRequest {
        shard_ids: arguments.shard,
        bytes_per_second: arguments.rate_mib.unwrap_or(0) * BYTES_PER_MIB,
    };

    let client = global.client().await?;
    let mut shards = Vec::new();
    client
        .admin()
        .verify(request, |shard| shards.push(shard))
        .await?;

    output::text_or_json(global.output, &text(&shards), &object(&shards))?;
    verdict(&shards)
}

/// Returns the outcome of the command. The exit status is 1 if replicas differ, and otherwise 2 if
/// some could not be compared.
fn verdict(shards: &[VerifyResponse]) -> Outcome {
    let different = list_shards(shards, VerifyOutcome::Different);
    if !different.is_empty() {
        let text = format!(
            "the replicas of these shards differ: {different}; a replica may return wrong data, \
             so rebuild its node as docs/operations/troubleshooting.md explains"
        );
        return Err(CommandError::local(text)
            .with("shards", different)
            .into_answer());
    }

    let incomplete = list_shards(shards, VerifyOutcome::Incomplete);
    if !incomplete.is_empty() {
        let text = format!(
            "not all replicas of these shards could be compared: {incomplete}; check `cirrus \
             status`, and run the command again when all replicas are up"
        );
        return Err(CommandError::local(text).with("shards", incomplete));
    }
    Ok(ExitCode::SUCCESS)
}

/// Lists the ids of the shards with an outcome, as in "2, 3".
fn list_shards(shards: &[VerifyResponse], outcome: VerifyOutcome) -> String {
    let ids: Vec<String> = shards
        .iter()
        .filter(|shard| shard.outcome() == outcome)
        .map(|shard| shard.shard_id.to_string())
        .collect();
    ids.join(", ")
}

fn outcome_name(outcome: VerifyOutcome) -> &'static str {
    match outcome {
        VerifyOutcome::Identical => "identical",
        VerifyOutcome::Different => "different",
        VerifyOutcome::Incomplete => "incomplete",
        VerifyOutcome::Unspecified | VerifyOutcome::UnderWay => "unknown",
    }
}

fn text(shards: &[VerifyResponse]) -> String {
    let mut table = output::table(["SHARD", "OUTCOME", "INDEX", "NODE", "KEYS", "BYTES", "HASH"]);
    for shard in shards {
        for replica in &shard.replicas {
            table.add_row(row(shard, replica));
        }
    }
    output::table_text(&table)
}

/// Returns a replica's cells. If it was not compared, it has no numbers, and the reason takes the
/// place of its hash.
fn row(shard: &VerifyResponse, replica: &VerifiedReplica) -> [String; 7] {
    let was_compared = replica.problem.is_empty();
    let number_cell = |number: u64| {
        if was_compared {
            number.to_string()
        } else {
            "-".to_owned()
        }
    };
    let hash_or_problem = if was_compared {
        let hash = cirrus_proto::hex(&replica.hash);
        hash.chars().take(HASH_DIGITS).collect()
    } else {
        replica.problem.clone()
    };

    [
        shard.shard_id.to_string(),
        outcome_name(shard.outcome()).to_owned(),
        number_cell(shard.log_index),
        replica.node_id.to_string(),
        number_cell(replica.keys),
        number_cell(replica.bytes),
        hash_or_problem,
    ]
}

fn object(shards: &[VerifyResponse]) -> Value {
    let identical = shards
        .iter()
        .all(|shard| shard.outcome() == VerifyOutcome::Identical);
    json!({
        "identical": identical,
        "shards": array(shards, shard_object),
    })
}

fn shard_object(shard: &VerifyResponse) -> Value {
    json_object!(shard {
        shard_id,
        outcome: outcome_name(shard.outcome()),
        log_index,
        replicas: array(&shard.replicas, replica_object)
    })
}

fn replica_object(replica: &VerifiedReplica) -> Value {
    if !replica.problem.is_empty() {
        return json_object!(replica { node_id, problem });
    }
    json_object!(replica {
        node_id,
        hash: cirrus_proto::hex(&replica.hash),
        keys,
        bytes
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::arguments::Format;

    fn shard(shard_id: u32, outcome: VerifyOutcome) -> VerifyResponse {
        let replica = VerifiedReplica {
            node_id: 1,
            hash: vec![0xab; 32].into(),
            keys: 2,
            bytes: 9,
            problem: String::new(),
        };
        let lost = VerifiedReplica {
            node_id: 2,
            problem: "NO_LEADER: down".to_owned(),
            ..Default::default()
        };
        VerifyResponse {
            shard_id,
            outcome: outcome.into(),
            log_index: 7,
            replicas: vec![replica, lost],
        }
    }

    #[test]
    fn a_difference_is_an_answer_and_what_is_not_known_is_trouble() {
        let identical = shard(0, VerifyOutcome::Identical);
        assert!(verdict(std::slice::from_ref(&identical)).is_ok());
        let incomplete = [identical.clone(), shard(1, VerifyOutcome::Incomplete)];
        assert_eq!(
            verdict(&incomplete).unwrap_err().report(Format::Json),
            ExitCode::from(2)
        );
        let different = [
            incomplete[1].clone(),
            shard(2, VerifyOutcome::Different),
            shard(3, VerifyOutcome::Different),
        ];
        let error = verdict(&different).unwrap_err();
        assert!(format!("{error:?}").contains("differ: 2, 3"), "{error:?}");
        assert_eq!(error.report(Format::Table), ExitCode::from(1));
        assert_eq!(object(&different)["identical"], false);
        assert_eq!(object(&[identical])["identical"], true);
    }

    #[test]
    fn a_row_shows_a_hash_or_why_there_is_none() {
        let shard = shard(3, VerifyOutcome::Incomplete);
        let rows: Vec<_> = shard
            .replicas
            .iter()
            .map(|replica| row(&shard, replica))
            .collect();
        assert_eq!(
            rows[0],
            ["3", "incomplete", "7", "1", "2", "9", "abababababababab"]
        );
        assert_eq!(
            rows[1],
            ["3", "incomplete", "-", "2", "-", "-", "NO_LEADER: down"]
        );
    }
}
