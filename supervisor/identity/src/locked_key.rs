//! Private keys stored in dedicated pages that are excluded from core dumps and, if `RLIMIT_MEMLOCK` allows, from swap.
//!
//! The key is parsed into a rustls signing key for one handshake at a time, and aws-lc wipes that copy afterwards.

use std::{fmt, io};

use nova_daemon::sys::SecretBytes;
use rustls::crypto::aws_lc_rs::sign::{any_ecdsa_type, any_supported_type};
use rustls::pki_types::{
    PrivateKeyDer, PrivatePkcs1KeyDer, PrivatePkcs8KeyDer, PrivateSec1KeyDer, SubjectPublicKeyInfoDer,
};
use rustls::sign::{Signer, SigningKey};
use rustls::{SignatureAlgorithm, SignatureScheme};

/// An error copying a key into locked memory.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LockedKeyError {
    #[error("unsupported key type")]
    UnsupportedType,
    #[error("unsupported key encoding")]
    UnsupportedEncoding,
    #[error("failed to allocate memory for the key: {0}")]
    Allocate(io::Error),
}

/// A rustls signing key backed by locked memory.
pub(crate) struct LockedKey {
    bytes: SecretBytes,
    encoding: KeyEncoding,
    algorithm: SignatureAlgorithm,
    public_key: Option<SubjectPublicKeyInfoDer<'static>>,
}

enum KeyEncoding {
    Pkcs8,
    Pkcs1,
    Sec1,
}

impl LockedKey {
    /// Copies `key` into locked memory. The caller is responsible for zeroizing the original.
    ///
    /// Fails if the key type is unsupported or the allocation fails.
    pub(crate) fn new(key: &PrivateKeyDer<'_>) -> Result<Self, LockedKeyError> {
        let signing_key = any_supported_type(key).map_err(|_| LockedKeyError::UnsupportedType)?;
        let encoding = match key {
            PrivateKeyDer::Pkcs8(_) => KeyEncoding::Pkcs8,
            PrivateKeyDer::Pkcs1(_) => KeyEncoding::Pkcs1,
            PrivateKeyDer::Sec1(_) => KeyEncoding::Sec1,
            _ => return Err(LockedKeyError::UnsupportedEncoding),
        };

        let bytes = SecretBytes::new(key.secret_der()).map_err(LockedKeyError::Allocate)?;
        let public_key = signing_key.public_key().map(SubjectPublicKeyInfoDer::into_owned);
        Ok(Self { bytes, encoding, algorithm: signing_key.algorithm(), public_key })
    }

    /// Returns whether the key's pages are locked against swapping.
    pub(crate) fn is_locked(&self) -> bool {
        self.bytes.is_locked()
    }

    fn der(&self) -> PrivateKeyDer<'_> {
        match self.encoding {
            KeyEncoding::Pkcs8 => PrivatePkcs8KeyDer::from(&*self.bytes).into(),
            KeyEncoding::Pkcs1 => PrivatePkcs1KeyDer::from(&*self.bytes).into(),
            KeyEncoding::Sec1 => PrivateSec1KeyDer::from(&*self.bytes).into(),
        }
    }
}

impl SigningKey for LockedKey {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        // `any_supported_type` tries RSA first, which parses and validates an ECDSA key only to discard it.
        let parse = if self.algorithm == SignatureAlgorithm::ECDSA { any_ecdsa_type } else { any_supported_type };
        // Parsing succeeded in `new`, and the bytes are immutable.
        parse(&self.der()).ok()?.choose_scheme(offered)
    }

    fn public_key(&self) -> Option<SubjectPublicKeyInfoDer<'_>> {
        self.public_key.as_ref().map(|key| SubjectPublicKeyInfoDer::from(key.as_ref()))
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        self.algorithm
    }
}

impl fmt::Debug for LockedKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LockedKey").field("algorithm", &self.algorithm).finish_non_exhaustive()
    }
}
