//! A kill ends one attempt on one node. That need not be the end of its request.

use std::time::Duration;

use bytes::Bytes;
use cirrus_proto::{Failure, Reason};

/// An attempt that is now certain to fail.
#[derive(Debug)]
pub struct KilledAttempt {
    /// Where it ran or waited.
    pub shard: AttemptShard,
    /// For how long it had run or waited.
    pub age: Duration,
    /// Whether followers serve such requests, too.
    pub may_run_on_follower: bool,
    /// Set if the request may go on, whoever leads the shard.
    pub uncertainty: Option<Uncertainty>,
}

/// Identifies the shard of an attempt.
#[derive(Debug)]
pub enum AttemptShard {
    /// The shard with this id.
    Id(u32),
    /// The shard that holds this user. A SQL statement only knows its database.
    OfUser(Bytes),
}

/// Why a request may go on after the kill of an attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Uncertainty {
    /// A request is sent again if its shard gets another leader.
    Leadership,
    /// Its sender may have made an earlier or a later attempt.
    OtherAttempt,
    /// It asked for a lock, and only the transaction's coordinator knows the request.
    PartOfTransaction,
    /// It had several Redis commands, and nobody knows which of them the operator means.
    JoinedRequests,
}

impl Uncertainty {
    /// Returns the operator's answer.
    pub fn into_failure(self) -> Failure {
        let cause = match self {
            Uncertainty::Leadership => "the shard's leader may have changed",
            Uncertainty::OtherAttempt => "the request may have been sent more than once",
            Uncertainty::PartOfTransaction => {
                "the killed work was only one part of a cross-shard transaction"
            }
            Uncertainty::JoinedRequests => {
                "the killed work combined several Redis commands, which now run separately"
            }
        };
        let text = format!(
            "the running work was killed, but the request may continue or have taken effect, since \
             {cause}; check `cirrus top` again"
        );
        Failure::new(Reason::KillUncertain, text)
    }
}
