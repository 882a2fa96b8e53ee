//! Certificates, CRLs and TLS server configurations whose parameters the test controls.

pub mod fake_spire;
#[cfg(feature = "node")]
pub mod no_verifier;

use std::io::Write;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use nova_identity::{DevCa, IdentityRequest, IssuedCertificate, RootSet, Svid};
use nova_proto::ids::{PodUid, SpiffeId, TenantId, WorkloadId};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationList, CertifiedIssuer, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose, SanType, SerialNumber,
};
use rustls::ServerConfig;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};

const HOUR: Duration = Duration::from_secs(3600);

/// A test CA. Its certificates are valid unless a test modifies their parameters.
pub struct Ca(CertifiedIssuer<'static, KeyPair>);

impl Ca {
    pub fn new(name: &str) -> Self {
        Self::with(name, |_| {})
    }

    pub fn with(name: &str, modify: impl FnOnce(&mut CertificateParams)) -> Self {
        let mut params = ca_params(name);
        modify(&mut params);
        Self(CertifiedIssuer::self_signed(params, new_key()).unwrap())
    }

    /// Creates a CA that never expires, for labs that run indefinitely or on a VM's clock. A SPIFFE CA names its
    /// `trust_domain`.
    pub fn permanent(name: &str, trust_domain: Option<&str>) -> Self {
        Self::with(name, |params| {
            params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
            params.subject_alt_names.extend(trust_domain.map(|domain| uri(&format!("spiffe://{domain}"))));
            always_valid(params);
        })
    }

    /// Creates an intermediate CA signed by this one.
    pub fn intermediate(&self, name: &str, modify: impl FnOnce(&mut CertificateParams)) -> Self {
        let mut params = ca_params(name);
        modify(&mut params);
        Self(CertifiedIssuer::signed_by(params, new_key(), &self.0).unwrap())
    }

    /// Returns a cross-certificate for this CA's key, signed by `other`.
    pub fn cross_signed(
        &self,
        name: &str,
        other: &Self,
        modify: impl FnOnce(&mut CertificateParams),
    ) -> CertificateDer<'static> {
        let mut params = ca_params(name);
        modify(&mut params);
        params.signed_by(self.0.key(), &other.0).unwrap().into()
    }

    pub fn der(&self) -> CertificateDer<'static> {
        self.0.der().clone()
    }

    pub fn pem(&self) -> String {
        self.0.pem()
    }

    pub fn key_pem(&self) -> String {
        self.0.key().serialize_pem()
    }

    /// Returns the certificate followed by the key, as a supervisor reads them from `ca_fd`.
    pub fn identity_pem(&self) -> String {
        self.pem() + &self.key_pem()
    }

    pub fn roots(&self) -> Arc<RootSet> {
        Arc::new(RootSet::from_der("test", vec![self.der()]).unwrap())
    }

    pub fn issue(&self, spiffe_id: &str) -> LeafCert {
        self.issue_with(spiffe_id, |_| {})
    }

    pub fn issue_with(&self, spiffe_id: &str, modify: impl FnOnce(&mut CertificateParams)) -> LeafCert {
        let key = new_key();
        let mut params = leaf_params(vec![uri(spiffe_id)]);
        set_validity(&mut params, SystemTime::now() - HOUR, SystemTime::now() + HOUR);
        modify(&mut params);
        LeafCert { chain: vec![params.signed_by(&key, &self.0).unwrap().into()], key }
    }

    /// Issues a certificate for another process, with a URI name, a DNS name or both. It never expires.
    pub fn issue_pem(&self, id: Option<&str>, host: Option<&str>) -> PemIdentity {
        self.issue_pem_named("nova-lab", id, host)
    }

    /// Like [`Self::issue_pem`], with a common name for proxies that authorize on it.
    pub fn issue_pem_named(&self, common_name: &str, id: Option<&str>, host: Option<&str>) -> PemIdentity {
        let mut names = Vec::from_iter(id.map(uri));
        names.extend(dns(host.as_slice()));

        let mut params = leaf_params(names);
        params.distinguished_name.push(DnType::CommonName, common_name);
        params.use_authority_key_identifier_extension = true;
        always_valid(&mut params);

        let key = new_key();
        let certificate = params.signed_by(&key, &self.0).unwrap();
        PemIdentity { chain: certificate.pem(), key: key.serialize_pem() }
    }

    /// Returns a DER-encoded CRL that lists `revoked` and expires at `next_update`.
    pub fn crl(&self, revoked: &[&LeafCert], next_update: SystemTime) -> Vec<u8> {
        self.crl_between(revoked, next_update - 2 * HOUR, next_update)
    }

    pub fn crl_between(&self, revoked: &[&LeafCert], this_update: SystemTime, next_update: SystemTime) -> Vec<u8> {
        sign_crl(&self.0, revoked.iter().map(|leaf| &leaf.chain[0]), this_update, next_update).der().to_vec()
    }

    pub fn svid(&self, spiffe_id: &str) -> Svid {
        let issued = self.issue(spiffe_id);
        Svid::load("test", issued.chain, issued.key.serialized_der(), &SpiffeId::new(spiffe_id).unwrap(), &self.roots())
            .unwrap()
    }
}

