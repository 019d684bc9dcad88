//! Tests which rules give which rights.
#![allow(clippy::unwrap_used)]

mod hash_tags;
mod sending_code;
