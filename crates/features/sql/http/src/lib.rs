//! Two other systems' protocols for SQL, on the port for HTTP.
//!
//! | module | serves |
//! | --- | --- |
//! | [`libsql`] | libSQL's protocol, which ORMs speak |
//! | [`sphivedb`] | SPHiveDB's JSON-RPC |
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]
// The future of a request contains those of the gateway.
#![recursion_limit = "256"]

pub mod libsql;
pub mod sphivedb;

use std::sync::{Arc, OnceLock};

use cirrus_http::Ingress;
use cirrus_proto::Failure;
use cirrus_security_admin::Security;
use cirrus_sql_service::SqlService;

/// What the handlers of both protocols share. It exists before the node has started.
pub struct SqlIngress {
    ingress: Arc<Ingress>,
    /// Maximum size of a request of SPHiveDB, in bytes.
    body_bytes_max: usize,
    services: OnceLock<Services>,
}

struct Services {
    sql: Arc<SqlService>,
    security: Arc<Security>,
}

impl SqlIngress {
    /// `body_bytes_max` limits the requests of SPHiveDB.
    pub fn new(ingress: &Arc<Ingress>, body_bytes_max: usize) -> Arc<SqlIngress> {
        Arc::new(SqlIngress {
            ingress: ingress.clone(),
            body_bytes_max,
            services: OnceLock::new(),
        })
    }

    /// Attaches the started node's services. Call this before [`Ingress::open`].
    pub fn open(&self, sql: Arc<SqlService>, security: Arc<Security>) {
        self.services.get_or_init(|| Services { sql, security });
    }

    /// Returns the services for a request that the ingress has let in.
    fn services(&self) -> Result<&Services, Failure> {
        self.services
            .get()
            .ok_or_else(|| Failure::bug("the port was opened before its service for SQL"))
    }
}