/// A certificate chain and its private key, as PEM.
pub struct PemIdentity {
    pub chain: String,
    pub key: String,
}

impl PemIdentity {
    /// Returns the chain followed by the key.
    pub fn combined(&self) -> String {
        format!("{}{}", self.chain, self.key)
    }
}

/// A certificate chain, leaf first, and the leaf's private key.
pub struct LeafCert {
    pub chain: Vec<CertificateDer<'static>>,
    pub key: KeyPair,
}

impl LeafCert {
    /// Issues a certificate from `ca`. It has no names unless `customize` adds them.
    pub fn issued_by(ca: &DevCa, customize: impl FnOnce(&mut CertificateParams)) -> Self {
        let (params, key) = Self::base_params(customize);
        Self { chain: vec![params.signed_by(&key, &dev_issuer(ca)).unwrap().into()], key }
    }

    /// Creates a self-signed certificate.
    pub fn self_signed(customize: impl FnOnce(&mut CertificateParams)) -> Self {
        let (params, key) = Self::base_params(customize);
        Self { chain: vec![params.self_signed(&key).unwrap().into()], key }
    }

    fn base_params(customize: impl FnOnce(&mut CertificateParams)) -> (CertificateParams, KeyPair) {
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        customize(&mut params);
        (params, KeyPair::generate().unwrap())
    }

    pub fn server_config(&self, alpn: &[&str]) -> Arc<ServerConfig> {
        server_tls_config_with_cert(self.chain.clone(), self.key.serialized_der(), alpn)
    }
}

/// Returns the request for the SVID of a workload in the tenant `t`.
pub fn identity_request(spiffe_id: &str, workload: &str) -> IdentityRequest {
    IdentityRequest {
        spiffe_id: SpiffeId::new(spiffe_id).unwrap(),
        workload: WorkloadId::new(workload).unwrap(),
        tenant: TenantId::new("t").unwrap(),
        pod_uid: PodUid::new(format!("pod-{workload}")).unwrap(),
    }
}

/// Like [`identity_request`], in the trust domain of the dev CA.
pub fn dev_request(workload: &str) -> IdentityRequest {
    identity_request(&format!("spiffe://dev.invalid/t/t/w/{workload}"), workload)
}

/// Returns the read end of a pipe that another thread fills with `text`, like a descriptor inherited from a parent
/// process.
pub fn pipe_with(text: &str) -> OwnedFd {
    let (reader, mut writer) = std::io::pipe().unwrap();
    let text = text.to_owned();
    // The reader closes early on oversized input.
    std::thread::spawn(move || drop(writer.write_all(text.as_bytes())));
    reader.into()
}

pub fn issue_cert(ca: &DevCa, id: &str, dns: &str) -> IssuedCertificate {
    ca.issue(&SpiffeId::new(id).unwrap(), dns, Duration::from_secs(3600)).unwrap()
}

