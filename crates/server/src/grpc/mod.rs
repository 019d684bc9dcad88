//! gRPC: the services of `cirrus.v1`, reflection and health.
//!
//! ```text
//! server ─► dispatch: who is it? ─► whole_messages: the body, by its deadline ─► methods ─► Gateway::serve ─► answer
//! ```
//!
//! `web` brings the requests of browsers to the same methods, from the port for HTTP.

mod answer;
mod dispatch;
mod methods;
mod server;
pub(crate) mod timeout;
pub(crate) mod web;
mod whole_messages;

pub(crate) use self::dispatch::Dispatcher;
pub(crate) use self::server::serve;
