//! Certificate authorities for the lab's workloads, external clients and stub upstreams.

use std::io::Write;
use std::os::fd::{AsRawFd, OwnedFd};

use anyhow::Context;
use nix::fcntl::{FcntlArg, FdFlag, OFlag, fcntl};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    PKCS_ECDSA_P256_SHA256, SanType,
};

/// An in-memory certificate authority.
pub struct Ca {
    pem: String,
    key: String,
    issuer: Issuer<'static, KeyPair>,
}

impl Ca {
    /// Generates a self-signed CA. For a SPIFFE CA, `uri` is the trust domain's ID.
    pub fn new(name: &str, uri: Option<&str>) -> anyhow::Result<Self> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];

        if let Some(uri) = uri {
            params.subject_alt_names.push(SanType::URI(uri.try_into()?));
        }

        let certificate = params.self_signed(&key)?;
        let pem = certificate.pem();
        let key_pem = key.serialize_pem();
        Ok(Self { pem, key: key_pem, issuer: Issuer::new(params, key) })
    }

    /// Returns the CA certificate as PEM.
    pub fn certificate(&self) -> &str {
        &self.pem
    }

    /// Returns the CA certificate and key as PEM.
    pub fn identity(&self) -> String {
        format!("{}{}", self.pem, self.key)
    }

    /// Issues a leaf certificate with the given SANs, and returns it with its key as PEM.
    pub fn leaf(&self, uri: Option<&str>, dns: Option<&str>) -> anyhow::Result<String> {
        self.leaf_named("nova-lab", uri, dns)
    }

    /// Like [`Ca::leaf`], with a common name for proxies that authorize on it.
    pub fn leaf_named(&self, name: &str, uri: Option<&str>, dns: Option<&str>) -> anyhow::Result<String> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::ExplicitNoCa;
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];

        if let Some(uri) = uri {
            params.subject_alt_names.push(SanType::URI(uri.try_into()?));
        }
        if let Some(dns) = dns {
            params.subject_alt_names.push(SanType::DnsName(dns.try_into()?));
        }

        let certificate = params.signed_by(&key, &self.issuer)?;
        Ok(format!("{}{}", certificate.pem(), key.serialize_pem()))
    }
}

/// A pipe that passes a secret to the next child process. Drop it once the child has been spawned.
pub struct SecretPipe {
    read_end: OwnedFd,
}

impl SecretPipe {
    /// Creates the pipe and writes `secret` to it. The secret must fit in the pipe buffer.
    pub fn new(secret: &str) -> anyhow::Result<Self> {
        let (read_end, write_end) = nix::unistd::pipe2(OFlag::O_CLOEXEC).context("pipe")?;
        std::fs::File::from(write_end).write_all(secret.as_bytes())?;
        // Clear `FD_CLOEXEC` only now, and only on the read end. Otherwise a process spawned by another thread could
        // inherit the write end, and the reader would never see EOF.
        fcntl(&read_end, FcntlArg::F_SETFD(FdFlag::empty())).context("pipe")?;
        Ok(Self { read_end })
    }

    /// Returns the descriptor number, which is the same in the child.
    pub fn fd(&self) -> i32 {
        self.read_end.as_raw_fd()
    }
}
