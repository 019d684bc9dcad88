//! The cluster's own certificate authority. The code is pure, except that it draws random keys.
//!
//! When the authority is rotated, the old one signs the new one, and nodes send this cross
//! certificate with their own. Whoever trusts only the old authority therefore accepts the new
//! certificates, so nobody has to change at a particular moment.

use std::io;
use std::time::Duration;

use cirrus_proto::internal::v1::StoredAuthority;
use cirrus_proto::v1::IssuedCertificate;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, SanType, SubjectPublicKeyInfo,
    date_time_ymd,
};

use crate::certificate::{AUTHORITY_NAME, Certificate, Holder, is_cluster_id};
use crate::invalid;

const DAY_MS: u64 = 24 * 60 * 60 * 1000;
/// A certificate is valid from this long before it was issued, so that a machine with a slow clock
/// accepts it.
const BACKDATED_MS: u64 = 2 * DAY_MS;
const AUTHORITY_LIFETIME_MS: u64 = 20 * 365 * DAY_MS;
/// The end of the year 9999. Certificates cannot state later times.
const TIME_MAX_MS: u64 = 253_402_300_799_000;
/// A client that has missed more rotations than this needs the new authority's certificate.
const CROSS_CERTIFICATES_MAX: usize = 3;
const HOSTS_MAX: usize = 64;
const HOST_BYTES_MAX: usize = 253;

/// A new key pair, as PEM.
pub struct NewKey {
    /// The private key.
    pub private: String,
    /// The public key.
    pub public: String,
}

impl NewKey {
    /// Draws an ECDSA key on P-256, which every TLS library supports.
    ///
    /// # Errors
    /// If the system has no random numbers.
    pub fn generate() -> io::Result<NewKey> {
        generate_key_pair().map(|pair| NewKey::of(&pair))
    }

    pub(crate) fn of(pair: &KeyPair) -> NewKey {
        NewKey {
            private: pair.serialize_pem(),
            public: pair.public_key_pem(),
        }
    }
}

/// The curve is named, since rcgen's default is P-384, which Envoy does not offer by default.
fn generate_key_pair() -> io::Result<KeyPair> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(invalid)
}

/// What a certificate should say.
pub struct Order<'a> {
    /// Its holder.
    pub holder: Holder,
    /// The holder's public key, as PEM.
    pub public_key: &'a str,
    /// The host names and IP addresses of a node.
    pub hosts: &'a [String],
    /// The present time, in Unix milliseconds.
    pub now_ms: u64,
    /// How long it is valid.
    pub lifetime_ms: u64,
}

/// An authority with its private key.
pub struct Authority {
    stored: StoredAuthority,
    cluster_id: String,
    number: u32,
}

impl Authority {
    /// Creates a cluster's first authority.
    ///
    /// # Errors
    /// If the id cannot be a cluster's.
    pub fn create(cluster_id: &str, now_ms: u64) -> io::Result<Authority> {
        if !is_cluster_id(cluster_id) {
            return Err(invalid(format!(
                "{cluster_id:?} is not a valid cluster id; use 1 to 64 letters, digits and hyphens"
            )));
        }
        Authority::with_key(cluster_id, now_ms, &generate_key_pair()?)
    }

    pub(crate) fn with_key(cluster_id: &str, now_ms: u64, key: &KeyPair) -> io::Result<Authority> {
        let holder = Holder::Authority(1);
        let unsigned = parameters(cluster_id, &holder, now_ms, AUTHORITY_LIFETIME_MS)?;
        let certificate = unsigned.self_signed(key).map_err(invalid)?.pem();
        Authority::from_stored(StoredAuthority {
            certificate,
            key: key.serialize_pem(),
            ..Default::default()
        })
    }

    /// Reads an authority from the catalog or from its files.
    ///
    /// # Errors
    /// If the certificate is not that of a cluster's authority.
    pub fn from_stored(stored: StoredAuthority) -> io::Result<Authority> {
        match Certificate::from_pem(&stored.certificate)?.names {
            Some((cluster_id, Holder::Authority(number))) => Ok(Authority {
                stored,
                cluster_id,
                number,
            }),
            _ => Err(invalid(
                "the certificate is not the CA certificate of a Cirrus cluster; use a CA that \
                 `cirrus cert init` created",
            )),
        }
    }

    /// Returns the form in which the authority is stored.
    pub fn stored(&self) -> &StoredAuthority {
        &self.stored
    }

    /// Returns the id of the authority's cluster.
    pub fn cluster_id(&self) -> &str {
        &self.cluster_id
    }

    /// Returns how many authorities the cluster has had, including this one.
    pub fn number(&self) -> u32 {
        self.number
    }

    /// Returns the certificates to trust, as PEM.
    pub fn trusted(&self) -> String {
        format!("{}{}", self.stored.certificate, self.stored.previous)
    }

