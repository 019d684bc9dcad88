//! Converts between openraft's types and our own protobuf messages. Only the latter are sent to
//! other nodes or stored on disk.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use cirrus_proto::internal::v1 as pb;
use prost::Message as _;

use crate::errors::Malformed;
use crate::node::Node;
use crate::raft::types::{
    AppendRequest, AppendResult, Entry, LogId, Payload, ProposalBytes, StoredMembership, Vote,
};

/// Maximum term and index to accept from other nodes. Larger ones are refused, so that adding to
/// them cannot overflow.
const NUMBER_MAX: u64 = u64::MAX >> 2;

pub(crate) fn log_id_to_pb(log_id: &LogId) -> pb::LogId {
    pb::LogId {
        term: log_id.leader_id.term,
        index: log_id.index,
    }
}

pub(crate) fn log_id_from_pb(log_id: &pb::LogId) -> LogId {
    LogId::new_term_index(log_id.term, log_id.index)
}

pub(crate) fn vote_to_pb(vote: &Vote) -> pb::Vote {
    pb::Vote {
        term: vote.leader_id().term,
        replica_id: vote.leader_id().voted_for,
        committed: vote.is_committed(),
    }
}

pub(crate) fn vote_from_pb(vote: &pb::Vote) -> Vote {
    if vote.committed {
        Vote::new_committed(vote.term, vote.replica_id)
    } else {
        Vote::new(vote.term, vote.replica_id)
    }
}

/// Checks and converts a vote from another node's message.
pub(crate) fn required_vote(
    vote: &Option<pb::Vote>,
    message: &'static str,
) -> Result<Vote, Malformed> {
    let vote = vote
        .as_ref()
        .ok_or_else(|| Malformed::new(message, "vote is missing"))?;
    if vote.term > NUMBER_MAX {
        return Err(Malformed::new(
            message,
            format!("term {} is above {NUMBER_MAX}", vote.term),
        ));
    }
    Ok(vote_from_pb(vote))
}

/// Checks and converts a log id from a message that a leader or candidate sent in `term`.
pub(crate) fn checked_log_id(
    log_id: &Option<pb::LogId>,
    term: u64,
    message: &'static str,
) -> Result<Option<LogId>, Malformed> {
    if let Some(log_id) = log_id
        && (log_id.index > NUMBER_MAX || log_id.term > term)
    {
        let text = format!(
            "entry (term {}, index {}) cannot be, in term {term}",
            log_id.term, log_id.index
        );
        return Err(Malformed::new(message, text));
    }
    Ok(log_id.as_ref().map(log_id_from_pb))
}

type Membership = openraft::Membership<u64, Node>;

pub(crate) fn membership_to_pb(membership: &Membership) -> pb::Membership {
    let configurations = membership
        .get_joint_config()
        .iter()
        .map(|voters| pb::VoterSet {
            replica_ids: voters.iter().copied().collect(),
        })
        .collect();
    let nodes = membership
        .nodes()
        .map(|(id, node)| (*id, node.clone().into()))
        .collect();
    pb::Membership {
        configurations,
        nodes,
    }
}

pub(crate) fn membership_from_pb(membership: pb::Membership) -> Result<Membership, Malformed> {
    let configurations: Vec<BTreeSet<u64>> = membership
        .configurations
        .into_iter()
        .map(|set| set.replica_ids.into_iter().collect())
        .collect();
    let nodes: BTreeMap<u64, Node> = membership
        .nodes
        .into_iter()
        .map(|(id, node)| (id, Node::member(node)))
        .collect();

    // A replica that has not joined a group yet has no members.
    if configurations.is_empty() && nodes.is_empty() {
        return Ok(Membership::default());
    }
    Membership::new(configurations, nodes).map_err(|error| Malformed::new("Membership", error))
}

pub(crate) fn stored_membership_to_pb(stored: &StoredMembership) -> pb::StoredMembership {
    pb::StoredMembership {
        log_id: stored.log_id().as_ref().map(log_id_to_pb),
        membership: Some(membership_to_pb(stored.membership())),
    }
}

pub(crate) fn stored_membership_from_pb(
    stored: pb::StoredMembership,
) -> Result<StoredMembership, Malformed> {
    let membership = membership_from_pb(stored.membership.unwrap_or_default())?;
    let log_id = stored.log_id.as_ref().map(log_id_from_pb);
    Ok(StoredMembership::new(log_id, membership))
}

pub(crate) fn entry_to_pb(entry: Entry) -> pb::Entry {
    let payload = match entry.payload {
        Payload::Blank => pb::entry::Payload::Blank(pb::Blank {}),
        Payload::Normal(ProposalBytes::Loaded(bytes)) => pb::entry::Payload::Proposal(bytes),
        Payload::Normal(ProposalBytes::Deferred) => {
            unreachable!("a deferred proposal is only applied")
        }
        Payload::Membership(membership) => {
            pb::entry::Payload::Membership(membership_to_pb(&membership))
        }
    };
    pb::Entry {
        log_id: Some(log_id_to_pb(&entry.log_id)),
        payload: Some(payload),
    }
}

pub(crate) fn entry_from_pb(entry: pb::Entry) -> Result<Entry, Malformed> {
    let Some(log_id) = &entry.log_id else {
        return Err(Malformed::new("Entry", "log_id is missing"));
    };
    let Some(stored_payload) = entry.payload else {
        return Err(Malformed::new("Entry", "payload is missing"));
    };

    let payload = match stored_payload {
        pb::entry::Payload::Blank(_) => Payload::Blank,
        pb::entry::Payload::Proposal(proposal) => Payload::Normal(ProposalBytes::Loaded(proposal)),
        pb::entry::Payload::Membership(membership) => {
            Payload::Membership(membership_from_pb(membership)?)
        }
    };
    Ok(Entry {
        log_id: log_id_from_pb(log_id),
        payload,
    })
}