/// Returns an rcgen issuer with the name and key of `ca`.
pub fn dev_issuer(ca: &DevCa) -> Issuer<'static, KeyPair> {
    let pem = ca.to_pem().unwrap();
    let key = &pem[pem.find("-----BEGIN PRIVATE").unwrap()..];
    Issuer::new(dev_ca_params(ca), KeyPair::from_pem(key).unwrap())
}

/// Returns CA parameters with the same subject as `ca`.
pub fn dev_ca_params(ca: &DevCa) -> CertificateParams {
    let (_, pem) = x509_parser::pem::parse_x509_pem(ca.certificate_pem().as_bytes()).unwrap();
    ca_params(pem.parse_x509().unwrap().subject().iter_common_name().next().unwrap().as_str().unwrap())
}

/// Signs a CRL that lists the `revoked` certificates.
pub fn sign_crl<'a>(
    issuer: &Issuer<'_, KeyPair>,
    revoked: impl Iterator<Item = &'a CertificateDer<'static>>,
    this_update: SystemTime,
    next_update: SystemTime,
) -> CertificateRevocationList {
    let entry = |der: &CertificateDer<'_>| rcgen::RevokedCertParams {
        serial_number: SerialNumber::from_slice(x509_parser::parse_x509_certificate(der).unwrap().1.raw_serial()),
        revocation_time: SystemTime::now().into(),
        reason_code: None,
        invalidity_date: None,
    };

    let params = rcgen::CertificateRevocationListParams {
        this_update: this_update.into(),
        next_update: next_update.into(),
        crl_number: SerialNumber::from(1),
        issuing_distribution_point: None,
        revoked_certs: revoked.map(entry).collect(),
        key_identifier_method: rcgen::KeyIdMethod::Sha256,
    };
    params.signed_by(issuer).unwrap()
}

/// Returns a server configuration with this certificate and these ALPN protocols.
pub fn server_tls_config(identity: &IssuedCertificate, alpn: &[&str]) -> Arc<ServerConfig> {
    server_tls_config_with_cert(identity.chain.clone(), identity.key_der(), alpn)
}

pub fn server_tls_config_with_cert(
    chain: Vec<CertificateDer<'static>>,
    key: &[u8],
    alpn: &[&str],
) -> Arc<ServerConfig> {
    server_tls_config_with_versions(chain, key, alpn, rustls::DEFAULT_VERSIONS)
}

pub fn server_tls_config_with_versions(
    chain: Vec<CertificateDer<'static>>,
    key: &[u8],
    alpn: &[&str],
    versions: &[&'static rustls::SupportedProtocolVersion],
) -> Arc<ServerConfig> {
    let key = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(key.to_vec()));
    let mut config = ServerConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()))
        .with_protocol_versions(versions)
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(chain, key)
        .unwrap();

    config.alpn_protocols = alpn.iter().map(|name| name.as_bytes().to_vec()).collect();
    Arc::new(config)
}

pub fn dns(names: &[&str]) -> Vec<SanType> {
    names.iter().map(|name| SanType::DnsName((*name).try_into().unwrap())).collect()
}

pub fn uri(id: &str) -> SanType {
    SanType::URI(id.try_into().unwrap())
}

pub fn set_validity(params: &mut CertificateParams, not_before: SystemTime, not_after: SystemTime) {
    params.not_before = not_before.into();
    params.not_after = not_after.into();
}

pub fn expired(params: &mut CertificateParams) {
    set_validity(params, SystemTime::now() - 2 * HOUR, SystemTime::now() - HOUR);
}

fn always_valid(params: &mut CertificateParams) {
    params.not_before = rcgen::date_time_ymd(1975, 1, 1);
    params.not_after = rcgen::date_time_ymd(4096, 1, 1);
}

fn leaf_params(names: Vec<SanType>) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.subject_alt_names = names;
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    params
}

fn ca_params(name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    set_validity(&mut params, SystemTime::now() - 3 * HOUR, SystemTime::now() + 24 * HOUR);
    params
}

fn new_key() -> KeyPair {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap()
}
