//! Both ends of a TLS connection. New connections use the files as they were at the last reload.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use cirrus_platform::{Connector, Stream};
use futures::FutureExt as _;
use parking_lot::RwLock;
use rustls::client::Resumption;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use tokio::io::{AsyncRead, AsyncWrite, BufReader};
use tokio_rustls::server::TlsStream;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use crate::certificate::certificates;
use crate::files::Contents;
use crate::verifier::{NodeVerifier, provider};
use crate::{Certificate, Files, invalid};

/// Size of the buffer below TLS. Without it, rustls makes a system call for every 4 KiB that it
/// reads.
const READ_BUFFER_BYTES: usize = 16 * 1024;

/// The protocol of a node's port.
#[derive(Clone, Copy, Debug)]
pub enum Listener {
    /// gRPC and links.
    Grpc,
    /// HTTP/1.1.
    Http,
}

/// A process's certificate and the authorities that it trusts.
pub struct Tls {
    files: Files,
    loaded: RwLock<Arc<Loaded>>,
    /// Increases whenever other files are loaded.
    loads: AtomicU64,
}

struct Loaded {
    contents: Contents,
    certificate: Option<Certificate>,
    authorities: Vec<Certificate>,
    client: TlsConnector,
    client_verifier: Arc<dyn ClientCertVerifier>,
    /// By [`Listener`]; `None` without a certificate.
    servers: Option<[TlsAcceptor; 2]>,
}

/// The verified certificate of a connection's client.
#[derive(Debug)]
pub struct Certified {
    /// What it says.
    pub certificate: Certificate,
    chain: Vec<CertificateDer<'static>>,
    /// The value of `Tls::loads` at which the chain was last verified.
    verified_at: AtomicU64,
    accepted_at: UnixTime,
}

impl Tls {
    /// Reads the files.
    ///
    /// # Errors
    /// If they are unreadable, or do not fit together.
    pub fn load(files: Files) -> io::Result<Arc<Tls>> {
        let loaded = RwLock::new(Arc::new(Loaded::from(&files, files.read()?)?));
        Ok(Arc::new(Tls {
            files,
            loaded,
            loads: AtomicU64::new(0),
        }))
    }

    /// Reads the files again. Returns whether they have changed.
    ///
    /// # Errors
    /// Like [`Tls::load`], and if the new certificate names another holder. The earlier files then
    /// stay in use.
    pub fn reload(&self) -> io::Result<bool> {
        let contents = self.files.read()?;
        let before = self.loaded();
        if contents == before.contents {
            return Ok(false);
        }
        let loaded = Loaded::from(&self.files, contents)?;
        if let Some(own) = before
            .certificate
            .as_ref()
            .filter(|own| own.node_id().is_some())
        {
            let path = self.files.path().display();
            if loaded
                .certificate
                .as_ref()
                .is_none_or(|new| new.names != own.names)
            {
                return Err(invalid(format!(
                    "{path}: the new certificate names another node or cluster"
                )));
            }
            let chain = certificates(&loaded.contents.chain)?;
            loaded.verify(&chain, UnixTime::now()).map_err(|error| {
                invalid(format!("{path}: the new certificate is invalid: {error}"))
            })?;
        }
        *self.loaded.write() = Arc::new(loaded);
        self.loads.fetch_add(1, Ordering::Release);
        Ok(true)
    }

    fn loaded(&self) -> Arc<Loaded> {
        self.loaded.read().clone()
    }

    /// Returns the directory.
    pub fn files(&self) -> &Files {
        &self.files
    }

    /// Returns the own certificate.
    pub fn certificate(&self) -> Option<Certificate> {
        self.loaded().certificate.clone()
    }

    /// Returns the trusted authorities, and their PEM.
    pub fn authorities(&self) -> (Vec<Certificate>, String) {
        let loaded = self.loaded();
        (
            loaded.authorities.clone(),
            loaded.contents.authorities.clone(),
        )
    }

