//! The classes of failures by which nodes and clients decide whether to try again.

use crate::{Advice, Failure, Reason};

impl Failure {
    /// Whether waiting does not help: the request is wrong, or the node has an error. All other
    /// failures may pass by themselves, but their request may have taken effect.
    pub fn is_permanent(&self) -> bool {
        matches!(self.advice(), Advice::FixRequest | Advice::Report)
    }

    /// Whether the failure may pass by itself, and the request has had no effect. Even a write
    /// without a request id can then be sent again.
    pub fn is_safe_to_retry(&self) -> bool {
        matches!(self.advice(), Advice::Retry | Advice::RetryElsewhere)
    }

    /// Whether the request is refused for what it asks: it is wrong, or needs space on disks that
    /// are nearly full. A different request may succeed at once.
    pub fn is_rejection(&self) -> bool {
        self.advice() == Advice::FixRequest || self.reason == Reason::DiskFull
    }

    /// Whether the request has not reached its shard's leader, and so has had no effect.
    pub fn has_missed_leader(&self) -> bool {
        matches!(self.reason, Reason::NotLeader | Reason::NoLeader)
    }

    /// Whether this is how requests fail while a shard changes its leader, or a node starts or
    /// stops. Unlike a limit or a quota, that is usually over soon.
    pub fn suggests_failover(&self) -> bool {
        matches!(
            self.reason,
            Reason::NotLeader
                | Reason::NoLeader
                | Reason::NotReady
                | Reason::ShuttingDown
                | Reason::OutcomeUnknown
                | Reason::DeadlineExceeded
        )
    }

    /// Whether a node or a shard has more work than it can do, so that each retry makes it worse.
    /// That includes a request which has waited in a queue until it was too late.
    pub fn is_overload(&self) -> bool {
        matches!(
            self.reason,
            Reason::MailboxFull | Reason::TooManyRequests | Reason::DeadlineExceeded
        )
    }

    /// Whether a command has failed because of the node that evaluates it, or is deferred. Such a
    /// failure says nothing about the command, so it must not become its result.
    pub fn is_node_fault(&self) -> bool {
        matches!(
            self.reason,
            Reason::Internal | Reason::NotReady | Reason::Deferred
        )
    }

    /// Whether this only unwinds a run: see [`Failure::deferred`].
    pub fn is_deferred(&self) -> bool {
        self.reason == Reason::Deferred
    }

    /// Whether an operator has killed the command. It must not run again, even if its run was also
    /// deferred.
    pub fn is_kill(&self) -> bool {
        matches!(self.reason, Reason::CallKilled | Reason::SqlKilled)
    }
}

impl Reason {
    /// Whether stored data can make the evaluation of a request fail for this reason, so that the
    /// same request may succeed after somebody else's write. Timeouts and kills do not count: they
    /// say more about the machine, and are answered without waiting for a commit.
    pub fn depends_on_data(self) -> bool {
        matches!(
            self,
            Reason::ConditionFailed
                | Reason::NotANumber
                | Reason::IntegerOverflow
                | Reason::WrongType
                | Reason::ProcedureFailed
                | Reason::ProcedureReturnedNothing
                | Reason::SqlConstraint
                | Reason::SqlInvalid
                | Reason::DatabaseNotFound
                | Reason::DatabaseTooLarge
                | Reason::StorageQuotaExceeded
                | Reason::TimersFull
                | Reason::KeyEmpty
                | Reason::KeyTooLarge
                | Reason::ValueTooLarge
                | Reason::WriteSetTooLarge
                | Reason::TooManyOperations
                | Reason::ResultTooLarge
                | Reason::SqlTooLarge
                | Reason::SqlReplyTooLarge
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn all_failures() -> impl Iterator<Item = Failure> {
        Reason::ALL.iter().map(|reason| Failure::new(*reason, ""))
    }

    #[test]
    fn only_an_unknown_outcome_is_neither_permanent_nor_safe_to_retry() {
        for failure in all_failures() {
            if failure.reason == Reason::OutcomeUnknown {
                assert!(!failure.is_permanent() && !failure.is_safe_to_retry());
            } else {
                assert_ne!(
                    failure.is_permanent(),
                    failure.is_safe_to_retry(),
                    "{failure}"
                );
            }
        }
    }

    #[test]
    fn a_request_that_has_missed_the_leader_is_safe_to_retry() {
        for failure in all_failures().filter(Failure::has_missed_leader) {
            assert!(failure.is_safe_to_retry(), "{failure}");
        }
    }

    /// Such a refusal is stored under its request id, so a retry could never succeed.
    #[test]
    fn no_client_is_advised_to_retry_a_refusal_that_depends_on_data() {
        for failure in all_failures().filter(|failure| failure.reason.depends_on_data()) {
            assert_eq!(failure.advice(), Advice::FixRequest, "{failure}");
        }
    }

    #[test]
    fn a_failover_is_never_permanent() {
        for failure in all_failures().filter(Failure::suggests_failover) {
            assert!(!failure.is_permanent(), "{failure}");
        }
    }
}
