//! Tests the promises of Cirrus, with a folder for each feature and a file for each promise. All
//! files are part of one program, since each program takes seconds to compile and link.
//! `cargo nextest` still runs every test in its own process.

mod across_shards;
mod clients;
mod cluster;
mod command_line;
mod history;
mod keys;
mod procedures;
mod replication;
mod repository;
mod security;
mod sql;
