//! Finds the credentials of a request in its HTTP headers and its connection.

use cirrus_gateway::Credentials;
use cirrus_proto::internal::v1::Caller;
use cirrus_proto::{CALLER_METADATA, Failure, NODE_METADATA, TOKEN_METADATA};
use cirrus_tls::Certificate;
use http::header::AUTHORIZATION;
use http::{HeaderMap, HeaderName, HeaderValue};
use prost::Message as _;
use tonic::metadata::MetadataMap;

use super::state::ConnectionState;

/// A request's headers, and its connection unless that is simulated.
pub struct HeaderCredentials<'a> {
    /// The request's headers.
    pub headers: &'a HeaderMap,
    /// `None` in a simulation.
    pub connection: Option<&'a ConnectionState>,
}

impl Credentials for HeaderCredentials<'_> {
    fn is_encrypted(&self) -> bool {
        self.connection
            .is_some_and(|connection| connection.tls.get().is_some())
    }

    fn certificate(&self) -> Option<&Certificate> {
        self.connection?.certificate()
    }

    fn authorization(&self) -> Option<&[u8]> {
        const TOKEN: HeaderName = HeaderName::from_static(TOKEN_METADATA);
        self.headers
            .get(AUTHORIZATION)
            .or_else(|| self.headers.get(TOKEN))
            .map(HeaderValue::as_bytes)
    }

    fn stated_node_id(&self) -> Option<&[u8]> {
        self.headers.get(NODE_METADATA).map(HeaderValue::as_bytes)
    }

    fn forwarded_caller(&self) -> Result<Option<Caller>, Failure> {
        if !self.headers.contains_key(CALLER_METADATA) {
            return Ok(None);
        }

        // `MetadataMap` decodes the Base64 of binary headers.
        let metadata = MetadataMap::from_headers(self.headers.clone());
        let unreadable = || Failure::invalid_field(CALLER_METADATA, "is unreadable");
        let header = metadata.get_bin(CALLER_METADATA).ok_or_else(unreadable)?;
        let encoded = header.to_bytes().map_err(|_| unreadable())?;
        let caller = Caller::decode(encoded).map_err(|_| unreadable())?;
        Ok(Some(caller))
    }
}
