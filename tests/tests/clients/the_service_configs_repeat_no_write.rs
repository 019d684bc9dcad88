//! The published gRPC service configs retry only reads, or also writes that have a request id.
//! `scripts/ci/test-grpc-examples` tries them with real gRPC libraries.
#![allow(clippy::unwrap_used)]

use prost::Message as _;
use prost_types::{DescriptorProto, FileDescriptorSet};
use serde_json::Value;

const FOR_READS: &str = include_str!("../../../proto/service-config.json");
const WITH_REQUEST_IDS: &str = include_str!("../../../proto/service-config-with-request-ids.json");

/// Methods whose names begin like this change nothing.
const READING_VERBS: [&str; 9] = [
    "Describe",
    "Export",
    "Follow",
    "Get",
    "List",
    "Query",
    "Scan",
    "Subscribe",
    "Watch",
];

/// Returns the request of the method that a config names. Panics if there is no such method, which
/// gRPC would silently ignore.
fn request_of(name: &Value) -> DescriptorProto {
    let api = FileDescriptorSet::decode(cirrus_proto::PUBLIC_FILE_DESCRIPTOR_SET).unwrap();
    let method = api
        .file
        .iter()
        .flat_map(|file| &file.service)
        .filter(|service| name["service"] == format!("cirrus.v1.{}", service.name()))
        .flat_map(|service| &service.method)
        .find(|method| name["method"] == method.name())
        .unwrap_or_else(|| panic!("there is no method {name}"));

    let wanted = method.input_type().strip_prefix(".cirrus.v1.").unwrap();
    let mut messages = api.file.iter().flat_map(|file| &file.message_type);
    messages
        .find(|message| message.name() == wanted)
        .unwrap()
        .clone()
}

fn takes_request_id(name: &Value) -> bool {
    let request = request_of(name);
    request
        .field
        .iter()
        .any(|field| field.name() == "request_id")
}

#[test]
fn the_plain_config_retries_only_reads() {
    let config: Value = serde_json::from_str(FOR_READS).unwrap();
    for group in config["methodConfig"].as_array().unwrap() {
        for name in group["name"].as_array().unwrap() {
            let method = name["method"].as_str().unwrap();
            let reads = READING_VERBS.iter().any(|verb| method.starts_with(verb));
            assert!(reads && !takes_request_id(name), "{name} may write");
        }
    }
}

#[test]
fn the_other_config_adds_only_writes_that_take_a_request_id() {
    let mut config: Value = serde_json::from_str(WITH_REQUEST_IDS).unwrap();
    let writes = config["methodConfig"]
        .as_array_mut()
        .unwrap()
        .pop()
        .unwrap();
    for name in writes["name"].as_array().unwrap() {
        assert!(takes_request_id(name), "a retry would repeat {name}");
    }
    assert_eq!(config, serde_json::from_str::<Value>(FOR_READS).unwrap());
}
