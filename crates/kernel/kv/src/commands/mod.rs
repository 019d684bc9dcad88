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
//! | `backfills` | what starts, changes and runs backfills |
//! | `transactions` | locks, unlocks and the other steps of transactions across shards |
//! | `internal` | what nodes send to each other and to themselves |

mod backfills;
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
pub fn describe(command: &Command) -> &dyn Description {
    macro_rules! description {
        ($($variant:path => $message:ty,)*) => {
            match &command.kind {
                $(Some($variant(possibly_boxed)) => {
                    let message: &$message = possibly_boxed;
                    message
                })*
                // This one has no message of its own.
                Some(Kind::AdvanceTimers(_)) => &timers::AdvanceTimers,
                None => &internal::Missing,
            }
        };
    }
    cirrus_proto::with_commands!(description)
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
