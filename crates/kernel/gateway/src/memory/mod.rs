//! Limits the memory that clients hold: requests that are still arriving, requests that are being
//! served, and answers that they have not read yet.

pub(crate) mod answers;
pub(crate) mod bodies;
mod read_queue;
pub(crate) mod requests;
