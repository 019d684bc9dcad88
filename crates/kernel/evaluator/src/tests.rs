//! Runs real shards to which no feature is attached.
#![allow(clippy::unwrap_used)]

use std::sync::Arc;
use std::time::Duration;

use cirrus_catalog::{CATALOG_SHARD, WithoutSql};
use cirrus_platform::{Machine, SystemClock};
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{Command, Query, RedisExecute, query, query_result, reply};
use cirrus_proto::limits::Limits;
use cirrus_proto::v1::{
    CallRequest, GetRequest, PutRequest, ReadConsistency, UploadLibraryRequest,
};
use cirrus_proto::{Failure, Reason, feature_level};
use cirrus_quarantine::{Quarantine, QuarantineSettings};
use cirrus_replication::{Replication, ReplicationConfig, Timing, WantedReplica};
use cirrus_storage::StorageConfig;
use tempfile::TempDir;
use tokio::time::Instant;

use super::*;
use crate::features::not_attached;

const NODE_ID: u64 = 1;
const DATA_SHARD: u32 = 1;
const LIMITS: Limits = Limits {
    call_cpu_ms: 60_000,
    ..Limits::DEFAULT
};
const LIBRARY: &str = "
local function greet()
    kv.put('{ada}.greeting', 'Hello, ' .. kv.get('{ada}.name'))
    return 'greeted'
end

local function count()
    return sql.query('notes', 'SELECT 1')
end

return { greet = greet, count = count }
";

/// A node with the catalog and one data shard.
struct Core {
    evaluators: Arc<Evaluators>,
    replication: Arc<Replication>,
    _data: TempDir,
}