    /// Creates the next authority, which goes on trusting this one.
    ///
    /// # Errors
    /// If this authority's key is unusable.
    pub fn successor(&self, now_ms: u64) -> io::Result<Authority> {
        let key = generate_key_pair()?;
        let holder = Holder::Authority(self.number + 1);
        let next = parameters(&self.cluster_id, &holder, now_ms, AUTHORITY_LIFETIME_MS)?;

        // This authority signs the next one, so that whoever trusts only this one accepts both.
        let cross_certificate = next.signed_by(&key, &self.issuer()?).map_err(invalid)?;
        let mut cross_certificates = vec![cross_certificate.pem()];
        cross_certificates.extend_from_slice(&self.stored.cross_certificates);
        cross_certificates.truncate(CROSS_CERTIFICATES_MAX);

        Authority::from_stored(StoredAuthority {
            certificate: next.self_signed(&key).map_err(invalid)?.pem(),
            key: key.serialize_pem(),
            previous: self.stored.certificate.clone(),
            cross_certificates,
        })
    }

    /// Signs a certificate.
    ///
    /// # Errors
    /// If the public key or a host is invalid.
    pub fn issue(&self, order: &Order<'_>) -> io::Result<IssuedCertificate> {
        if order.hosts.len() > HOSTS_MAX {
            return Err(invalid(format!(
                "the certificate would name {} hosts, above the limit of {HOSTS_MAX}; list fewer \
                 hosts",
                order.hosts.len()
            )));
        }

        let mut certificate = parameters(
            &self.cluster_id,
            &order.holder,
            order.now_ms,
            order.lifetime_ms,
        )?;
        for host in order.hosts {
            certificate.subject_alt_names.push(alternative_name(host)?);
        }

        let key = SubjectPublicKeyInfo::from_pem(order.public_key)
            .map_err(|error| invalid(format!("the public key is unreadable: {error}")))?;
        let signed = certificate
            .signed_by(&key, &self.issuer()?)
            .map_err(invalid)?;
        Ok(IssuedCertificate {
            chain: signed.pem() + &self.stored.cross_certificates.concat(),
            authorities: self.trusted(),
            expires_at_ms: Certificate::from_der(signed.der())?.expires_at_ms,
        })
    }

    fn issuer(&self) -> io::Result<Issuer<'static, KeyPair>> {
        let key = KeyPair::from_pem(&self.stored.key).map_err(invalid)?;
        Issuer::from_ca_cert_pem(&self.stored.certificate, key).map_err(invalid)
    }
}

/// Returns the entry with which a certificate names a host name or an IP address.
fn alternative_name(host: &str) -> io::Result<SanType> {
    if let Ok(address) = host.parse() {
        return Ok(SanType::IpAddress(address));
    }
    if !is_host_name(host) {
        let shortened = format!("{host:.80}");
        let problem = format!("{shortened:?} is not a valid host name or IP address");
        return Err(invalid(problem));
    }
    Ok(SanType::DnsName(host.try_into().map_err(invalid)?))
}

fn is_host_name(host: &str) -> bool {
    (1..=HOST_BYTES_MAX).contains(&host.len())
        && host
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
}

/// Returns an unsigned certificate for a holder, without any hosts.
fn parameters(
    cluster_id: &str,
    holder: &Holder,
    now_ms: u64,
    lifetime_ms: u64,
) -> io::Result<CertificateParams> {
    let time = |unix_ms: u64| {
        date_time_ymd(1970, 1, 1) + Duration::from_secs(unix_ms.min(TIME_MAX_MS).div_ceil(1000))
    };

    let mut parameters = CertificateParams::default();
    parameters.not_before = time(now_ms.saturating_sub(BACKDATED_MS));
    parameters.not_after = time(now_ms.saturating_add(lifetime_ms));
    parameters.subject_alt_names = vec![SanType::URI(
        holder.uri(cluster_id).try_into().map_err(invalid)?,
    )];
    parameters.use_authority_key_identifier_extension = true;
    parameters.distinguished_name = DistinguishedName::new();
    parameters
        .distinguished_name
        .push(DnType::OrganizationName, cluster_id);

    if let Holder::Authority(number) = holder {
        parameters
            .distinguished_name
            .push(DnType::CommonName, format!("{AUTHORITY_NAME}{number}"));
        parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        parameters.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        return Ok(parameters);
    }

    // X.509 limits a common name to 64 characters.
    parameters
        .distinguished_name
        .push(DnType::CommonName, format!("{:.64}", holder.to_string()));
    parameters.is_ca = IsCa::ExplicitNoCa;
    parameters.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    parameters.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    if let Holder::Node(_) = holder {
        parameters
            .extended_key_usages
            .push(ExtendedKeyUsagePurpose::ServerAuth);
    }
    Ok(parameters)
}
