//! Tests what timers and messages do to a shard in memory.
#![allow(clippy::unwrap_used)]

mod deletions;
mod import_marks;
mod laws;
mod life_cycle;
mod names;
mod restores;