    /// Answers a client's handshake. Also returns its certificate, if it has sent one.
    ///
    /// # Errors
    /// If the handshake fails, for example because the client's certificate is not valid.
    pub async fn accept<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        listener: Listener,
        stream: S,
    ) -> io::Result<(TlsStream<BufReader<S>>, Option<Certified>)> {
        let verified_at = AtomicU64::new(self.loads.load(Ordering::Acquire));
        let loaded = self.loaded();
        let servers = loaded
            .servers
            .as_ref()
            .ok_or_else(|| invalid("a server needs a certificate"))?;
        let stream = servers[listener as usize]
            .accept(BufReader::with_capacity(READ_BUFFER_BYTES, stream))
            .await?;
        let Some(chain @ [own, ..]) = stream.get_ref().1.peer_certificates() else {
            return Ok((stream, None));
        };
        let certified = Certified {
            certificate: Certificate::from_der(own)?,
            chain: chain.to_vec(),
            verified_at,
            accepted_at: UnixTime::now(),
        };
        Ok((stream, Some(certified)))
    }

    /// Whether the authority of a connection's certificate is still trusted. This is cheap unless
    /// the files have changed.
    pub fn still_trusts(&self, certified: &Certified) -> bool {
        let loads = self.loads.load(Ordering::Acquire);
        certified.verified_at.load(Ordering::Relaxed) == loads || {
            let is_valid = self
                .loaded()
                .verify(&certified.chain, certified.accepted_at)
                .is_ok();
            certified
                .verified_at
                .store(if is_valid { loads } else { u64::MAX }, Ordering::Relaxed);
            is_valid
        }
    }

    /// Returns a node's connector. With `or_plain`, it falls back to plain TCP if the other side
    /// does not speak TLS.
    pub fn node_connector(self: &Arc<Self>, or_plain: bool) -> Connector {
        let tls = Arc::clone(self);
        Connector::new(Arc::new(move |address, node_id| {
            let loaded = tls.loaded();
            async move {
                match loaded.connect(&address, node_id).await {
                    Err(error) if or_plain && error.kind() == io::ErrorKind::Unsupported => {
                        Ok(Box::new(Connector::default().connect(&address).await?)
                            as Box<dyn Stream>)
                    }
                    other => other,
                }
            }
            .boxed()
        }))
    }

    /// Returns a client's connector. It reloads the files for each connection, so that they can be
    /// renewed while the program runs.
    pub fn client_connector(self: &Arc<Self>) -> Connector {
        let tls = Arc::clone(self);
        Connector::new(Arc::new(move |address, node_id| {
            let reloaded = tls.reload();
            let loaded = tls.loaded();
            async move {
                loaded
                    .connect(&address, node_id)
                    .await
                    .map_err(|error| match reloaded {
                        Ok(_) => error,
                        Err(problem) => {
                            io::Error::new(error.kind(), format!("{error} (and {problem})"))
                        }
                    })
            }
            .boxed()
        }))
    }
}

impl Loaded {
    fn from(files: &Files, contents: Contents) -> io::Result<Loaded> {
        Loaded::new(contents)
            .map_err(|error| invalid(format!("{}: {error}", files.path().display())))
    }

