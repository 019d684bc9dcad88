//! Describes requests with Redis's commands. `cirrus-redis-commands` runs them.

use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::redis_commit::Step;
use cirrus_proto::internal::v1::{RedisCommit, RedisExecute};
use cirrus_proto::limits::Limits;
use cirrus_proto::routing::{key_of_user, routing_key};
use cirrus_proto::v1::{Cause, RedisRoute, RequestId};
use cirrus_proto::{Failure, Reason, is_redis_batch};
use prost::Message as _;

use super::batch::check_count;
use super::description::{
    Cost, Description, Dispatch, Properties, QuotaRule, Require, Right, Space,
};
use super::scope::Scope;
use crate::check_key;

impl Description for RedisExecute {
    fn request_id(&self) -> Option<&RequestId> {
        self.request_id.as_ref()
    }

    /// The commands name their scripts by hashes, so the sources need not be hashed again. What a
    /// node has added is left out, since another node may receive the next attempt.
    fn without_request_id(&self) -> Option<Kind> {
        if self.route() == RedisRoute::Large {
            return Some(any_large_unit());
        }
        Some(Kind::Redis(RedisExecute {
            request_id: None,
            is_first_attempt: false,
            needs_no_space: false,
            scripts: Vec::new(),
            jobs: Vec::new(),
            audience: None,
            stream_block_entries: 0,
            ..self.clone()
        }))
    }

    fn properties(&self) -> Properties {
        let space = if self.needs_no_space {
            Space::NotNeeded
        } else {
            Space::Needed
        };
        let dispatch = if self.route() == RedisRoute::Large {
            Dispatch::Service
        } else if self.request_id.is_none() {
            Dispatch::ReadFirst
        } else {
            Dispatch::Executor
        };
        Properties::in_data_shards(Cause::Redis, Cost::Procedure, space)
            .dispatched(dispatch)
            .seeded()
    }

    fn label(&self) -> Option<&str> {
        self.joins_requests().then_some("batch of redis commands")
    }

    fn joins_requests(&self) -> bool {
        is_redis_batch(self.route(), &self.jobs)
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Keys(&self.key, &[])
    }

    fn validate(&self, limits: &Limits) -> Result<(), Failure> {
        check_key(&self.key, limits)?;
        if self.within_user && !begins_with_hash_tag(&self.key) {
            return Err(Failure::invalid_internal_field(
                "key",
                "must begin with a hash tag, since within_user is set",
            ));
        }

        if self.units.is_empty() {
            return Err(Failure::invalid_field("units", "must not be empty"));
        }
        check_count(self.units.len().max(self.scripts.len()), limits)?;

        let actual = self.encoded_len();
        let limit = match self.route() {
            RedisRoute::Large => limits.redis_request_bytes() + limits.write_set_bytes,
            _ => 2 * limits.write_set_bytes,
        };
        Failure::check_size(Reason::WriteSetTooLarge, "request", actual, limit)
    }

    /// The other keys are checked while the commands run.
    fn rights(&self, require: Require<'_>) -> Result<(), Failure> {
        require(Right::ReadKey(&self.key))
    }
}

impl Description for RedisCommit {
    fn request_id(&self) -> Option<&RequestId> {
        self.request_id.as_ref()
    }

    fn without_request_id(&self) -> Option<Kind> {
        Some(any_large_unit())
    }

    fn properties(&self) -> Properties {
        let space = if self.needs_no_space || matches!(self.step, Some(Step::Discard(_))) {
            Space::NotNeeded
        } else {
            Space::Needed
        };
        Properties::in_data_shards(Cause::Redis, Cost::Long, space)
            .leaders_own()
            .under_local_lock()
            // The unit was checked as a whole. Even a removal takes more space until the sweep.
            .with_quota(QuotaRule::CountedOnly)
    }

    fn label(&self) -> Option<&str> {
        Some("large redis command")
    }

    fn scope(&self) -> Scope<'_> {
        Scope::Keys(&self.key, &[])
    }

    fn validate(&self, limits: &Limits) -> Result<(), Failure> {
        check_key(&self.key, limits)
    }

    /// Rights may have been withdrawn while the unit ran, so its writes are checked again.
    fn rights(&self, require: Require<'_>) -> Result<(), Failure> {
        if let Some(Step::Finish(finish)) = &self.step
            && let Some(commit) = &finish.commit
        {
            for write in &commit.writes {
                require(Right::WriteKey(&write.key))?;
            }
        }
        require(Right::ReadKey(&self.key))
    }
}

/// Returns what the id of a large unit is bound to. Only nodes choose such ids, and they use none
/// for two requests, so the executor need not hash megabytes of commands.
fn any_large_unit() -> Kind {
    Kind::RedisCommit(Box::default())
}

fn begins_with_hash_tag(key: &[u8]) -> bool {
    let hash_tag = key_of_user(routing_key(key));
    key.starts_with(&hash_tag)
}
