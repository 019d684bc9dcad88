//! Both ends of a TLS connection. New connections use the files as they were at the last reload.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use cirrus_platform::{Connector, Stream};
use futures::FutureExt as _;
use parking_lot::{Mutex, RwLock};
use rustls::client::Resumption;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{CertificateError, ClientConfig, RootCertStore, ServerConfig};
use tokio::io::{AsyncRead, AsyncWrite, BufReader};
use tokio_rustls::server::TlsStream;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use crate::certificate::certificates;
use crate::clients::{ClientCertificate, ClientCertificates, InUse};
use crate::files::Contents;
use crate::verifier::{NodeVerifier, provider};
use crate::{Certificate, Files, Holder, invalid};

/// Size of the buffer below TLS. Without it, rustls makes a system call for every 4 KiB that it
/// reads.
pub(crate) const READ_BUFFER_BYTES: usize = 16 * 1024;

/// In place of a number of loads: the chain has failed its last verification.
const NOT_VERIFIED: u64 = u64::MAX;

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
    clients: Mutex<ClientCertificates>,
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
    /// Only for the certificate of an account.
    _in_use: Option<InUse>,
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
            clients: Mutex::default(),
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
        if let Some(previous) = &before.certificate
            && previous.node_id().is_some()
        {
            self.check_node_renewal(previous, &loaded)?;
        }

        *self.loaded.write() = Arc::new(loaded);
        self.loads.fetch_add(1, Ordering::Release);
        Ok(true)
    }

    /// Checks that newly loaded files have a valid certificate for the same node as before.
    fn check_node_renewal(&self, previous: &Certificate, loaded: &Loaded) -> io::Result<()> {
        let path = self.files.path().display();
        let renewed = loaded.certificate.as_ref();
        let has_same_holder = renewed.is_some_and(|renewed| renewed.names == previous.names);
        if !has_same_holder {
            return Err(invalid(format!(
                "{path}: the new certificate names another node or cluster; install a \
                 certificate that was issued for this node"
            )));
        }

        let chain = certificates(&loaded.contents.chain)?;
        loaded
            .verify(&chain, UnixTime::now())
            .map_err(|error| invalid(format!("{path}: the new certificate is invalid: {error}")))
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
        // Read the counter before the files, so that a reload in between causes another check.
        let verified_at = AtomicU64::new(self.loads.load(Ordering::Acquire));
        let loaded = self.loaded();
        let servers = loaded.servers.as_ref().ok_or_else(|| {
            invalid(
                "a server needs a certificate; put tls.crt and tls.key into the node's TLS \
                 directory",
            )
        })?;
        let stream = servers[listener as usize]
            .accept(BufReader::with_capacity(READ_BUFFER_BYTES, stream))
            .await
            .inspect_err(|error| self.note_failed_handshake(error))?;

        let (_, connection) = stream.get_ref();
        let Some(chain @ [end_entity, ..]) = connection.peer_certificates() else {
            return Ok((stream, None));
        };
        let certificate = Certificate::from_der(end_entity)?;
        let certified = Certified {
            _in_use: self.note_use(&certificate),
            certificate,
            chain: chain.to_vec(),
            verified_at,
            accepted_at: UnixTime::now(),
        };
        Ok((stream, Some(certified)))
    }

    fn note_use(&self, certificate: &Certificate) -> Option<InUse> {
        let Some((_, Holder::Account { name, epoch })) = &certificate.names else {
            return None;
        };
        let mut clients = self.clients.lock();
        Some(clients.note(name, *epoch, certificate.expires_at_ms, now_ms()))
    }

    fn note_failed_handshake(&self, error: &io::Error) {
        if let Some(rustls::Error::InvalidCertificate(problem)) = tls_error(error)
            && let CertificateError::ExpiredContext { not_after, .. } = problem
        {
            self.note_refusal(not_after.as_secs() * 1000);
        }
    }

    /// Records that a client was refused, whose certificate ends at this time in Unix milliseconds.
    /// That only counts for a certificate that this node has accepted before, and that has expired.
    pub fn note_refusal(&self, expires_at_ms: u64) {
        self.clients.lock().note_refusal(expires_at_ms, now_ms());
    }

    /// Returns the accounts' certificates that clients use with this node, in the order of their
    /// expiry. An open connection only counts as a use when this is called, so call it regularly.
    pub fn refresh_client_certificates(&self) -> Vec<ClientCertificate> {
        self.clients.lock().refresh(now_ms())
    }

    /// Whether the authority of a connection's certificate is still trusted. This is cheap unless
    /// the files have changed.
    pub fn still_trusts(&self, certified: &Certified) -> bool {
        let loads = self.loads.load(Ordering::Acquire);
        if certified.verified_at.load(Ordering::Relaxed) == loads {
            return true;
        }

        // Only the authority is in question, so verify for the time of the handshake.
        let is_valid = self
            .loaded()
            .verify(&certified.chain, certified.accepted_at)
            .is_ok();
        let verified_at = if is_valid { loads } else { NOT_VERIFIED };
        certified.verified_at.store(verified_at, Ordering::Relaxed);
        is_valid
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
                let connected = loaded.connect(&address, node_id).await;
                // A failed reload leaves the earlier files in use, so it is only reported if these
                // do not work.
                match (connected, reloaded) {
                    (Err(error), Err(problem)) => {
                        let text = format!("{error} (and {problem})");
                        Err(io::Error::new(error.kind(), text))
                    }
                    (connected, _) => connected,
                }
            }
            .boxed()
        }))
    }
}

