//! Helpers for tests that start real nodes, cause faults, and check what the clients saw.
//!
//! Each file under `tests/` tests one promise of the system, and is named after it. This library
//! contains what these tests share:
//! - [`cluster`] starts clusters of `cirrus serve` processes, and kills, pauses and restarts these
//!   nodes;
//! - [`loose_node`] runs a single node that belongs to no such cluster, with any command line;
//! - [`secure_setup`] starts secure clusters with the commands from the documentation;
//! - [`tier`] gives the size of a load and the seed of random choices, which differ between the
//!   quick checks and the long ones;
//! - [`wait`] waits until a condition holds, for example until a shard has a leader;
//! - [`shards`] and [`http`] read the nodes' status and metrics, and [`replicas`] compares their
//!   data;
//! - [`network`] relays the traffic between the nodes, and cuts links in one direction or both;
//! - [`node_client`] sends requests to one node without retries, and distinguishes a refusal from
//!   an unknown outcome;
//! - [`command_line`] runs the binary as people and scripts do;
//! - [`python`] creates environments for Python clients, and runs programs in them;
//! - [`node_js`] installs the packages of programs in JavaScript;
//! - [`haproxy`] puts a load balancer in front of a cluster;
//! - [`redis`] speaks Redis's protocol, compares with a real Redis, and checks histories of lists;
//! - [`pages`] runs the commands in the documentation, as its readers would;
//! - [`sql`] sends requests for SQLite databases to one node;
//! - [`sql_logic`] runs SQL logic tests on a cluster and on plain SQLite, and compares the answers;
//! - [`random_database`] makes up SQLite databases, and questions about them;
//! - [`workload`] runs many concurrent clients, and records a [`history`];
//! - [`writers`] runs clients that write while a test causes faults, and counts the acknowledged
//!   writes;
//! - [`pinned_clients`] use one node until it stops, and check that no write lacks its reply;
//! - [`bank`] moves money between shards, and checks that these transactions are strictly
//!   serializable;
//! - [`checker`] decides whether a history is linearizable.
//!
//! A test returns [`TestResult`](outcome::TestResult).
//!
//! Invariants: every wait has a time limit, and its error names what it waited for. No test depends
//! on a fixed port, a fixed directory or another test. A failed test keeps the nodes' logs on disk,
//! and prints their paths.

pub mod backups;
pub mod cluster;
pub mod cordons;
mod databases;
pub mod disk_usage;
pub mod http;
mod load;
pub mod loose_node;
pub mod network;
pub mod node_client;
pub mod object_store;
pub mod outcome;
pub mod placement;
pub mod ports;
mod programs;
pub mod redis;
pub mod replicas;
pub mod secure_setup;
pub mod shards;
pub mod tier;
pub mod wait;

// Provides the C library behind `rusqlite`.
use cirrus_sqlite as _;
pub use databases::{random_database, sql, sql_logic};
pub use load::{bank, checker, history, pinned_clients, post, steady_load, workload, writers};
pub use programs::{command_line, haproxy, node_js, pages, python, third_party};
