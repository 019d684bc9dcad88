//! Tests what timers and messages do to a shard in memory.
#![allow(clippy::unwrap_used)]

mod deletions;
mod import_marks;
mod laws;
mod life_cycle;
mod names;
mod restores;

use cirrus_timer_engine::Setter;

/// Returns a library in a cluster whose nodes all have this version.
fn set_by(library: &str) -> Setter<'_> {
    Setter {
        library,
        check_level: &|| Ok(()),
    }
}
