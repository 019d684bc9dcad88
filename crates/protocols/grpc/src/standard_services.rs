//! gRPC's standard services, health and reflection, which anybody may call.

use std::collections::BTreeSet;

use tonic::service::Routes;
use tonic_health::pb::health_server::{self, HealthServer};
use tonic_health::server::{HealthReporter, HealthService};
use tonic_reflection::pb::{v1, v1alpha};
use tonic_reflection::server::{Builder, Error};

use crate::methods;

/// Maximum size of a request, before and after decompression. A request only has a name or two.
/// The limit is low because health checks are decompressed on the runtime's threads, and because
/// tonic quotes an unknown name in its error, which must fit into the headers.
pub(super) const REQUEST_BYTES_MAX: usize = 512;

/// Returns the full names of all services that clients can call.
pub fn public_services() -> BTreeSet<String> {
    let standard = [
        health_server::SERVICE_NAME,
        v1::server_reflection_server::SERVICE_NAME,
        v1alpha::server_reflection_server::SERVICE_NAME,
    ];
    let methods = methods::all();
    // A path is "/service/method".
    let own = methods.keys().filter_map(|path| path.split('/').nth(1));
    own.chain(standard).map(str::to_owned).collect()
}

/// Adds the standard services to the routes.
pub(super) fn add_to(routes: Routes, reporter: HealthReporter) -> Result<Routes, Error> {
    let health = HealthServer::new(HealthService::from_health_reporter(reporter))
        .max_decoding_message_size(REQUEST_BYTES_MAX);
    let reflection = descriptors()
        .build_v1()?
        .max_decoding_message_size(REQUEST_BYTES_MAX);
    // Most released clients of the reflection service still use v1alpha.
    let earlier_reflection = descriptors()
        .build_v1alpha()?
        .max_decoding_message_size(REQUEST_BYTES_MAX);

    Ok(routes
        .add_service(health)
        .add_service(reflection)
        .add_service(earlier_reflection))
}

fn descriptors() -> Builder<'static> {
    Builder::configure()
        .register_encoded_file_descriptor_set(cirrus_proto::PUBLIC_FILE_DESCRIPTOR_SET)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
        .register_encoded_file_descriptor_set(v1::FILE_DESCRIPTOR_SET)
        .register_encoded_file_descriptor_set(v1alpha::FILE_DESCRIPTOR_SET)
}
