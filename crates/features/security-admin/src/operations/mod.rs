//! The methods about security, each with the right that it needs.

pub(crate) mod access;
mod keys;

use std::sync::Arc;

use cirrus_gateway::Gateway;
use cirrus_limiter::Limiter;

use crate::{AuditLog, Security};

const AUDIT_SUBSCRIBERS_MAX: usize = 16;

/// What the methods about access use.
pub(crate) struct Service {
    security: Arc<Security>,
    audit: Arc<AuditLog>,
    audit_subscribers: Limiter,
}

impl Security {
    /// Registers the methods about roles, tokens, certificates, keys, erasures and the audit log.
    pub fn register(self: &Arc<Self>, gateway: &mut Gateway, audit: &Arc<AuditLog>) {
        let service = Service {
            security: self.clone(),
            audit: audit.clone(),
            audit_subscribers: Limiter::with_metric("audit followers", AUDIT_SUBSCRIBERS_MAX),
        };
        access::register(gateway, &Arc::new(service));
        keys::register(gateway, self);
    }
}
