//! The files of backups and of the archived log, in a directory or an object store.
//!
//! This crate owns their names and their format. It needs no cluster, so `cirrus backup list`,
//! `verify` and `prune` use it directly.
//!
//! ```text
//! ARCHIVE                          whose archive this is
//! END                              how far each shard's log is archived
//! after-recovery/                  the archive that has followed this one after a recovery
//! backups/N                        the manifest of backup N
//! bases/SHARD/N-ID                 a chunk of a shard's state, copied for backup N
//! keyrings/VERSION-NODE-KEY        a node's copy of the key ring, if the cluster encrypts
//! log/SHARD/LAST-AFTER-TIME[-split]  the shard's log entries after AFTER, up to LAST
//! ```
//!
//! Invariants:
//! - A file appears completely or not at all. Its checksum covers its name and all its bytes.
//! - A backup exists once its manifest does, which is written after all files that it needs, and is
//!   deleted before them.
//! - What is offered to people comes from one walk through the files (`restorable`), which takes
//!   the way that a restore takes.
//! - Segments hold only committed entries. Two segments may overlap, and then agree. Readers take
//!   each entry once.
//! - Segments sort in the order of the log, so only the part that is needed is ever listed.
//!
//! `cirrus-history` decides what to write (`backup/`), and restores from these files (`restore/`).

mod backups;
mod blocks;
mod directory;
mod format;
mod hedging;
mod key_rings;
mod listing;
#[cfg(test)]
mod listing_tests;
mod location;
mod log;
mod merging;
mod prune;
mod restorable;
mod store;
#[cfg(test)]
mod store_tests;
#[cfg(test)]
mod tests;
mod verify;

pub use backups::{base_of, end_of, included_by, usable_from_ms};
pub use format::fuzz_file;
pub use key_rings::KeyRingName;
pub use location::normal_url;
pub use log::{ArchivedLog, SEGMENT_BYTES, SegmentName};
pub use merging::SmallSegments;
pub use prune::Pruned;
pub use restorable::{Restorable, Span};
pub use store::{Archive, Stores, Swap, VersionedEnd};
pub use verify::Verified;
