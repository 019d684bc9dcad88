//! Tools for the authors of libraries. None of them is on the path of a call. Lint is in
//! `cirrus-lua-lint`.
//!
//! - [`testing`] runs test files against shards in memory, with the runtime of `cirrus-lua`.
//! - A [`Linker`] finds the libraries that a source requires, even if they have not been uploaded.
//! - [`TYPES`] contains type definitions for editors.
//! - [`shipped`] has the libraries that come with Cirrus.

pub mod shipped;
mod sources;
pub mod testing;
mod types;
mod typescript;

pub use sources::{LibrarySources, Linked, Linker};
pub use types::TYPES;
pub use typescript::{TypedLibrary, typescript_types};