pub(crate) fn entry_from_bytes(bytes: Bytes) -> Result<Entry, Malformed> {
    let entry = pb::Entry::decode(bytes).map_err(|error| Malformed::new("Entry", error))?;
    entry_from_pb(entry)
}

pub(crate) fn append_to_pb(request: AppendRequest) -> pb::AppendRequest {
    pb::AppendRequest {
        vote: Some(vote_to_pb(&request.vote)),
        previous: request.prev_log_id.as_ref().map(log_id_to_pb),
        leader_commit: request.leader_commit.as_ref().map(log_id_to_pb),
        entries: request.entries.into_iter().map(entry_to_pb).collect(),
        silent: false,
    }
}

pub(crate) fn append_from_pb(request: pb::AppendRequest) -> Result<AppendRequest, Malformed> {
    let vote = required_vote(&request.vote, "AppendRequest")?;
    let term = vote.leader_id().term;

    // Terms and indexes never decrease along a log, so the last entry stands for all of them.
    let last_log_id = request.entries.last().and_then(|entry| entry.log_id);
    checked_log_id(&last_log_id, term, "AppendRequest")?;

    Ok(AppendRequest {
        vote,
        prev_log_id: checked_log_id(&request.previous, term, "AppendRequest")?,
        leader_commit: checked_log_id(&request.leader_commit, term, "AppendRequest")?,
        entries: request
            .entries
            .into_iter()
            .map(entry_from_pb)
            .collect::<Result<_, _>>()?,
    })
}

pub(crate) fn append_result_to_pb(result: AppendResult) -> pb::AppendResponse {
    use openraft::raft::AppendError;
    use pb::append_response::Outcome;
    let outcome = match result {
        Ok(matched) => Outcome::Matched(pb::MatchedUpTo {
            log_id: matched.as_ref().map(log_id_to_pb),
        }),
        // Our message has no field for the hint, which would only shorten the leader's search.
        Err(AppendError::Conflict { log_id, hint: _ }) => Outcome::Conflict(log_id_to_pb(&log_id)),
        Err(AppendError::HigherVote(vote)) => Outcome::HigherVote(vote_to_pb(&vote)),
    };
    pb::AppendResponse {
        outcome: Some(outcome),
    }
}

/// Converts the result of an append request. Returns `Err` with a description if the follower
/// reported a problem, or if the response is malformed. The inner `Err` is a refusal by Raft's
/// rules.
pub(crate) fn append_result_from_pb(response: pb::AppendResponse) -> Result<AppendResult, String> {
    use openraft::raft::AppendError;
    use pb::append_response::Outcome;
    match response.outcome {
        Some(Outcome::Matched(matched)) => Ok(Ok(matched.log_id.as_ref().map(log_id_from_pb))),
        Some(Outcome::Conflict(at)) => Ok(Err(AppendError::Conflict {
            log_id: log_id_from_pb(&at),
            hint: None,
        })),
        Some(Outcome::HigherVote(vote)) => {
            let vote =
                required_vote(&Some(vote), "AppendResponse").map_err(|error| error.to_string())?;
            Ok(Err(AppendError::HigherVote(vote)))
        }
        Some(Outcome::Failed(problem)) => Err(problem),
        None => Err("append response without an outcome".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::node::Incarnation;

    fn entries() -> Vec<Entry> {
        let node = |id: u64| Node {
            node_id: id,
            incarnation: Incarnation::new([7; 16]),
            starts: 2,
            address: format!("a{id}"),
            http_address: format!("h{id}"),
        };
        let nodes: BTreeMap<u64, Node> = (1..=3).map(|id| (id + 10, node(id))).collect();
        let joint = vec![BTreeSet::from([11, 12]), BTreeSet::from([12, 13])];
        vec![
            Entry {
                log_id: LogId::new_term_index(1, 0),
                payload: Payload::Blank,
            },
            Entry {
                log_id: LogId::new_term_index(2, 7),
                payload: Payload::Normal(ProposalBytes::Loaded(Bytes::from_static(b"xyz"))),
            },
            Entry {
                log_id: LogId::new_term_index(u64::MAX, u64::MAX),
                payload: Payload::Membership(Membership::new(joint, nodes).unwrap()),
            },
        ]
    }

    #[test]
    fn entries_survive_encoding() {
        for entry in entries() {
            let bytes = Bytes::from(entry_to_pb(entry.clone()).encode_to_vec());
            assert_eq!(entry_from_bytes(bytes).unwrap(), entry);
        }
    }

    #[test]
    fn votes_survive_encoding() {
        for vote in [Vote::new(3, 2), Vote::new_committed(3, 2)] {
            assert_eq!(vote_from_pb(&vote_to_pb(&vote)), vote);
        }
    }

    #[test]
    fn malformed_entries_are_refused_by_name() {
        let error = entry_from_pb(pb::Entry {
            log_id: None,
            payload: None,
        })
        .unwrap_err();
        assert_eq!(error.to_string(), "malformed Entry: log_id is missing");
        assert!(entry_from_bytes(Bytes::from_static(b"\xff\xff\xff")).is_err());
    }
}
