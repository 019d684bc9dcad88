//! openraft's type parameters, and the data in its log entries.

use std::fmt;

use bytes::Bytes;
use openraft::raft::responder::Responder as RaftResponder;

use crate::node::Node;

/// openraft's type parameters. With `leader_id_std`, a term has at most one leader, so the term
/// alone identifies the leader that evaluated a proposal.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TypeConfig {}

type LeaderId = openraft::impls::leader_id_std::LeaderId<u64, u64>;

impl openraft::RaftTypeConfig for TypeConfig {
    type D = ProposalBytes;
    type R = ApplyOutcome;
    type NodeId = u64;
    type Node = Node;
    type Term = u64;
    type LeaderId = LeaderId;
    type Vote = openraft::impls::Vote<LeaderId>;
    type Membership = openraft::Membership<u64, Node>;
    type MembershipEdit = openraft::impls::ChangeMembers<u64, Node>;
    type Payload = openraft::EntryPayload<ProposalBytes, Self::Membership>;
    type Entry =
        openraft::Entry<<LeaderId as openraft::vote::RaftLeaderId>::Committed, Self::Payload>;
    type AsyncRuntime = openraft::impls::TokioRuntime;
    type Responder<T>
        = Completion<T>
    where
        T: openraft::OptionalSend + 'static;
    type Batch<T>
        = openraft::impls::InlineBatch<T>
    where
        T: openraft::OptionalSend + 'static;
    type ErrorSource = openraft::impls::BoxedErrorSource;
}

/// An encoded `cirrus.internal.v1.Proposal`. It is only decoded when it is applied.
#[derive(Clone, PartialEq, Eq)]
pub(crate) enum ProposalBytes {
    Loaded(Bytes),
    /// Left in the log while the entry waits to be applied. Only `LogStore::entries_stream` makes
    /// this, for the state machine.
    Deferred,
}

impl ProposalBytes {
    /// Returns the memory that the proposal takes.
    pub(crate) fn loaded_bytes(&self) -> usize {
        match self {
            ProposalBytes::Loaded(bytes) => bytes.len(),
            ProposalBytes::Deferred => 0,
        }
    }
}

impl fmt::Debug for ProposalBytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ProposalBytes::Loaded(bytes) => write!(f, "proposal of {} bytes", bytes.len()),
            ProposalBytes::Deferred => write!(f, "deferred proposal"),
        }
    }
}

impl fmt::Display for ProposalBytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// The result of applying an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ApplyOutcome {
    /// The effects of the entry, if any, are now in the shard's state.
    Applied,
    /// The proposal was no longer valid, so no replica has applied its effects.
    Skipped,
}

impl fmt::Display for ApplyOutcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// A function that is called with the result of a write, on the thread that delivers the result. If
/// the `Completion` is dropped without a result, because the group has stopped, the function gets
/// `None`.
pub(crate) struct Completion<T>(Option<Box<dyn FnOnce(Option<T>) + Send>>);

impl<T> Completion<T> {
    /// Wraps `closure`, which runs exactly once.
    pub(crate) fn new(closure: impl FnOnce(Option<T>) + Send + 'static) -> Self {
        Completion(Some(Box::new(closure)))
    }
}

impl<T: Send + 'static> RaftResponder<TypeConfig, T> for Completion<T> {
    fn on_complete(mut self, result: T) {
        if let Some(closure) = self.0.take() {
            closure(Some(result));
        }
    }
}

impl<T> Drop for Completion<T> {
    fn drop(&mut self) {
        if let Some(closure) = self.0.take() {
            closure(None);
        }
    }
}

pub(crate) type LogId = openraft::type_config::alias::LogIdOf<TypeConfig>;
pub(crate) type Vote = openraft::type_config::alias::VoteOf<TypeConfig>;
pub(crate) type Entry = openraft::type_config::alias::EntryOf<TypeConfig>;
pub(crate) type Payload = openraft::type_config::alias::PayloadOf<TypeConfig>;
pub(crate) type StoredMembership = openraft::type_config::alias::StoredMembershipOf<TypeConfig>;
pub(crate) type SnapshotMeta = openraft::type_config::alias::SnapshotMetaOf<TypeConfig>;
pub(crate) type AppendRequest = openraft::raft::AppendEntriesRequest<TypeConfig>;
pub(crate) type AppendResult = openraft::raft::AppendResult<TypeConfig>;
pub(crate) type WriteResult = openraft::raft::ClientWriteResult<TypeConfig>;
