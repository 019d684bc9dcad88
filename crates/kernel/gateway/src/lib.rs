//! What happens to every request, whichever protocol has brought it.
//!
//! ```text
//! Gateway::authenticate   who is it? The protocol has only read the head so far
//! Gateway::serve          admit ─► deadline ─► the method's right
//! the operation           validate ─► authorize and audit ─► route ─► charge ─► answer
//! ```
//!
//! A protocol is a codec. It passes an [`Operation`] to [`Gateway::serve`], which takes an
//! [`Authenticated`] caller, and only this crate can make one. The gateway itself serves keys and
//! calls. The control plane and each feature register their methods with [`handlers!`], each with
//! the right that it needs.
//!
//! | module | what it does |
//! | --- | --- |
//! | `authentication`, `authorization` | find the caller, and decide what it may do |
//! | `capacity`, `memory` | limit what callers hold: running requests, arriving bodies, unread answers |
//! | `shards` | validates, authorizes and routes commands and queries; the shard's leader charges them |
//! | `metering` | charges work that no shard does, such as reads of the past |
//! | `parsing` | parses large requests on other threads, and charges that |
//! | `session` | logins, request ids and retries for the clients of memcached and Redis |
//! | [`drain`] | tells all ports when to close their connections, and a stop when they have |
//! | `slow_log` | logs slow requests, without their keys and values |
//! | `pipeline`, `scan` | streams of requests, and scans over all shards |
//! | `records` | reads and changes the catalog's records about rights and secrets |
//!
//! Invariants:
//! - Every limit is shared by user first, and then by account.
//! - A request is validated before it is routed, so that an invalid one never takes up space in a
//!   shard's mailbox.
//! - A request that another node forwarded is not forwarded again.
//! - A pipeline's requests for keys of one shard take effect in the order in which they were sent.
//! - Tracing and metrics cost a request only a few atomic operations, unless the operator has
//!   enabled spans.
//!
//! Next stop on a request's path: `cirrus-routing`, which finds the shard's leader.
//! docs/internals/requests.md explains the design of both.
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]
// The future of an operation contains the futures of all layers below it. Such deeply nested types
// exceed the default limit.
#![recursion_limit = "256"]

mod authentication;
mod authorization;
mod capacity;
mod context;
pub mod drain;
mod forwarder;
mod gateway;
mod memory;
mod metering;
mod observation;
mod operations;
mod outcomes;
mod parsing;
mod pipeline;
mod records;
mod redaction;
mod result_format;
mod scan;
mod session;
mod shards;
pub mod slow_log;
mod streams;
pub mod trace;

pub use authentication::{Authenticated, AuthenticationConfig, Credentials, JwtKeysProblem, Peer};
pub use authorization::{Authorizer, Need};
pub use cirrus_routing::Routed;
pub use context::{Deadlines, RequestContext, RequestHead};
pub use forwarder::Forwarder;
pub use gateway::{Gateway, GatewayConfig};
pub use memory::answers::{Answers, ConnectionAnswers, Origin};
pub use memory::bodies::{ArrivingBody, Bodies, SMALL_BODY_BYTES, time_allowed};
pub use memory::requests::{Decoded, RequestPermit};
pub use metering::{Meter, charge_own_user};
pub use observation::{MethodMetrics, Observation};
pub use operations::{Method, Operation, registered};
pub use outcomes::PendingOutcome;
pub use parsing::LARGE_REQUEST_BYTES;
pub use records::{OWN_CHANGE_TIMEOUT, Records, RightsCatchUp};
pub use redaction::Audience;
pub use result_format::ResultFormat;
pub use session::{Session, Sessions, Transport};
pub use shards::{Shards, check_consistency};
pub use streams::{Messages, Stopping, messages_of};
