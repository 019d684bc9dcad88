//! A certificate for browsers, from any authority. It need not name a node, and clients are not
//! asked for theirs, since a browser would show its user a dialog.

use std::io;
use std::sync::Arc;

use parking_lot::RwLock;
use rustls::ServerConfig;
use rustls::sign::SingleCertAndKey;
use tokio::io::{AsyncRead, AsyncWrite, BufReader};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use crate::files::Contents;
use crate::tls::{READ_BUFFER_BYTES, certified_key};
use crate::verifier::provider;
use crate::{Certificate, Files, invalid};

/// The server's end of TLS with an ordinary web certificate.
pub struct WebCertificate {
    files: Files,
    loaded: RwLock<Loaded>,
}

struct Loaded {
    contents: Contents,
    certificate: Certificate,
    acceptor: TlsAcceptor,
}

impl WebCertificate {
    /// Reads `tls.crt` and `tls.key`.
    ///
    /// # Errors
    /// If they are unreadable, or do not fit together.
    pub fn load(files: Files) -> io::Result<Arc<WebCertificate>> {
        let contents = files.read_without_authorities()?;
        let loaded = RwLock::new(Loaded::new(&files, contents)?);
        Ok(Arc::new(WebCertificate { files, loaded }))
    }

    /// Reads the files again. Returns whether they have changed.
    ///
    /// # Errors
    /// Like [`WebCertificate::load`]. The earlier files then stay in use.
    pub fn reload(&self) -> io::Result<bool> {
        let contents = self.files.read_without_authorities()?;
        if contents == self.loaded.read().contents {
            return Ok(false);
        }

        let loaded = Loaded::new(&self.files, contents)?;
        *self.loaded.write() = loaded;
        Ok(true)
    }

    /// Returns the certificate that is in use.
    pub fn certificate(&self) -> Certificate {
        self.loaded.read().certificate.clone()
    }

    /// Answers a client's handshake.
    ///
    /// # Errors
    /// If the handshake fails.
    pub async fn accept<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        stream: S,
    ) -> io::Result<TlsStream<BufReader<S>>> {
        let acceptor = self.loaded.read().acceptor.clone();
        let buffered = BufReader::with_capacity(READ_BUFFER_BYTES, stream);
        acceptor.accept(buffered).await
    }
}

impl Loaded {
    fn new(files: &Files, contents: Contents) -> io::Result<Loaded> {
        let provider = Arc::new(provider());
        let key = certified_key(&contents, &provider)
            .map_err(|error| invalid(format!("{}: {error}", files.path().display())))?;
        let certificate = Certificate::from_der(&key.cert[0])?;

        let mut config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(invalid)?
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(SingleCertAndKey::from(key)));
        config.alpn_protocols = vec![b"http/1.1".to_vec()];

        let acceptor = TlsAcceptor::from(Arc::new(config));
        Ok(Loaded {
            contents,
            certificate,
            acceptor,
        })
    }
}
