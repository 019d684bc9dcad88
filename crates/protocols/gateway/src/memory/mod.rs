//! Limits the memory that clients hold by being slow: requests that are still arriving, and answers
//! that they have not read yet.

pub(crate) mod answers;
pub(crate) mod bodies;
mod read_queue;