impl Loaded {
    /// Like [`Self::new`], but an error names the directory.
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
            return Err(invalid(
                "ca.crt contains no certificate; copy the cluster's ca.crt again",
            ));
        }

        // A client may have no certificate.
        let mut certificate = None;
        let mut identity = None;
        if !contents.chain.is_empty() {
            let key = certified_key(&contents, &provider)?;
            certificate = Some(Certificate::from_der(&key.cert[0])?);
            identity = Some(Arc::new(SingleCertAndKey::from(key)));
        }

        // Without a certificate that names the cluster, an authority may name it.
        let cluster_id = certificate
            .iter()
            .chain(&authorities)
            .find_map(Certificate::cluster_id)
            .map(str::to_owned);
        let roots = Arc::new(roots);
        let node_verifier = NodeVerifier {
            roots: roots.clone(),
            cluster_id,
            algorithms: provider.signature_verification_algorithms,
        };
        let client = client_config(&provider, node_verifier, identity.as_ref())?;

        // Without hints, a client also sends a certificate from an authority that this node only
        // knows through a cross certificate.
        let client_verifier = WebPkiClientVerifier::builder_with_provider(roots, provider.clone())
            .clear_root_hint_subjects()
            .allow_unauthenticated()
            .build()
            .map_err(invalid)?;
        let servers = match &identity {
            Some(identity) => Some([
                acceptor(&provider, &client_verifier, identity, b"h2")?,
                acceptor(&provider, &client_verifier, identity, b"http/1.1")?,
            ]),
            None => None,
        };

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
        let (end_entity, intermediates) = chain
            .split_first()
            .ok_or_else(|| invalid("there is no certificate"))?;
        self.client_verifier
            .verify_client_cert(end_entity, intermediates, at)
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
        let handshake = self.client.connect(name, socket);
        let stream = handshake.await.map_err(handshake_error)?;

        if let Some(expected) = node_id {
            let (_, connection) = stream.get_ref();
            let reached = match connection.peer_certificates() {
                Some([end_entity, ..]) => Certificate::from_der(end_entity)?.node_id(),
                _ => None,
            };
            if reached != Some(expected) {
                let reached = reached.unwrap_or_default();
                return Err(invalid(format!(
                    "the peer has the certificate of node {reached}, not of node {expected}; \
                     check the nodes' addresses and TLS directories"
                )));
            }
        }
        Ok(Box::new(stream))
    }
}

/// Returns the time by which TLS judges certificates, in Unix milliseconds.
fn now_ms() -> u64 {
    UnixTime::now().as_secs() * 1000
}

fn tls_error(error: &io::Error) -> Option<&rustls::Error> {
    error.get_ref()?.downcast_ref()
}

/// Explains why a client's handshake has failed. If the other side has sent something other than
/// TLS, or the connection itself has failed, the kind is `Unsupported`.
fn handshake_error(error: io::Error) -> io::Error {
    match tls_error(&error) {
        Some(rustls::Error::InvalidMessage(_)) | None => io::Error::new(
            io::ErrorKind::Unsupported,
            format!("the node does not answer with TLS (is TLS enabled on that port?): {error}"),
        ),
        Some(_) => io::Error::new(error.kind(), format!("TLS: {error}")),
    }
}

/// Returns the settings for connections to nodes.
fn client_config(
    provider: &Arc<CryptoProvider>,
    verifier: NodeVerifier,
    identity: Option<&Arc<SingleCertAndKey>>,
) -> io::Result<ClientConfig> {
    let builder = ClientConfig::builder_with_provider(provider.clone())
        .with_safe_default_protocol_versions()
        .map_err(invalid)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier));
    let mut config = match identity {
        Some(identity) => builder.with_client_cert_resolver(identity.clone()),
        None => builder.with_no_client_auth(),
    };

    config.alpn_protocols = vec![b"h2".to_vec()];
    // A resumed session would skip the check of certificates that have expired since.
    config.resumption = Resumption::disabled();
    Ok(config)
}

/// Returns the server's end for a port that speaks `protocol`.
fn acceptor(
    provider: &Arc<CryptoProvider>,
    client_verifier: &Arc<dyn ClientCertVerifier>,
    identity: &Arc<SingleCertAndKey>,
    protocol: &[u8],
) -> io::Result<TlsAcceptor> {
    let mut config = ServerConfig::builder_with_provider(provider.clone())
        .with_safe_default_protocol_versions()
        .map_err(invalid)?
        .with_client_cert_verifier(client_verifier.clone())
        .with_cert_resolver(identity.clone());

    config.alpn_protocols = vec![protocol.to_vec()];
    // A resumed session would skip the check of the client's certificate.
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(TlsAcceptor::from(Arc::new(config)))
}

/// Returns the certificate with its key. While they are being replaced, the key file has both the
/// old and the new key.
pub(crate) fn certified_key(
    contents: &Contents,
    provider: &CryptoProvider,
) -> io::Result<CertifiedKey> {
    let chain = certificates(&contents.chain)?;
    if chain.is_empty() {
        return Err(invalid(
            "tls.crt contains no certificate; copy the file again, or get a new certificate with \
             `cirrus cert issue`",
        ));
    }
    let mut keys = PrivateKeyDer::pem_slice_iter(contents.keys.as_bytes()).flatten();
    keys.find_map(|key| CertifiedKey::from_der(chain.clone(), key, provider).ok())
        .ok_or_else(|| {
            invalid(
                "tls.key does not contain the private key for tls.crt; copy both files from the \
                 same source",
            )
        })
}
