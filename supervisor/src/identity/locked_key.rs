//! A private key at rest: in pages of its own that are no part of a core file and stay out of swap where the limit of locked memory
//! allows it. It is made ready for the TLS library for one handshake at a time, and that copy is wiped by the library.

use std::fmt;

use nova_daemon::sys::SecretBytes;
use rustls::crypto::aws_lc_rs::sign::any_supported_type;
use rustls::pki_types::{
    PrivateKeyDer, PrivatePkcs1KeyDer, PrivatePkcs8KeyDer, PrivateSec1KeyDer, SubjectPublicKeyInfoDer,
};
use rustls::sign::{Signer, SigningKey};
use rustls::{SignatureAlgorithm, SignatureScheme};

/// A private key that TLS can sign with.
pub(super) struct LockedKey {
    bytes: SecretBytes,
    encoding: KeyEncoding,
    algorithm: SignatureAlgorithm,
    public_key: Option<SubjectPublicKeyInfoDer<'static>>,
}

/// How the bytes are to be read.
enum KeyEncoding {
    Pkcs8,
    Pkcs1,
    Sec1,
}

impl LockedKey {
    /// Takes a copy; wiping the original is the caller's part.
    ///
    /// # Errors
    /// When no TLS can use the key, or there is no memory.
    pub(super) fn new(key: &PrivateKeyDer<'_>) -> Result<Self, String> {
        let signing_key = any_supported_type(key).map_err(|_| "the key is of no supported kind".to_owned())?;
        let encoding = match key {
            PrivateKeyDer::Pkcs8(_) => KeyEncoding::Pkcs8,
            PrivateKeyDer::Pkcs1(_) => KeyEncoding::Pkcs1,
            PrivateKeyDer::Sec1(_) => KeyEncoding::Sec1,
            _ => return Err("the key is in no known form".to_owned()),
        };
        let bytes =
            SecretBytes::new(key.secret_der()).map_err(|error| format!("there is no memory for it: {error}"))?;
        let public_key = signing_key.public_key().map(SubjectPublicKeyInfoDer::into_owned);
        Ok(Self { bytes, encoding, algorithm: signing_key.algorithm(), public_key })
    }

    /// Whether it stays out of swap.
    pub(super) fn is_locked(&self) -> bool {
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
        // It was good in `new`, and nobody has written it since.
        any_supported_type(&self.der()).ok()?.choose_scheme(offered)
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
