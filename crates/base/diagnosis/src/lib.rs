//! What operators learn about nodes: the figures of `cirrus top`, and whether a node may stop.
//!
//! | file | does |
//! | --- | --- |
//! | `monitor` | counts requests while a [`Window`] is open, and lists what runs |
//! | `activity` | decides the race between an operator's kill and a commit |
//! | `kills` | says why a request may outlive the kill of an attempt |
//! | `handlers` | describes the calls of timers and schedules for the log of slow requests |
//! | `names` | cuts and escapes the names that clients choose |
//! | `tally` | keeps the heaviest of any number of names, in bounded memory |
//! | `scope` | lets Lua and SQLite find the monitor of the node for which they run |
//! | `profile` | finds the lines of Lua at which a call spends its time |
//! | `node_reports`, [`majority`] | judge from the nodes' answers whether one may stop |
//!
//! Invariants:
//! - No name is kept beyond its window or its activity.
//! - No count is too high.
//! - An activity whose kill was accepted never commits.
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

mod activity;
mod handlers;
mod kills;
pub mod majority;
mod monitor;
mod names;
mod node_reports;
mod profile;
mod scope;
mod tally;

pub use activity::{KillableWork, SenderGuard, account_of, listing, visible_user};
pub use handlers::HandlerRun;
pub use kills::{AttemptShard, KilledAttempt, Uncertainty};
pub use monitor::{Monitor, Registration, Window};
pub use names::{NAME_BYTES_MAX, printable, short_name};
pub use node_reports::{NodeReports, second_cluster_risk};
pub use profile::{Line, wants_sample};
pub use scope::{MonitorScope, with_scope};
pub use tally::{Access, Tally};
