//! Shows a connection's certificate, password or token to the gateway.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use cirrus_limiter::Tenant;
use cirrus_proto::Failure;
use cirrus_proto::internal::v1::Caller;
use cirrus_tls::Certificate;

use crate::{Authenticated, Credentials, Gateway};

/// What a listener knows about a connection. The defaults describe one without TLS.
pub trait Transport: Sync {
    /// Whether the connection uses TLS.
    fn is_encrypted(&self) -> bool {
        false
    }

    /// Returns the certificate that TLS has verified.
    fn certificate(&self) -> Option<&Certificate> {
        None
    }

    /// Learns whose connection this is.
    fn authenticated(&self, _tenant: Tenant) {}
}

impl Transport for () {}

struct Login<'t> {
    transport: &'t dyn Transport,
    /// The secret, in the form of the header `authorization`.
    header: Option<Vec<u8>>,
}

/// Authenticates a connection, and tells its transport whose it is. `secret` is an account and its
/// password. The account `_token`, and Redis's `default`, take a token in place of a password.
pub(super) async fn log_in(
    gateway: &Gateway,
    transport: &dyn Transport,
    protocol: &str,
    secret: Option<[&[u8]; 2]>,
) -> Result<Authenticated, Failure> {
    let header = secret.map(|secret| match secret {
        [b"_token" | b"default", token] => [b"Bearer ", token].concat(),
        pair => format!("Basic {}", BASE64_STANDARD.encode(pair.join(&b':'))).into_bytes(),
    });
    let login = Login { transport, header };
    let client = gateway.authenticate(&login, protocol).await?;
    transport.authenticated(client.tenant());
    Ok(client)
}

impl Credentials for Login<'_> {
    fn is_encrypted(&self) -> bool {
        self.transport.is_encrypted()
    }

    fn certificate(&self) -> Option<&Certificate> {
        self.transport.certificate()
    }

    fn authorization(&self) -> Option<&[u8]> {
        self.header.as_deref()
    }

    fn stated_node_id(&self) -> Option<&[u8]> {
        None
    }

    fn forwarded_caller(&self) -> Result<Option<Caller>, Failure> {
        Ok(None)
    }
}
