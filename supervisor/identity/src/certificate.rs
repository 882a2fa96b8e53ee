//! Certificates loaded from files: for ports that clients outside the mesh reach under a name that the SVID lacks, and
//! for authenticating to a bundle server or an external host.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use rustls::pki_types::CertificateDer;
use rustls::sign::{CertifiedKey, SigningKey};

use crate::disk::{FileAccess, display_path, read};
use crate::leaf::{parse_certificate, system_time};
use crate::locked_key::LockedKey;
use crate::{IdentityError, pem};

/// A certificate chain and its private key.
pub struct ServerCertificate {
    pub certified_key: Arc<CertifiedKey>,
    /// The leaf's validity period.
    pub not_before: SystemTime,
    pub not_after: SystemTime,
}

impl ServerCertificate {
    /// Loads a chain and its key. An expired certificate is accepted, since clients report that more clearly than the
    /// supervisor could.
    ///
    /// # Errors
    /// Fails if a file is unreadable, the key file is readable by others, the key does not match, or the leaf is not a
    /// server certificate.
    pub fn read(chain: &Path, key: &Path) -> Result<Self, IdentityError> {
        let certificates = pem::certificates(&display_path(chain), &read(chain, FileAccess::Public)?)?;
        let (not_before, not_after) = check_leaf(&display_path(chain), &certificates)?;
        Ok(Self { certified_key: with_key(chain, certificates, key)?, not_before, not_after })
    }

    /// Returns whether `now` is within the leaf's validity period.
    pub fn is_valid_at(&self, now: SystemTime) -> bool {
        self.not_before <= now && now < self.not_after
    }
}

/// A certificate chain and its private key, for authenticating to a server.
pub struct ClientCertificate {
    pub certified_key: Arc<CertifiedKey>,
    /// The leaf's validity period.
    pub validity: Range<SystemTime>,
    /// Whether the key's memory is locked against swapping.
    pub is_locked: bool,
}

impl ClientCertificate {
    /// Parses PEM text with a chain, leaf first, and an unencrypted key anywhere. `origin` names the text in errors.
    ///
    /// # Errors
    /// Fails if the chain or the key is missing or malformed, or the key does not match the leaf.
    pub fn from_pem(origin: &str, text: &[u8]) -> Result<Self, IdentityError> {
        let chain = pem::certificates(origin, text)?;
        let leaf = chain.first().and_then(|leaf| parse_certificate(leaf).ok());
        let leaf = leaf.ok_or_else(|| pem::pem_error(origin, "certificate", "malformed X.509"))?;
        let validity = system_time(leaf.validity().not_before)..system_time(leaf.validity().not_after);

        let secret = pem::any_private_key(origin, text)?;
        let mismatch = |reason: String| IdentityError::KeyMismatch { origin: origin.to_owned(), reason };
        let key = LockedKey::new(&secret.0).map_err(|error| mismatch(error.to_string()))?;

        // `CertifiedKey::keys_match` rejects X.509 version 1, which `openssl x509 -req` issued by default until 3.2.
        if key.public_key().is_none_or(|public| *public != *leaf.public_key().raw) {
            return Err(mismatch("the first certificate has another public key".to_owned()));
        }

        let is_locked = key.is_locked();
        let certified_key = Arc::new(CertifiedKey::new(chain, Arc::new(key)));
        Ok(Self { certified_key, validity, is_locked })
    }
}

/// Loads a chain and its key for client authentication. The server decides whether the certificate is acceptable.
pub fn read_client_certificate(chain: &Path, key: &Path) -> Result<Arc<CertifiedKey>, IdentityError> {
    with_key(chain, pem::certificates(&display_path(chain), &read(chain, FileAccess::Public)?)?, key)
}

fn with_key(
    chain: &Path,
    certificates: Vec<CertificateDer<'static>>,
    key: &Path,
) -> Result<Arc<CertifiedKey>, IdentityError> {
    let secret = pem::any_private_key(&display_path(key), &read(key, FileAccess::Secret)?)?;
    let mismatch = |reason: String| IdentityError::KeyMismatch { origin: display_path(chain), reason };
    let key = LockedKey::new(&secret.0).map_err(|error| mismatch(error.to_string()))?;
    let certified_key = CertifiedKey::new(certificates, Arc::new(key));
    certified_key.keys_match().map_err(|error| mismatch(error.to_string()))?;
    Ok(Arc::new(certified_key))
}

fn check_leaf(origin: &str, chain: &[CertificateDer<'static>]) -> Result<(SystemTime, SystemTime), IdentityError> {
    let reject = |reason: &str| IdentityError::NotAServer { origin: origin.to_owned(), reason: reason.to_owned() };
    let leaf = chain.first().ok_or_else(|| reject("the chain is empty"))?;
    let leaf = parse_certificate(leaf).map_err(|error| reject(&error.to_string()))?;
    let constraints = leaf.basic_constraints().map_err(|_| reject("two BasicConstraints extensions"))?;

    if constraints.is_some_and(|extension| extension.value.ca) {
        return Err(reject("the first certificate is a CA certificate"));
    }

    let usage = leaf.extended_key_usage().map_err(|_| reject("extendedKeyUsage is repeated or malformed"))?;
    if usage.is_some_and(|usage| !usage.value.server_auth && !usage.value.any) {
        return Err(reject("extendedKeyUsage does not allow server authentication"));
    }

    let validity = leaf.validity();
    Ok((system_time(validity.not_before), system_time(validity.not_after)))
}
