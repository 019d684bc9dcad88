//! Compiles `proto/` with protox, so that protoc need not be installed.

#[path = "build/envelopes.rs"]
mod envelopes;
#[path = "build/request_shapes.rs"]
mod request_shapes;
#[path = "build/rpcs.rs"]
mod rpcs;

use std::path::PathBuf;

use prost::Message as _;
use prost_build::{Config, Service, ServiceGenerator};
use protox::prost_reflect::{DescriptorPool, MessageDescriptor};

/// Every request moves these enums, so their large variants are boxed.
const BOXED: &[&str] = &[
    "Command.kind.sql_run",
    "Command.kind.restore_user",
    "Command.kind.change_item",
    "Command.kind.delete_range",
    "Command.kind.read_call",
    "StoredValue.collection",
    "Command.kind.sql_commit",
    "Command.kind.sql_put_schema",
    "Reply.kind.sql_put_schema",
    "Command.kind.redis_commit",
    "RedisCommit.step.finish",
    "Command.kind.sql_one_shot_statement",
    "Command.kind.sql_one_shot_batch",
    "Reply.kind.sql_one_shot_batch",
    "Command.kind.control_timers",
    "Command.kind.run_timer",
    "Command.kind.deliver_messages",
    "Reply.kind.messages_delivered",
    "Command.kind.start_backfill",
    "Command.kind.advance_backfill",
    "Command.kind.run_backfill",
    "Reply.kind.backfill",
    "Reply.kind.backfill_outcome",
    "Command.kind.change_layout",
    "Command.kind.change_user_restore",
    "Reply.kind.user_restore_changed",
    "Command.kind.change_release",
    "Reply.kind.release_verdict",
    "Reply.kind.timers_controlled",
    "Reply.kind.sql_run",
    "Reply.kind.call",
    "Reply.kind.call_with_reads",
    "Reply.kind.resolution",
    "Reply.kind.schedule_turn",
    "Reply.kind.schedule_procedure",
    "Reply.kind.delete_schedule",
    "Reply.kind.upload_library",
    "Query.kind.sql_query_all",
    "Query.kind.timers",
    "QueryResult.kind.call",
    "QueryResult.kind.call_with_reads",
    "QueryResult.kind.get_library",
    "QueryResult.kind.list_library_versions",
    "QueryResult.kind.sql_describe",
    "QueryResult.kind.fetched",
    "QueryResult.kind.sql_get_schema",
    "QueryResult.kind.sql_try_upgrade",
    "SqlCommit.step.change",
    "LinkFrame.body.ping",
    "RedisExecute.audience",
    "ExecuteRequest.kind.load_chunk",
    "ExecuteRequest.kind.redis",
    "ExecuteResponse.kind.redis",
    "ExecuteRequest.kind.redis_reply",
    "ExecuteResponse.kind.redis_reply",
    "ExecuteResponse.kind.top",
];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let root = PathBuf::from(std::env::var("CARGO_MANIFEST_DIR")?).join("../../../proto");
    println!("cargo::rerun-if-changed={}", root.display());
    println!("cargo::rerun-if-changed=build");
    let files = [
        "cirrus/v1/common.proto",
        "cirrus/v1/key_value.proto",
        "cirrus/v1/procedures.proto",
        "cirrus/v1/top.proto",
        "cirrus/v1/cluster.proto",
        "cirrus/v1/sql.proto",
        "cirrus/v1/changes.proto",
        "cirrus/v1/live.proto",
        "cirrus/v1/redis.proto",
        "cirrus/v1/history.proto",
        "cirrus/v1/backups.proto",
        "cirrus/v1/access.proto",
        "cirrus/v1/security.proto",
        "cirrus/v1/projects.proto",
        "cirrus/internal/v1/releases.proto",
        "cirrus/internal/v1/security.proto",
        "cirrus/internal/v1/archive.proto",
        "cirrus/internal/v1/backfills.proto",
        "cirrus/internal/v1/recovery.proto",
        "cirrus/internal/v1/replication.proto",
        "cirrus/internal/v1/transactions.proto",
        "cirrus/internal/v1/items.proto",
        "cirrus/internal/v1/redis.proto",
        "cirrus/internal/v1/schemas.proto",
        "cirrus/internal/v1/timers.proto",
        "cirrus/internal/v1/top.proto",
        "cirrus/internal/v1/quarantine.proto",
        "cirrus/internal/v1/test_worker.proto",
        "cirrus/internal/v1/node.proto",
        "cirrus/internal/v1/log.proto",
    ];
    let descriptors = protox::compile(files, [&root])?;
    let out = PathBuf::from(std::env::var("OUT_DIR")?);
    // Reflection only offers the public API, and the details of its errors.
    let public_files = files
        .into_iter()
        .filter(|file| file.starts_with("cirrus/v1/"))
        .chain(["google/rpc/status.proto", "google/rpc/error_details.proto"]);
    let public = protox::compile(public_files, [&root])?;
    std::fs::write(out.join("cirrus_v1.bin"), public.encode_to_vec())?;
    let pool = DescriptorPool::from_file_descriptor_set(descriptors.clone())?;
    std::fs::write(
        out.join("request_shapes.rs"),
        request_shapes::generate(&pool)?,
    )?;
    std::fs::write(out.join("rpcs.rs"), rpcs::generate(&pool)?)?;
    std::fs::write(out.join("envelopes.rs"), envelopes::generate(&pool)?)?;

    // The maps in these messages are ordered, since plans and reports must not depend on the order
    // of hashes.
    let ordered = [
        "StoredLayout",
        "Ping",
        "SqlConnection",
        "SqlChange",
        "Plan",
        "ClusterSettings",
        "NodeDetails",
        "ShardStatus",
        "Contact",
        "ArchiveEnd",
        "StoredAccess",
        "StoredEncryption",
        "RedisPeerResponse",
        "UserRestorePlan",
    ];
    let mut config = Config::new();
    config.service_generator(Box::new(Services)).bytes(["."]);
    config.btree_map(ordered.iter().flat_map(|name| {
        [
            format!(".cirrus.v1.{name}"),
            format!(".cirrus.internal.v1.{name}"),
        ]
    }));

    // Without a caller, these messages have all rights. So other crates cannot write them as
    // literals, and must name a principal (src/caller.rs). `type_attribute` would also mark the
    // enums of their kinds, whose matches must stay exhaustive.
    config
        .message_attribute(".cirrus.internal.v1.Command", "#[non_exhaustive]")
        .message_attribute(".cirrus.internal.v1.Query", "#[non_exhaustive]");

    for field in BOXED {
        config.boxed(format!(".cirrus.internal.v1.{field}"));
    }
    config
        .boxed(".cirrus.v1.CallRequest.eval")
        .boxed(".cirrus.v1.PipelineResponse.response.call")
        .boxed(".cirrus.v1.PutResponse.previous")
        .boxed(".cirrus.v1.DeleteResponse.previous");

    config.compile_fds(descriptors)?;
    Ok(())
}

/// Generates tonic's clients, and those of its servers that are used. A node serves the public API
/// without them.
struct Services;

impl ServiceGenerator for Services {
    fn generate(&mut self, service: Service, code: &mut String) {
        // The clients' tests have fake nodes, which implement only the methods that they need.
        let is_faked = ["KeyValue", "Procedures", "Cluster"].contains(&service.name.as_str());
        tonic_prost_build::configure()
            .codec_path("crate::codec::SizedCodec")
            .build_server(is_faked || service.name == "Node")
            .generate_default_stubs(is_faked)
            .service_generator()
            .generate(service, code);
    }
}

fn rust_path(message: &MessageDescriptor) -> Result<String, Box<dyn std::error::Error>> {
    let package = message
        .package_name()
        .strip_prefix("cirrus.")
        .ok_or("a package outside cirrus")?;
    Ok(format!(
        "crate::{}::{}",
        package.replace('.', "::"),
        message.name()
    ))
}