    fn new(contents: Contents) -> io::Result<Loaded> {
        let provider = Arc::new(provider());
        let mut roots = RootCertStore::empty();
        let mut authorities = Vec::new();
        for authority in certificates(&contents.authorities)? {
            authorities.push(Certificate::from_der(&authority)?);
            roots.add(authority).map_err(invalid)?;
        }
        if roots.is_empty() {
            return Err(invalid("ca.crt contains no certificate"));
        }
        let own = (!contents.chain.is_empty())
            .then(|| certified_key(&contents, &provider))
            .transpose()?;
        let certificate = own
            .as_ref()
            .map(|own| Certificate::from_der(&own.cert[0]))
            .transpose()?;
        let own = own.map(|own| Arc::new(SingleCertAndKey::from(own)));
        let cluster_id = certificate
            .iter()
            .chain(&authorities)
            .find_map(Certificate::cluster_id)
            .map(str::to_owned);
        let roots = Arc::new(roots);
        let algorithms = provider.signature_verification_algorithms;

        let client = ClientConfig::builder_with_provider(provider.clone())
            .with_safe_default_protocol_versions();
        let verifier = Arc::new(NodeVerifier {
            roots: roots.clone(),
            cluster_id,
            algorithms,
        });
        let client = client
            .map_err(invalid)?
            .dangerous()
            .with_custom_certificate_verifier(verifier);
        let mut client = match &own {
            Some(own) => client.with_client_cert_resolver(own.clone()),
            None => client.with_no_client_auth(),
        };
        client.alpn_protocols = vec![b"h2".to_vec()];
        // A resumed session would skip the check of certificates that have expired since.
        client.resumption = Resumption::disabled();

        let client_verifier = WebPkiClientVerifier::builder_with_provider(roots, provider.clone());
        // Without hints, a client also sends a certificate from an authority that this node only
        // knows through a cross certificate.
        let client_verifier = client_verifier
            .clear_root_hint_subjects()
            .allow_unauthenticated();
        let client_verifier = client_verifier.build().map_err(invalid)?;
        let server = |own: &Arc<SingleCertAndKey>, protocol: &[u8]| {
            let server = ServerConfig::builder_with_provider(provider.clone())
                .with_safe_default_protocol_versions();
            let server = server
                .map_err(invalid)?
                .with_client_cert_verifier(client_verifier.clone());
            let mut server = server.with_cert_resolver(own.clone());
            server.alpn_protocols = vec![protocol.to_vec()];
            server.session_storage = Arc::new(NoServerSessionStorage {});
            server.send_tls13_tickets = 0;
            io::Result::Ok(TlsAcceptor::from(Arc::new(server)))
        };
        let servers = own
            .map(|own| io::Result::Ok([server(&own, b"h2")?, server(&own, b"http/1.1")?]))
            .transpose()?;
        Ok(Loaded {
            contents,
            certificate,
            authorities,
            client: Arc::new(client).into(),
            client_verifier,
            servers,
        })
    }

    fn verify(&self, chain: &[CertificateDer<'_>], at: UnixTime) -> io::Result<()> {
        let (own, intermediates) = chain
            .split_first()
            .ok_or_else(|| invalid("there is no certificate"))?;
        self.client_verifier
            .verify_client_cert(own, intermediates, at)
            .map(drop)
            .map_err(invalid)
    }

    /// Fails with `Unsupported` if the other side does not speak TLS.
    async fn connect(&self, address: &str, node_id: Option<u64>) -> io::Result<Box<dyn Stream>> {
        let host = address
            .rsplit_once(':')
            .map_or(address, |(host, _)| host)
            .trim_matches(['[', ']']);
        let name = ServerName::try_from(host.to_owned()).map_err(invalid)?;
        let socket = BufReader::with_capacity(
            READ_BUFFER_BYTES,
            Connector::default().connect(address).await?,
        );
        let stream = self.client.connect(name, socket).await.map_err(|error| {
            match error
                .get_ref()
                .and_then(|inner| inner.downcast_ref::<rustls::Error>())
            {
                Some(rustls::Error::InvalidMessage(_)) | None => io::Error::new(
                    io::ErrorKind::Unsupported,
                    format!("the node does not answer with TLS: {error}"),
                ),
                Some(_) => io::Error::new(error.kind(), format!("TLS: {error}")),
            }
        })?;
        if let Some(expected) = node_id {
            let own = stream
                .get_ref()
                .1
                .peer_certificates()
                .and_then(<[_]>::first);
            let reached = own
                .map(|own| Certificate::from_der(own))
                .transpose()?
                .and_then(|own| own.node_id());
            if reached != node_id {
                let reached = reached.unwrap_or_default();
                return Err(invalid(format!(
                    "{address} has the certificate of node {reached}, not of node {expected}"
                )));
            }
        }
        Ok(Box::new(stream))
    }
}

/// Returns the certificate with its key. While they are being replaced, the key file has both the
/// old and the new key.
fn certified_key(contents: &Contents, provider: &CryptoProvider) -> io::Result<CertifiedKey> {
    let chain = certificates(&contents.chain)?;
    if chain.is_empty() {
        return Err(invalid("tls.crt contains no certificate"));
    }
    let mut keys = PrivateKeyDer::pem_slice_iter(contents.keys.as_bytes()).flatten();
    keys.find_map(|key| CertifiedKey::from_der(chain.clone(), key, provider).ok())
        .ok_or_else(|| invalid("tls.key does not contain the key of tls.crt"))
}
