//! Checks a server's certificate.
//!
//! A node's address may change at any time, so it proves nothing. If the cluster is known, the
//! certificate must name a node of that cluster instead. Only a client that trusts another
//! authority and has no certificate compares host names, like any other TLS client.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{
    CryptoProvider, WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature,
};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{DigitallySignedStruct, Error, RootCertStore, SignatureScheme};

use crate::Certificate;

/// Returns the only crypto provider.
// rustls prefers AWS-LC, whose build takes minutes.
#[allow(deprecated)]
pub(crate) fn provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}

#[derive(Debug)]
pub(crate) struct NodeVerifier {
    pub(crate) roots: Arc<RootCertStore>,
    pub(crate) cluster_id: Option<String>,
    pub(crate) algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for NodeVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let parsed = ParsedCertificate::try_from(end_entity)?;
        verify_server_cert_signed_by_trust_anchor(
            &parsed,
            &self.roots,
            intermediates,
            now,
            self.algorithms.all,
        )?;

        let certificate =
            Certificate::from_der(end_entity).map_err(|error| Error::General(error.to_string()))?;
        if certificate.node_id().is_none() {
            return Err(Error::General(
                "the server's certificate is not the certificate of a Cirrus node; check the \
                 endpoint's address"
                    .to_owned(),
            ));
        }

        match self.cluster_id.as_deref() {
            Some(expected) if certificate.cluster_id() != Some(expected) => {
                let problem = format!(
                    "the node does not belong to cluster {expected}; check the endpoints, and \
                     that your credentials are for the cluster that you want"
                );
                return Err(Error::General(problem));
            }
            // A node's address may change, so its cluster counts instead of its host name.
            Some(_) => {}
            None => verify_server_name(&parsed, name)?,
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
