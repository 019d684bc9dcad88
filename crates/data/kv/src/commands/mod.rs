//! Describes each command, once.
//!
//! Whoever needs to know something about a command asks [`describe`]. A command without a
//! [`Description`] does not compile.
//!
//! | file | commands |
//! | --- | --- |
//! | `single_key`, `batch`, `transact`, `delete_range`, `item` | the key-value commands, together with the code that evaluates them |
//! | `call`, `redis` | procedure calls, and Redis's commands |
//! | `sql` | changes to databases |
//! | `definitions`, `releases` | changes to libraries, schedules and schemas, singly and together |
//! | `timers` | what runs and changes timers and messages |
//! | `transactions` | locks, releases and the other steps of transactions across shards |
//! | `internal` | what nodes send to each other and to themselves |

pub(crate) mod batch;
mod call;
mod definitions;
pub(crate) mod delete_range;
pub(crate) mod description;
mod internal;
pub(crate) mod item;
pub(crate) mod record;
mod redis;
mod releases;
pub(crate) mod scope;
pub(crate) mod single_key;
pub(crate) mod sql;
mod timers;
pub(crate) mod transact;
mod transactions;

use bytes::Bytes;
use cirrus_proto::internal::v1::Command;
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::v1::{SlotRange, SqlDatabase};

use self::description::Description;

/// Returns a command's description.
#[inline]
#[deny(clippy::wildcard_enum_match_arm)]
pub fn describe(command: &Command) -> &dyn Description {
    match &command.kind {
        Some(Kind::Put(command)) => command,
        Some(Kind::Delete(command)) => command,
        Some(Kind::Increment(command)) => command,
        Some(Kind::Expire(command)) => command,
        Some(Kind::DeleteRange(command)) => &**command,
        Some(Kind::DeleteUser(command)) => command,
        Some(Kind::Redis(command)) => command,
        Some(Kind::RedisCommit(command)) => &**command,
        Some(Kind::ChangeItem(command)) => &**command,
        Some(Kind::Batch(command)) => command,
        Some(Kind::Transact(command)) => command,
        Some(Kind::Call(command)) => command,
        Some(Kind::UploadLibrary(command)) => command,
        Some(Kind::DeleteLibrary(command)) => command,
        Some(Kind::RegisterNode(command)) => command,
        Some(Kind::CreateCluster(command)) => command,
        Some(Kind::RequireCatalog(command)) => command,
        Some(Kind::SweepExpired(command)) => command,
        Some(Kind::ActivateLibrary(command)) => command,
        Some(Kind::RollbackLibrary(command)) => command,
        Some(Kind::ScheduleProcedure(command)) => command,
        Some(Kind::DeleteSchedule(command)) => command,
        Some(Kind::RunSchedule(command)) => command,
        Some(Kind::RunTimer(command)) => command,
        Some(Kind::AdvanceTimers(_)) => &timers::AdvanceTimers,
        Some(Kind::ChangeTimers(command)) => command,
        Some(Kind::ImportTimers(command)) => command,
        Some(Kind::ControlTimers(command)) => &**command,
        Some(Kind::SetLibraryLimits(command)) => command,
        Some(Kind::SqlExecute(command)) => command,
        Some(Kind::SqlRemove(command)) => command,
        Some(Kind::SqlImport(command)) => command,
        Some(Kind::SqlPutSchema(command)) => command,
        Some(Kind::SqlWithdrawSchema(command)) => command,
        Some(Kind::ChangeRelease(command)) => &**command,
        Some(Kind::StopShadow(command)) => command,
        Some(Kind::EndCanary(command)) => command,
        Some(Kind::SqlPutSphivedbSettings(command)) => command,
        Some(Kind::SqlUpgrade(command)) => command,
        Some(Kind::SqlRun(command)) => &**command,
        Some(Kind::SqlCommit(command)) => &**command,
        Some(Kind::SqlOneShotStatement(command)) => &**command,
        Some(Kind::SqlOneShotBatch(command)) => &**command,
        Some(Kind::SqlChangeRollout(command)) => command,
        Some(Kind::SqlAdvanceRollout(command)) => command,
        Some(Kind::ChangeLayout(command)) => command,
        Some(Kind::SplitShard(command)) => command,
        Some(Kind::SweepLeftovers(_)) => &internal::SweepLeftovers,
        Some(Kind::BackfillTagIndex(command)) => command,
        Some(Kind::NoteArchive(command)) => command,
        Some(Kind::Load(command)) => command,
        Some(Kind::RestoreUser(command)) => &**command,
        Some(Kind::FenceUsers(command)) => command,
        Some(Kind::SweepPages(_)) => &internal::SweepPages,
        Some(Kind::ReplaceRecord(command)) => command,
        Some(Kind::RemoveErased(command)) => command,
        Some(Kind::ChangeBackups(command)) => command,
        Some(Kind::Lock(command)) => command,
        Some(Kind::Release(command)) => command,
        Some(Kind::Resolve(command)) => command,
        Some(Kind::ForgetCommit(command)) => command,
        Some(Kind::ReadCall(command)) => command,
        None => &internal::Missing,
    }
}

/// Returns every key that the command names, in order. The first one determines the command's home
/// shard.
#[inline]
pub fn keys(command: &Command) -> impl Iterator<Item = &Bytes> {
    describe(command).scope().keys()
}

/// Returns every database that the command names: one for an SQL command, any number for a batch.
#[inline]
pub fn databases(command: &Command) -> impl Iterator<Item = &SqlDatabase> {
    describe(command).scope().databases()
}

/// Returns the slots of everything that the command names. A shard must have the first ones to
/// evaluate it.
#[inline]
pub fn slots_of_command(command: &Command) -> impl Iterator<Item = SlotRange> {
    describe(command).scope().slots()
}
