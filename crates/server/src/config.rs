//! The configuration of a node. It has four layers: the defaults, a TOML file, `CIRRUS_*`
//! environment variables, and flags. Each layer overrides the previous ones.
//!
//! | field | environment | TOML |
//! | --- | --- | --- |
//! | `node_id` | `CIRRUS_NODE_ID` | `node_id = 1` |
//! | `join` | `CIRRUS_JOIN=a:7100,b:7100` | `join = ["a:7100", "b:7100"]` |
//! | `replication.heartbeat_ms` | `CIRRUS_REPLICATION_HEARTBEAT_MS` | `[replication]` `heartbeat_ms = 100` |
//!
//! An unknown key in the file is an error that names the key. An unknown `CIRRUS_*` variable only
//! causes a warning, unless it could leave data unencrypted.
//!
//! Each section of the file is a struct, which declares the keys with their explanations and
//! defaults. If another crate uses a section as it is, the struct is in that crate, as [`Limits`]
//! is. The other sections have a module here, which converts them where that is needed.

mod environment;
mod explained;
mod flags;
mod log;
mod memcached;
mod redis;
mod replication;
mod resources;
mod security;
mod shared;
mod storage;
#[cfg(test)]
mod tests;
mod traces;
pub(crate) mod validation;

use std::borrow::Cow;
use std::path::{Path, PathBuf};

use cirrus_evaluator::ProcedureSettings;
use cirrus_http::HttpHosts;
use cirrus_platform::ResourceLimits;
use cirrus_proto::limits::{Limits, SqlLimits};
use cirrus_tls::{Files, Tls};
use figment::Figment;
use figment::providers::{Format as _, Serialized, Toml};
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize};

use self::environment::Environment;
use self::resources::Resources;

pub use self::environment::{ENVIRONMENT_PREFIX, UnknownVariable};
pub use self::flags::Flags;
pub use self::log::{LogFormat, LogSection};
pub use self::memcached::MemcachedSection;
pub use self::redis::RedisSection;
pub use self::replication::ReplicationSection;
pub use self::security::{AuditLevel, AuditSection, EncryptionSection, JwtSection, TlsSection};
pub use self::storage::StorageSection;
pub use self::traces::TracesSection;

