//! What a client shows to prove who it is.

use std::path::PathBuf;
use std::sync::Arc;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use cirrus_proto::{Failure, TOKEN_METADATA, TOKEN_PREFIX};
use cirrus_tls::{Files, Tls};
use http::header::AUTHORIZATION;
use http::{HeaderName, HeaderValue};
use parking_lot::RwLock;
use tonic::service::Interceptor;
use tonic::{Request, Status};

use crate::{ClientConfig, ClientError};

/// A client's credentials. A token counts before a password, and both count before a certificate.
#[derive(Clone, Default)]
pub struct Credentials {
    /// Turns TLS on: a directory with `ca.crt`, and perhaps with the client's `tls.crt` and
    /// `tls.key`. It may also be `ca.crt` itself.
    pub directory: Option<PathBuf>,
    /// One of the cluster's tokens, or a JWT.
    pub token: Option<String>,
    /// An account's name and its password.
    pub password: Option<(String, String)>,
}

impl std::fmt::Debug for Credentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Credentials")
            .field("directory", &self.directory)
            .finish_non_exhaustive()
    }
}

impl Credentials {
    /// Reads CIRRUS_CREDENTIALS, CIRRUS_TOKEN, and CIRRUS_ACCOUNT with CIRRUS_PASSWORD.
    pub fn from_environment() -> Credentials {
        let non_empty = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
        Credentials {
            directory: non_empty("CIRRUS_CREDENTIALS").map(PathBuf::from),
            // An empty token is kept, so that it is refused later. If a script has failed to get a
            // token, it must not go on with the rights of a certificate.
            token: std::env::var("CIRRUS_TOKEN").ok(),
            password: non_empty("CIRRUS_ACCOUNT")
                .map(|account| (account, non_empty("CIRRUS_PASSWORD").unwrap_or_default())),
        }
    }
}

/// The header with the token or the password of all requests. Clones share it, so a program can
/// replace a token before it expires.
#[derive(Clone, Default)]
pub struct Authorization(Arc<RwLock<Current>>);

#[derive(Default)]
struct Current {
    header: Option<(HeaderName, HeaderValue)>,
    version: u64,
}

impl std::fmt::Debug for Authorization {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Authorization").finish_non_exhaustive()
    }
}

impl Authorization {
    /// Makes all later requests carry a token.
    ///
    /// # Errors
    /// If the text cannot be a token.
    pub fn set_token(&self, token: &str) -> Result<(), ClientError> {
        let token = token.trim();
        if token.is_empty() {
            let problem = "is empty; to use no token, unset CIRRUS_TOKEN";
            return Err(Failure::invalid_field("token", problem).into());
        }

        let is_cluster_token = token.starts_with(TOKEN_PREFIX);
        let name = if is_cluster_token {
            HeaderName::from_static(TOKEN_METADATA)
        } else {
            AUTHORIZATION
        };
        self.set(name, &format!("Bearer {token}"))
    }

    fn set(&self, name: HeaderName, text: &str) -> Result<(), ClientError> {
        let mut value = HeaderValue::from_str(text).map_err(|_| {
            Failure::invalid_field(
                "token",
                "contains a control character; copy the token again, without line breaks",
            )
        })?;
        // A sensitive value is never compressed.
        value.set_sensitive(name == AUTHORIZATION);

        let mut current = self.0.write();
        current.header = Some((name, value));
        current.version += 1;
        Ok(())
    }

    pub(crate) fn header(&self) -> Option<(HeaderName, HeaderValue)> {
        self.0.read().header.clone()
    }

    /// Returns a number that grows whenever the header is replaced.
    pub(crate) fn version(&self) -> u64 {
        self.0.read().version
    }
}

/// Adds the header to the requests of a client that tonic has generated.
impl Interceptor for Authorization {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some((name, value)) = self.header() {
            request.metadata_mut().as_mut().insert(name, value);
        }
        Ok(request)
    }
}

impl ClientConfig {
    /// Returns the settings for a client with these credentials.
    ///
    /// # Errors
    /// If the files are unreadable, or do not fit together.
    pub fn with_credentials(
        mut self,
        credentials: &Credentials,
    ) -> Result<ClientConfig, ClientError> {
        if let Some(directory) = &credentials.directory {
            let tls = Tls::load(Files::at(directory))
                .map_err(|error| Failure::invalid_field("credentials", error))?;
            self.connector = tls.client_connector();
        }

        // Clones of these settings share the old header, and must keep it.
        self.authorization = Authorization::default();
        match (&credentials.token, &credentials.password) {
            (Some(token), _) => self.authorization.set_token(token)?,
            (None, Some((account, password))) => {
                let encoded = BASE64_STANDARD.encode(format!("{account}:{password}"));
                self.authorization
                    .set(AUTHORIZATION, &format!("Basic {encoded}"))?;
            }
            (None, None) => {}
        }
        Ok(self)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn only_the_clusters_tokens_may_be_compressed_and_no_secret_is_printed() {
        let token = |text: &str| Credentials {
            token: Some(text.to_owned()),
            ..Credentials::default()
        };
        let password = Credentials {
            password: Some(("ada".to_owned(), "secret".to_owned())),
            ..Credentials::default()
        };
        for (credentials, is_compressed) in [
            (token("cirrus_token_secret"), true),
            (token("a.secret.jwt"), false),
            (password, false),
        ] {
            let config = ClientConfig::new(["node:7100"])
                .with_credentials(&credentials)
                .unwrap();
            let (name, value) = config.authorization.header().unwrap();
            assert_eq!(
                (name == AUTHORIZATION, value.is_sensitive()),
                (!is_compressed, !is_compressed)
            );
            assert!(!format!("{config:?} {credentials:?}").contains("secret"));
        }
    }
}
