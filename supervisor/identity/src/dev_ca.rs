//! An embedded P-256 CA for development nodes and labs. Its key and all issued keys exist only in memory.

use std::io::Read;
use std::os::fd::OwnedFd;
use std::time::{Duration, SystemTime};

use nova_model::DEV_TRUST_DOMAIN;
use nova_proto::ids::SpiffeId;
use rcgen::{BasicConstraints, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyUsagePurpose, SanType};
use rustls::pki_types::{CertificateDer, UnixTime};
use zeroize::Zeroizing;

use crate::peer::{CertUsage, verify_against};
use crate::signing::{EcKey, base_params, leaf_params, load_issuer, random_hex, sign_error};
use crate::{IdentityError, RootSet, pem};

/// Clock skew allowance, so that peers with a slow clock accept a newly issued certificate.
const BACKDATE: Duration = Duration::from_secs(60);
/// Longer than any lab runs. The CA is lost when its process exits anyway.
const CA_LIFETIME: Duration = Duration::from_secs(365 * 24 * 3600);
/// Input size limit. A CA certificate and key take less than 2 KiB.
const MAX_INPUT_BYTES: u64 = 64 * 1024;

/// An in-memory development CA.
pub struct DevCa {
    issuer: Issuer<'static, EcKey>,
    certificate: CertificateDer<'static>,
    not_after: SystemTime,
}

/// A newly issued certificate and its key. The key is zeroized on drop.
pub struct IssuedCertificate {
    /// The chain, leaf first, without the CA certificate.
    pub chain: Vec<CertificateDer<'static>>,
    key: Zeroizing<Vec<u8>>,
}

impl DevCa {
    /// Generates a new CA. Its subject includes a random value so that two dev CAs are never confused.
    pub fn generate() -> Result<Self, IdentityError> {
        let key = EcKey::generate()?;
        let now = SystemTime::now();
        let mut params = base_params(now - BACKDATE, now + CA_LIFETIME);
        params.distinguished_name.push(DnType::CommonName, format!("nova dev CA {}", random_hex()?));
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let certificate = params.self_signed(&key).map_err(sign_error)?;
        Ok(Self { certificate: certificate.into(), issuer: Issuer::new(params, key), not_after: now + CA_LIFETIME })
    }

    /// Reads a CA certificate and PKCS#8 key in PEM from an inherited file descriptor, then closes it.
    ///
    /// # Errors
    /// Fails if the descriptor cannot be read or does not contain a usable CA.
    pub fn from_fd(fd: OwnedFd) -> Result<Self, IdentityError> {
        let mut text = Zeroizing::new(Vec::with_capacity(MAX_INPUT_BYTES as usize + 1));
        let read = std::fs::File::from(fd).take(MAX_INPUT_BYTES + 1).read_to_end(&mut text);
        read.map_err(|error| dev_ca_error(format!("failed to read its file descriptor ({error})")))?;
        if text.len() as u64 > MAX_INPUT_BYTES {
            return Err(dev_ca_error(format!("its input is more than {MAX_INPUT_BYTES} bytes")));
        }
        Self::from_pem(&text)
    }

    /// Parses a CA certificate and PKCS#8 key from PEM.
    ///
    /// # Errors
    /// Fails unless `text` contains a valid P-256 CA certificate and its matching key.
    pub fn from_pem(text: &[u8]) -> Result<Self, IdentityError> {
        let certificate = pem::certificates("the dev CA", text)?.swap_remove(0);
        let key = EcKey::from_pkcs8(&pem::private_key("the dev CA", text)?).map_err(dev_ca_error)?;
        let (issuer, not_after) = load_issuer(&certificate, key).map_err(dev_ca_error)?;
        let ca = Self { issuer, certificate, not_after };
        ca.self_test()?;
        Ok(ca)
    }

    /// Issues an SVID with a fresh key, valid from one minute ago until `ttl` from now.
    ///
    /// # Errors
    /// Fails if `dns` is not a DNS name, or if key generation or signing fails.
    pub fn issue(&self, id: &SpiffeId, dns: &str, ttl: Duration) -> Result<IssuedCertificate, IdentityError> {
        let now = SystemTime::now();
        self.issue_between(id, dns, now - BACKDATE, now + ttl)
    }

    /// Like [`issue`](Self::issue) with an explicit validity period, which lets labs create expired certificates.
    /// `not_after` is capped at the CA's expiry.
    pub fn issue_between(
        &self,
        id: &SpiffeId,
        dns: &str,
        not_before: SystemTime,
        not_after: SystemTime,
    ) -> Result<IssuedCertificate, IdentityError> {
        let key = EcKey::generate()?;
        let invalid = |_| dev_ca_error(format!("{dns:?} is not a valid DNS name"));
        let uri = id.as_str().try_into().map_err(invalid)?;
        let dns = dns.try_into().map_err(invalid)?;
        let mut params = leaf_params("nova dev", not_before, not_after.min(self.not_after));
        params.subject_alt_names = vec![SanType::URI(uri), SanType::DnsName(dns)];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        let certificate = params.signed_by(&key, &self.issuer).map_err(sign_error)?;
        Ok(IssuedCertificate { chain: vec![certificate.into()], key: key.to_pkcs8()? })
    }

    /// Returns the CA certificate as PEM. It is public and may be written to a file for clients.
    pub fn certificate_pem(&self) -> String {
        pem::encode("CERTIFICATE", &self.certificate).to_string()
    }

    /// Returns the certificate and key in the format that [`from_fd`](Self::from_fd) reads. Intended for a pipe to a
    /// child process, never for a file.
    pub fn to_pem(&self) -> Result<Zeroizing<String>, IdentityError> {
        let certificate = pem::encode("CERTIFICATE", &self.certificate);
        let key = pem::encode("PRIVATE KEY", &self.issuer.key().to_pkcs8()?);
        let mut text = Zeroizing::new(String::with_capacity(certificate.len() + key.len()));
        text.push_str(&certificate);
        text.push_str(&key);
        Ok(text)
    }

    /// Returns a root set containing only this CA.
    pub fn roots(&self) -> Result<RootSet, IdentityError> {
        RootSet::from_der("the dev CA", vec![self.certificate.clone()])
    }

    /// Issues and verifies a test certificate, to catch defects in an imported CA such as an unusual subject, missing
    /// keyCertSign or expiry.
    fn self_test(&self) -> Result<(), IdentityError> {
        // No endpoint can have this ID.
        let id = SpiffeId::new(format!("spiffe://{DEV_TRUST_DOMAIN}/probe")).map_err(IdentityError::TrustDomain)?;
        let probe = self.issue(&id, "probe.nova", BACKDATE)?;
        verify_against(&self.roots()?, &probe.chain, &id, CertUsage::Server, UnixTime::now())
            .map_err(|error| dev_ca_error(format!("a test certificate issued by it failed verification ({error})")))
    }
}

impl IssuedCertificate {
    /// Returns the chain as PEM, leaf first.
    pub fn chain_pem(&self) -> String {
        self.chain.iter().map(|der| pem::encode("CERTIFICATE", der).to_string()).collect()
    }

    /// Returns the key as PKCS#8 PEM.
    pub fn key_pem(&self) -> Zeroizing<String> {
        pem::encode("PRIVATE KEY", &self.key)
    }

    /// Returns the key as PKCS#8 DER.
    pub fn key_der(&self) -> &[u8] {
        &self.key
    }
}

fn dev_ca_error(reason: impl ToString) -> IdentityError {
    IdentityError::DevCa { reason: reason.to_string() }
}