/// All settings of a node. [`ServerConfig::default`] describes a one-node cluster on loopback.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct ServerConfig {
    /// This node's id, at least 1. Never reuse an id in a cluster. With `join`, the default is the
    /// id in the node's certificate. If neither `node_id` nor `join` is set, a node that has no
    /// data becomes node 1 of a new cluster, which other nodes can join later.
    #[schemars(example = 1)]
    pub node_id: Option<u64>,
    /// The address on which the node listens for gRPC requests, host:port. With port 0, the node
    /// chooses a free port.
    pub listen: String,
    /// The address on which the node listens for HTTP requests (keys, procedures, metrics and
    /// probes), host:port.
    pub http_listen: String,
    /// A second HTTP address, for end users, host:port. This address serves the API, but neither
    /// the console nor metrics. Empty: the node has no such address.
    pub http_public_listen: String,
    /// The gRPC address at which clients and other nodes reach this node. The default is the
    /// address in `listen`.
    #[schemars(example = "node-1.example:7100")]
    pub advertise: Option<String>,
    /// The HTTP address at which clients reach this node. Default: the host of `advertise` with the
    /// HTTP port.
    #[schemars(example = "node-1.example:7180")]
    pub http_advertise: Option<String>,
    /// Further host names by which HTTP clients may address this node. "localhost", IP addresses
    /// and the hosts in the node's own addresses are always allowed. A request to any other name
    /// gets status 403, so that other websites cannot reach the node through a visitor's browser.
    /// Requests for metrics and probes may use any name.
    #[serde(deserialize_with = "list_or_commas")]
    pub http_hosts: Vec<String>,
    /// The origins of web pages on other servers that may call this node (CORS), such as
    /// `https://app.example`.
    #[serde(deserialize_with = "list_or_commas")]
    pub http_origins: Vec<String>,
    /// The directory for the Raft log, the shards' state and the node's identity.
    pub data_dir: PathBuf,
    /// gRPC addresses of the cluster's nodes. This node's own address may be in the list. If this
    /// node has no data, it joins the cluster of these nodes.
    #[serde(deserialize_with = "list_or_commas")]
    pub join: Vec<String>,
    /// The number of nodes without data, including this node, that must reach each other through
    /// `join` before they create a cluster together. If all these nodes lose their disks, they
    /// create a new, empty cluster. 0: only `cirrus cluster init` creates a cluster, which is safe.
    pub expect: u32,
    /// The invitation that `cirrus node invite` has printed. A node without a certificate uses the
    /// invitation to get a certificate from the nodes in `join`.
    pub invitation: String,
    /// Lets anybody connect without TLS, even from other machines. Whoever reaches the node can
    /// then read and change everything.
    pub insecure: bool,
    /// Initial number of data shards, if this node creates a cluster: 1 to 1,024. Shards split
    /// automatically later. An existing cluster ignores this setting.
    pub shards: u32,
    /// The node's failure zone, such as its rack or availability zone: up to 63 letters, digits,
    /// `-`, `_` and `.`. The replicas of a shard are spread over as many zones as possible.
    #[serde(deserialize_with = "text_or_number")]
    pub zone: String,
    /// The feature level of a cluster that this node creates. This is no setting: only tests lower
    /// it, to get a cluster whose upgrade is not finalized.
    #[serde(skip)]
    pub founding_level: u32,
    /// How long a node that has been told to stop waits until the cluster can spare the node, in
    /// milliseconds. After this time, or after a second signal, the node stops anyway. 0: the node
    /// does not wait.
    pub stop_wait_ms: u64,
    /// How long a stopping node keeps serving after `/readyz` has begun to return 503, so that load
    /// balancers notice, in milliseconds. A second signal ends this pause. The only node of a
    /// cluster does not pause.
    pub stop_pause_ms: u64,
    /// The memory that the node may use, in MiB. The default sizes of caches and buffers follow
    /// this amount, but the amount is not a hard limit. Set it if the node shares its machine. 0:
    /// the limit of the node's container or service, or else the machine's memory.
    pub memory_mib: u64,
    /// Number of threads that serve requests and replicate data. 0: one thread for each CPU core
    /// that the node may use, but only one thread if there are two cores.
    pub worker_threads: usize,
    /// Maximum time for which a node's only worker thread polls for work before it sleeps, in
    /// microseconds. Polling lowers latency, but keeps a CPU core busy, so set 0 if CPU time is
    /// billed or throttled. 0: the thread never polls, which is the default if the node has a CPU
    /// quota. A node with several worker threads ignores this setting.
    pub idle_poll_us: u64,
    /// The node's TLS certificate.
    pub tls: TlsSection,
    /// An identity provider whose tokens (JWTs) the node accepts.
    pub jwt: JwtSection,
    /// The audit log, in which the node records which requests it has allowed and denied.
    pub audit: AuditSection,
    /// Encryption of users' data at rest. Either all nodes of a cluster use encryption from their
    /// first start on, or no node does. Encryption cannot be enabled later.
    pub encryption: EncryptionSection,
    /// Raft's timing, and how much of the Raft log is kept. Use the same values on all nodes.
    pub replication: ReplicationSection,
    /// Limits on requests and connections.
    pub limits: Limits,
    /// Settings for suspending harmful procedures, and for the log lines of procedures.
    pub procedures: ProcedureSettings,
    /// Limits on databases and the requests to them.
    pub sql: SqlLimits,
    /// The port for Redis's clients.
    pub redis: RedisSection,
    /// The port for memcached's clients.
    pub memcached: MemcachedSection,
    /// Sizes of RocksDB's caches and buffers, and the disk space that is kept free.
    pub storage: StorageSection,
    /// Settings for the node's log messages.
    pub log: LogSection,
    /// The export of traces to an OpenTelemetry collector.
    pub traces: TracesSection,
}

