//! gRPC: the services of `cirrus.v1`, reflection and health.
//!
//! ```text
//! server ─► dispatch: who is it? ─► whole_messages: the body, by its deadline ─► methods ─► Frontend::serve ─► answer
//! ```

mod answer;
mod dispatch;
mod methods;
mod server;
pub(crate) mod timeout;
mod whole_messages;

pub(crate) use self::dispatch::Dispatcher;
pub(crate) use self::server::serve;
