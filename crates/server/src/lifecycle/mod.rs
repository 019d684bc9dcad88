//! The life of a node: its certificate before the start, its readiness, and the steps in which it
//! stops.

pub(crate) mod certificate;
mod delivery;
pub(crate) mod installed;
pub(crate) mod liveness;
pub(crate) mod readiness;
pub(crate) mod restart;
pub(crate) mod running;
pub(crate) mod stop;
pub(crate) mod supervisor;
pub(crate) mod turn;
pub(crate) mod web_certificate;
