//! gRPC: the services of `cirrus.v1`, reflection and health.
//!
//! ```text
//! server ─► dispatch: who is it? ─► whole_messages: the body, by its deadline ─► methods ─► Gateway::serve ─► answer
//! ```
//!
//! `web` brings the requests of browsers to the same methods, from the port for HTTP.
//! `compression` wraps a method for a client that uses gzip.
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]
// The future of a handler contains the futures of all layers below it. Such deeply nested types
// exceed the default limit.
#![recursion_limit = "256"]

mod answer;
mod compression;
mod corked;
mod dispatch;
mod inline_streams;
mod methods;
mod server;
mod standard_services;
mod stream_memory;
pub mod timeout;
mod tracked_body;
pub mod web;
mod whole_messages;

pub use compression::fuzz_gzip;
pub use dispatch::{Dispatcher, Transit};
pub use server::serve;
pub use standard_services::public_services;

/// Maximum size of a client's message. It is far above the limits on keys and values. A value that
/// is too large therefore reaches validation, whose error names the exceeded limit.
pub const MESSAGE_BYTES_MAX: usize = 16 * 1024 * 1024;