impl Core {
    async fn start() -> Core {
        let data = TempDir::new().unwrap();
        let evaluators = Arc::new(Evaluators::new(context(), Attachments::default()));
        let for_shards = evaluators.clone();
        let make_evaluator = Arc::new(move |shard_id| for_shards.for_shard(shard_id));
        let (replication, _) = Replication::open(config(&data), make_evaluator).unwrap();
        replication.raise_feature_level(feature_level::MAX);
        evaluators.follow_catalog(&replication, 1);

        for shard_id in [CATALOG_SHARD, DATA_SHARD] {
            let wanted = WantedReplica::founding(shard_id, 0);
            let shard = replication.begin_replica(wanted).await.unwrap();
            let founders = [replication.node().clone()];
            shard.initialize(&founders).await.unwrap();

            let deadline = deadline();
            while !shard.leads() || shard.read_barrier(deadline).await.is_err() {
                assert!(Instant::now() < deadline, "shard {shard_id} has no leader");
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        }
        Core {
            evaluators,
            replication,
            _data: data,
        }
    }

    async fn execute(&self, shard_id: u32, kind: Kind) -> Result<reply::Kind, Failure> {
        let shard = self.replication.shard(shard_id).unwrap();
        let executed = shard.execute(Command::own(kind), deadline()).await?;
        Ok(executed.reply.kind.unwrap())
    }

    async fn upload(&self, source: &'static str) {
        let request = UploadLibraryRequest {
            name: "app".to_owned(),
            source: source.into(),
            ..Default::default()
        };
        self.execute(CATALOG_SHARD, Kind::UploadLibrary(request))
            .await
            .unwrap();
    }

    async fn call(&self, procedure: &str) -> Result<reply::Kind, Failure> {
        let request = CallRequest {
            procedure: procedure.to_owned(),
            key: "ada".into(),
            ..Default::default()
        };
        self.execute(DATA_SHARD, Kind::Call(request)).await
    }

    async fn get(&self, key: &'static str) -> bytes::Bytes {
        let shard = self.replication.shard(DATA_SHARD).unwrap();
        let request = GetRequest {
            key: key.into(),
            ..Default::default()
        };
        let query = Query::own(query::Kind::Get(request), ReadConsistency::Linearizable);

        let outcome = self.evaluators.answer(&shard, &query, deadline()).await;
        let ReadOutcome::Done(result) = outcome.unwrap() else {
            panic!("a get was deferred");
        };
        let Some(query_result::Kind::Get(response)) = result.kind else {
            panic!("a get has another result");
        };
        response.value
    }
}

fn context() -> NodeContext {
    let settings = EvaluatorSettings {
        node_id: NODE_ID,
        limits: LIMITS,
        procedures: ProcedureSettings::default(),
        lua_extensions: &[],
    };
    let quarantine = Quarantine::new(QuarantineSettings {
        node_id: NODE_ID,
        encrypts: false,
        clock: SystemClock::default(),
    });
    NodeContext::new(
        settings,
        RightsSettings::default(),
        Arc::new(quarantine),
        Arc::new(WithoutSql),
    )
}

fn config(data: &TempDir) -> ReplicationConfig {
    ReplicationConfig {
        node_id: NODE_ID,
        // A single node connects to nobody.
        address: "node-1:7000".to_owned(),
        http_address: String::new(),
        owner: None,
        new_incarnation: [1; 16],
        start_id: 1,
        data_dir: data.path().to_owned(),
        timing: Timing::default(),
        limits: LIMITS.into(),
        storage: StorageConfig::default(),
        cipher: None,
        machine: Machine::system(),
        disk_usage: Arc::new(|| None),
    }
}

/// Only a failing test waits this long.
fn deadline() -> Instant {
    Instant::now() + Duration::from_secs(60)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shard_without_features_serves_keys_and_procedures() {
    let core = Core::start().await;
    core.upload(LIBRARY).await;

    let put = PutRequest {
        key: "{ada}.name".into(),
        value: "Ada".into(),
        ..Default::default()
    };
    core.execute(DATA_SHARD, Kind::Put(put)).await.unwrap();
    let reply = core.call("app.greet").await.unwrap();

    assert!(matches!(reply, reply::Kind::Call(response) if response.result == "greeted"));
    assert_eq!(core.get("{ada}.greeting").await, "Hello, Ada");
    core.replication.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_for_a_missing_feature_fails() {
    let core = Core::start().await;
    core.upload(LIBRARY).await;

    let commands = RedisExecute {
        key: "ada".into(),
        ..Default::default()
    };
    let of_redis = core.execute(DATA_SHARD, Kind::Redis(commands)).await;
    let of_sql = core.call("app.count").await;

    for outcome in [of_redis, of_sql] {
        let message = outcome.unwrap_err().message;
        assert!(message.contains(&not_attached().message), "{message}");
    }
    core.replication.shutdown().await;
}

/// An earlier version's declarations could get a guest or a read-only token refused for good.
#[tokio::test(flavor = "multi_thread")]
async fn a_catalog_that_is_being_rebuilt_reports_no_outdated_declarations() {
    const UNDECLARED: &str = "function read(workspace) end";
    const DECLARED: &str = "
        ---@procedure read
        ---@shared
        ---@read_only
        ---@key workspace
        function read(workspace) end";

    let core = Core::start().await;
    let catalog = core.evaluators.catalog();
    let replica = core.replication.shard(CATALOG_SHARD).unwrap();
    let checkpoints = TempDir::new().unwrap();
    let earlier = checkpoints.path().join("earlier");
    let latest = checkpoints.path().join("latest");

    core.upload(UNDECLARED).await;
    replica.read_barrier(deadline()).await.unwrap();
    replica.state().checkpoint(&earlier).unwrap();

    core.upload(DECLARED).await;
    replica.read_barrier(deadline()).await.unwrap();
    replica.state().checkpoint(&latest).unwrap();
    assert_eq!(catalog.is_shared("app.read", b"team"), Ok(true));

    // As in a rebuild, the state goes back, and the next reader takes a new snapshot. Unlike
    // there, the log is not applied again, so the earlier state lasts.
    replica.state().install(&earlier).unwrap();
    catalog.forget_snapshot();
    let is_shared = catalog.is_shared("app.read", b"team");
    let is_read_only = catalog.is_read_only("app.read", b"team");
    assert_eq!(is_shared.unwrap_err().reason, Reason::NotReady);
    assert_eq!(is_read_only.unwrap_err().reason, Reason::NotReady);

    replica.state().install(&latest).unwrap();
    assert_eq!(catalog.is_shared("app.read", b"team"), Ok(true));
    assert_eq!(catalog.is_read_only("app.read", b"team"), Ok(true));
    core.replication.shutdown().await;
}
