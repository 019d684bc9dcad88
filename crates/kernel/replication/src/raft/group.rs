//! A shard's Raft group.

use crate::raft::state_machine::StateMachine;
use crate::raft::types::TypeConfig;

/// openraft's handle for one group.
pub(crate) type Group = openraft::Raft<TypeConfig, StateMachine>;
