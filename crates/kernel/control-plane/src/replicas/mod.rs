//! The care of this node's replicas, and reading them.
//!
//! | file | does |
//! | --- | --- |
//! | `creation`, `removal` | create the replicas that leaders ask for, and delete those that have moved away |
//! | `expiry`, `leftovers` | on each shard's leader: propose to delete what has expired, and what a split or a restore has left |
//! | `trends`, `split_reasons`, `largest_users` | measure load and size, for status and planner |
//! | `reader` | reads a shard's log and state, on this node or another one |

pub(crate) mod creation;
pub(crate) mod expiry;
mod largest_users;
pub(crate) mod leftovers;
pub(crate) mod removal;
pub(crate) mod split_reasons;
pub(crate) mod trends;
