//! Lists this node's running calls, and kills calls.

use std::collections::HashMap;
use std::sync::Arc;

use cirrus_diagnosis::{AttemptShard, KilledAttempt};
use cirrus_lua::CallControl;
use cirrus_proto::v1::RunningCall;
use cirrus_proto::{Failure, ShardMap};
use parking_lot::Mutex;

/// An error quotes at most this much of an invalid id.
const QUOTED_CHARS_MAX: usize = 64;

/// Identifies one of a node's Luau runtimes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum RuntimeId {
    /// The runtime of this shard's executor.
    Shard(u32),
    /// A runtime for read-only calls.
    Reader(u32),
}

impl RuntimeId {
    /// Returns the shard of this runtime's call with that key.
    fn shard_of(self, key: &[u8], map: &ShardMap) -> u32 {
        match self {
            RuntimeId::Shard(shard_id) => shard_id,
            // Such a runtime serves all shards.
            RuntimeId::Reader(_) => map.shard_of(key),
        }
    }
}

/// The [`CallControl`]s of this node's runtimes.
#[derive(Default)]
pub(crate) struct CallControls(Mutex<HashMap<RuntimeId, Arc<CallControl>>>);

impl CallControls {
    pub(crate) fn register(&self, runtime: RuntimeId, control: Arc<CallControl>) {
        let mut controls = self.0.lock();
        // Forget the runtimes that were dropped: only this map still refers to their controls.
        controls.retain(|_, control| Arc::strong_count(control) > 1);
        controls.insert(runtime, control);
    }

    /// Returns the calls that this node's runtimes are running now.
    pub(crate) fn running(&self, node_id: u64, map: &ShardMap) -> Vec<RunningCall> {
        let controls = self.0.lock();
        let mut calls = Vec::new();
        for (&runtime, control) in controls.iter() {
            let Some(call) = control.running() else {
                continue;
            };

            let call_id = CallId {
                node_id,
                runtime,
                sequence: call.sequence,
            };
            let shard_id = runtime.shard_of(&call.key, map);
            calls.push(RunningCall {
                call_id: call_id.to_string(),
                node_id,
                shard_id,
                procedure: format!("{}.{}", call.library, call.function),
                library_version: call.version,
                account: call.account(),
                key: call.key,
                running_us: call.began.elapsed().as_micros() as u64,
            });
        }
        calls
    }

    pub(crate) fn kill(&self, id: &CallId, map: &ShardMap) -> Option<KilledAttempt> {
        let controls = self.0.lock();
        let control = controls.get(&id.runtime)?;
        let call = control.running()?;

        control.kill(id.sequence).then(|| KilledAttempt {
            shard: AttemptShard::Id(id.runtime.shard_of(&call.key, map)),
            age: call.began.elapsed(),
            may_run_on_follower: matches!(id.runtime, RuntimeId::Reader(_)),
            uncertainty: None,
        })
    }
}

/// Identifies a call in the cluster. Whenever a node starts, it numbers its calls from a new random
/// value, so that an id from before a restart does not match a new call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CallId {
    node_id: u64,
    runtime: RuntimeId,
    sequence: u64,
}

/// For example "1-5-9f" for a call in the runtime of node 1's shard 5, and "1-r5-9f" for one in its
/// runtime 5 for read-only calls.
impl std::fmt::Display for CallId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (kind, number) = match self.runtime {
            RuntimeId::Shard(shard_id) => ("", shard_id),
            RuntimeId::Reader(number) => ("r", number),
        };
        write!(f, "{}-{kind}{number}-{:x}", self.node_id, self.sequence)
    }
}

impl CallId {
    /// Parses an id from a list of running calls.
    ///
    /// # Errors
    /// INVALID_FIELD.
    pub fn parse(text: &str) -> Result<Self, Failure> {
        if let Some(id) = Self::try_parse(text) {
            return Ok(id);
        }

        let excerpt: String = text.chars().take(QUOTED_CHARS_MAX).collect();
        let problem = format!(
            "{excerpt:?} is not a valid call id; use an id from `cirrus proc running` or \
             ListRunningCalls"
        );
        Err(Failure::invalid_field("call_id", problem))
    }

    fn try_parse(text: &str) -> Option<Self> {
        let (node_id, after_node) = text.split_once('-')?;
        let (runtime, sequence) = after_node.split_once('-')?;

        let runtime = match runtime.strip_prefix('r') {
            Some(number) => RuntimeId::Reader(number.parse().ok()?),
            None => RuntimeId::Shard(runtime.parse().ok()?),
        };
        Some(CallId {
            node_id: node_id.parse().ok()?,
            runtime,
            sequence: u64::from_str_radix(sequence, 16).ok()?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_reads_as_it_was_written() {
        for id in [
            CallId {
                node_id: 1,
                runtime: RuntimeId::Shard(0),
                sequence: 0,
            },
            CallId {
                node_id: 1,
                runtime: RuntimeId::Reader(3),
                sequence: 7,
            },
            CallId {
                node_id: u64::MAX,
                runtime: RuntimeId::Shard(u32::MAX),
                sequence: u64::MAX,
            },
        ] {
            assert_eq!(CallId::parse(&id.to_string()), Ok(id));
        }
        for text in [
            "",
            "1-2",
            "1-2-x",
            "1-2-3-4",
            "a-2-3",
            "1-4294967296-3",
            "1-2-10000000000000000",
        ] {
            assert!(CallId::parse(text).is_err(), "{text}");
        }
    }
}
