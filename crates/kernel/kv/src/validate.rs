//! Validates commands without reading the shard's state, so that invalid ones are refused before
//! they take up room in the executor's mailbox.

use cirrus_proto::Failure;
use cirrus_proto::internal::v1::Command;
use cirrus_proto::limits::Limits;

use crate::{describe, sessions};

/// Checks everything about a command that does not depend on the state: missing or contradictory
/// fields, sizes, counts. Failures name the field, the limit and the actual size.
pub fn validate(command: &Command, limits: &Limits) -> Result<(), Failure> {
    let description = describe(command);
    if let Some(id) = description.request_id() {
        sessions::check_request_id(id)?;
    }
    description.validate(limits)
}