impl Default for ServerConfig {
    fn default() -> Self {
        ServerConfig {
            node_id: None,
            listen: "127.0.0.1:7100".to_owned(),
            http_listen: "127.0.0.1:7180".to_owned(),
            http_public_listen: String::new(),
            advertise: None,
            http_advertise: None,
            http_hosts: Vec::new(),
            http_origins: Vec::new(),
            data_dir: PathBuf::from("./cirrus-data"),
            join: Vec::new(),
            expect: 0,
            invitation: String::new(),
            insecure: false,
            shards: 1,
            zone: String::new(),
            founding_level: cirrus_proto::feature_level::MAX,
            stop_wait_ms: 60_000,
            stop_pause_ms: 5000,
            memory_mib: 0,
            worker_threads: 0,
            idle_poll_us: 200,
            tls: TlsSection::default(),
            jwt: JwtSection::default(),
            audit: AuditSection::default(),
            encryption: EncryptionSection::default(),
            replication: ReplicationSection::default(),
            limits: Limits::default(),
            procedures: ProcedureSettings::default(),
            sql: SqlLimits::default(),
            redis: RedisSection::default(),
            memcached: MemcachedSection::default(),
            storage: StorageSection::default(),
            log: LogSection::default(),
            traces: TracesSection::default(),
        }
    }
}

/// A configuration that cannot be used. The message names the key and where it was set.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// A file that cannot be read or parsed, an unknown key, or a value of the wrong type.
    #[error("configuration: {0}")]
    Unreadable(#[from] Box<figment::Error>),
    /// A value that is out of range, or conflicts with another.
    #[error("configuration: {field}: {problem}")]
    Invalid {
        /// The key, such as `replication.election_min_ms`.
        field: Cow<'static, str>,
        /// What is wrong with the value.
        problem: String,
    },
    /// A new node would not encrypt, and an unknown variable looks like an attempt to make it.
    #[error(
        "configuration: {0}: the data would not be encrypted, and encryption cannot be enabled \
         later. Correct the name before a cluster's first start, or unset the variable to run \
         without encryption"
    )]
    MisnamedEncryptionVariable(UnknownVariable),
}

impl ServerConfig {
    /// Returns the names by which this node may be addressed over HTTP, and the other servers whose
    /// pages may call it.
    pub(crate) fn accepted_hosts(&self) -> HttpHosts {
        let addresses = [
            Some(self.listen.as_str()),
            Some(&self.http_listen),
            self.advertise.as_deref(),
            self.http_advertise.as_deref(),
        ];
        HttpHosts::new(
            addresses.into_iter().flatten(),
            &self.http_hosts,
            &self.http_origins,
        )
    }

    /// Reads all layers, including the process's environment and its limits, and validates the
    /// result.
    pub fn load(file: Option<&Path>, flags: &Flags) -> Result<ServerConfig, ConfigError> {
        Self::from_layers(
            file,
            std::env::vars_os().filter_map(text_variable),
            flags,
            ResourceLimits::of_this_process(),
        )
    }

    /// Like [`ServerConfig::load`], but the environment and the limits are parameters.
    pub fn from_layers(
        file: Option<&Path>,
        environment: impl IntoIterator<Item = (String, String)>,
        flags: &Flags,
        limits: ResourceLimits,
    ) -> Result<ServerConfig, ConfigError> {
        let mut figment = Figment::new();
        if let Some(file) = file {
            // `Toml` would not say why the file cannot be read.
            #[allow(clippy::disallowed_methods)]
            std::fs::metadata(file).map_err(|error| {
                Box::new(figment::Error::from(format!(
                    "cannot read file {}: {error}",
                    file.display()
                )))
            })?;
            figment = figment.merge(Toml::file(file).search(false).required(true));
        }
        let environment = Environment::of(environment);
        figment = figment.merge(&environment);
        figment = figment.merge(Serialized::defaults(flags));

        // These flags belong to sections, so they are not serialized with the others.
        for (key, path) in [
            ("tls.dir", &flags.tls_dir),
            ("encryption.key_dir", &flags.key_dir),
        ] {
            if let Some(path) = path {
                figment = figment.merge(Serialized::default(key, path));
            }
        }
        let config = Self::extract(figment, limits)?;

        for variable in environment.unknown {
            if variable.is_about_encryption() && config.would_begin_unencrypted() {
                return Err(ConfigError::MisnamedEncryptionVariable(variable));
            }
        }
        Ok(config)
    }

    /// Whether this node has no data yet, and would store its first data without encryption.
    fn would_begin_unencrypted(&self) -> bool {
        // An unreadable directory gets its own error when the node opens it.
        let is_new = matches!(crate::directory_owner(&self.data_dir), Ok(None));
        is_new && self.encryption.sources(&self.data_dir).is_none()
    }

    /// Returns the `CIRRUS_*` variables of this process that have no effect.
    pub fn unknown_variables() -> Vec<UnknownVariable> {
        Environment::of(std::env::vars_os().filter_map(text_variable)).unknown
    }

    /// Puts the defaults below the other layers, finds the node's id, and validates the result.
    fn extract(layers: Figment, limits: ResourceLimits) -> Result<ServerConfig, ConfigError> {
        // The defaults depend on two settings, so the layers are read twice.
        let preliminary: ServerConfig = layers.extract().map_err(Box::new)?;
        let memory_mib = match preliminary.memory_mib {
            0 => limits.memory_bytes.map_or(0, |bytes| bytes >> 20),
            configured => configured,
        };
        let processors = match preliminary.worker_threads {
            0 => limits.processors,
            configured => configured,
        };

        let defaults = resources::defaults(Resources {
            memory_mib,
            processors,
            has_cpu_quota: limits.has_cpu_quota,
        });
        let mut config: ServerConfig = layers
            .join(Serialized::defaults(defaults))
            .extract()
            .map_err(Box::new)?;
        config.memory_mib = memory_mib;
        config.fill_in_node_id()?;

        validation::validate(&config)?;
        Ok(config)
    }

    /// Takes a missing id from the invitation, or for a node with `join`, from its certificate.
    fn fill_in_node_id(&mut self) -> Result<(), ConfigError> {
        let invalid = |field: &'static str, error: std::io::Error| ConfigError::Invalid {
            field: field.into(),
            problem: error.to_string(),
        };

        if !self.invitation.is_empty() {
            let invitation = cirrus_tls::invitation::decode(&self.invitation)
                .map_err(|error| invalid("invitation", error))?;
            self.node_id.get_or_insert(invitation.node_id);
        }
        if self.node_id.is_some() || self.join.is_empty() {
            return Ok(());
        }

        let files = self.tls_files();
        if files.has_certificate() {
            let tls = Tls::load(files).map_err(|error| invalid("tls.dir", error))?;
            self.node_id = tls
                .certificate()
                .and_then(|certificate| certificate.node_id());
        }
        Ok(())
    }

    /// Returns the directory with the node's certificate, which need not exist.
    pub fn tls_files(&self) -> Files {
        let is_named = !self.tls.dir.as_os_str().is_empty();
        Files::at(if is_named {
            self.tls.dir.clone()
        } else {
            self.data_dir.join("tls")
        })
    }
}

/// A fuzz target (crates/tools/fuzz).
#[doc(hidden)]
pub fn fuzz_file(contents: &[u8]) {
    let file = Toml::string(&String::from_utf8_lossy(contents));
    drop(ServerConfig::extract(
        Figment::from(file),
        ResourceLimits::default(),
    ));
}

/// Reads either a list, or a string in which commas separate the items.
fn list_or_commas<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<String>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged)]
    enum ListOrText {
        List(Vec<String>),
        Text(String),
    }
    let items = match ListOrText::deserialize(deserializer)? {
        ListOrText::List(items) => items,
        ListOrText::Text(text) => text.split(',').map(str::to_owned).collect(),
    };
    Ok(items
        .into_iter()
        .map(|item| item.trim().to_owned())
        .filter(|item| !item.is_empty())
        .collect())
}

/// Reads a name, which may look like a number.
fn text_or_number<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged)]
    enum TextOrNumber {
        Text(String),
        Number(u64),
    }
    Ok(match TextOrNumber::deserialize(deserializer)? {
        TextOrNumber::Text(text) => text,
        TextOrNumber::Number(number) => number.to_string(),
    })
}

fn text_variable(
    (name, value): (std::ffi::OsString, std::ffi::OsString),
) -> Option<(String, String)> {
    Some((name.into_string().ok()?, value.into_string().ok()?))
}
