//! Bundle signing and verification keys. The algorithm always comes from the key, never from the token.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use aws_lc_rs::digest;
use aws_lc_rs::encoding::AsDer;
use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, Ed25519KeyPair, KeyPair as _};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use jsonwebtoken::{Algorithm, DecodingKey, EncodingKey};
use nova_daemon::files;
use rustls_pki_types::PrivatePkcs8KeyDer;
use rustls_pki_types::pem::PemObject;
use thiserror::Error;

use super::BundleError;

/// Maximum size of a key file, in bytes.
const MAX_KEY_FILE_SIZE: u64 = 64 * 1024;

/// Trusted verification keys by ID, stored as `{kid: [algorithm, PEM]}`.
#[derive(Debug, Clone, Default)]
pub struct VerifyKeys(BTreeMap<String, (String, String)>);

impl VerifyKeys {
    /// Parses the JSON form `{kid: [algorithm, PEM]}`. The keys themselves are not parsed until they are used.
    pub fn from_json(text: &str) -> Result<Self, KeyError> {
        serde_json::from_str(text).map(Self).map_err(|error| KeyError::Malformed(error.to_string()))
    }

    /// Serializes the keys in the form that [`Self::from_json`] accepts.
    pub fn to_json(&self) -> String {
        serde_json::to_string_pretty(&self.0).unwrap_or_default()
    }

    /// Adds a key, replacing any existing key with the same ID.
    pub fn insert(&mut self, id: impl Into<String>, algorithm: impl Into<String>, pem: impl Into<String>) {
        self.0.insert(id.into(), (algorithm.into(), pem.into()));
    }

    /// Returns `true` if there is a key with this ID.
    pub fn contains(&self, id: &str) -> bool {
        self.0.contains_key(id)
    }

    /// Returns the keys that can be loaded.
    pub(super) fn usable(&self) -> impl Iterator<Item = (Algorithm, DecodingKey)> {
        self.0.keys().filter_map(|id| self.get(id).ok())
    }

    pub(crate) fn get(&self, id: &str) -> Result<(Algorithm, DecodingKey), BundleError> {
        let (algorithm, pem) = self.0.get(id).ok_or_else(|| BundleError::UnknownKey(id.to_owned()))?;
        let (algorithm, key) = match algorithm.as_str() {
            "ES256" => (Algorithm::ES256, DecodingKey::from_ec_pem(pem.as_bytes())),
            "EdDSA" => (Algorithm::EdDSA, DecodingKey::from_ed_pem(pem.as_bytes())),
            "RS256" => (Algorithm::RS256, DecodingKey::from_rsa_pem(pem.as_bytes())),
            other => return Err(BundleError::KeyAlgorithm(id.to_owned(), other.to_owned())),
        };
        Ok((algorithm, key.map_err(|error| BundleError::Key(id.to_owned(), error.to_string()))?))
    }
}

/// A private key for signing bundles.
pub struct SigningKey {
    pub(super) algorithm: Algorithm,
    pub(super) key: EncodingKey,
    /// The matching public key. `None` for RSA keys, which only sign bundles and do not need it.
    pub(super) public: Option<DecodingKey>,
}

/// An error loading or generating a key.
#[derive(Debug, Error)]
pub enum KeyError {
    /// The key file could not be read.
    #[error("{path}: cannot be read")]
    Read {
        /// The path of the key file.
        path: String,
        /// The underlying error.
        #[source]
        source: std::io::Error,
    },
    /// The private key is accessible to other users.
    #[error("{path}: others can read this private key (mode {mode:04o}): run chmod 600 and consider replacing the key")]
    InsecureMode {
        /// The path of the key file.
        path: String,
        /// The file's permission bits.
        mode: u32,
    },
    /// The key is not PKCS#8 PEM, or uses an unsupported algorithm.
    #[error("not a PKCS#8 PEM key for ES256, EdDSA (Ed25519) or RS256")]
    Unsupported,
    /// The keys file is not of the form `{kid: [algorithm, PEM]}`.
    #[error("not of the form {{\"kid\": [\"ES256\", \"-----BEGIN PUBLIC KEY-----...\"]}}: {0}")]
    Malformed(String),
    /// The system random number generator is unavailable.
    #[error("failed to generate a key")]
    Generate,
}

impl SigningKey {
    /// Loads a PKCS#8 PEM file.
    ///
    /// # Errors
    /// Fails if the file is unreadable, is accessible to its group or others, or does not hold a supported key.
    pub fn from_file(path: &Path) -> Result<Self, KeyError> {
        let display_path = path.display().to_string();
        let read_error = |source| KeyError::Read { path: display_path.clone(), source };

        // Check the mode and read the contents through the same descriptor, to avoid a TOCTOU race.
        let file = files::open(path).map_err(|error| read_error(error.into()))?;
        let mode = file.metadata().map_err(read_error)?.mode() & 0o7777;
        if mode & 0o077 != 0 {
            return Err(KeyError::InsecureMode { path: display_path, mode });
        }

        Self::from_pem(&files::read_bounded(file, MAX_KEY_FILE_SIZE).map_err(|error| read_error(error.into()))?)
    }

    /// Parses a PKCS#8 PEM private key for ES256, EdDSA or RS256.
    pub fn from_pem(pem: &[u8]) -> Result<Self, KeyError> {
        let candidates = [
            (Algorithm::ES256, EncodingKey::from_ec_pem(pem)),
            (Algorithm::EdDSA, EncodingKey::from_ed_pem(pem)),
            (Algorithm::RS256, EncodingKey::from_rsa_pem(pem)),
        ];

        for (algorithm, key) in candidates {
            let Ok(key) = key else { continue };
            // A trial signature rejects a P-384 key now instead of at publish time.
            if jsonwebtoken::crypto::sign(b"probe", &key, algorithm).is_ok() {
                return Ok(Self { algorithm, key, public: derive_public_key(algorithm, pem) });
            }
        }

        Err(KeyError::Unsupported)
    }

    /// Signs `message` and returns the base64url signature, or `None` on failure.
    pub(crate) fn sign(&self, message: &[u8]) -> Option<String> {
        jsonwebtoken::crypto::sign(message, &self.key, self.algorithm).ok()
    }

    /// Returns a hex digest that identifies the key without revealing it.
    pub fn fingerprint(&self) -> String {
        hex::encode(digest::digest(&digest::SHA256, self.key.as_bytes()))
    }

    /// Returns the JOSE name of the key's algorithm.
    pub fn algorithm(&self) -> &'static str {
        match self.algorithm {
            Algorithm::ES256 => "ES256",
            Algorithm::EdDSA => "EdDSA",
            _ => "RS256",
        }
    }
}

fn derive_public_key(algorithm: Algorithm, pem: &[u8]) -> Option<DecodingKey> {
    let private = PrivatePkcs8KeyDer::from_pem_slice(pem).ok()?;
    let private = private.secret_pkcs8_der();
    match algorithm {
        Algorithm::ES256 => {
            let pair = EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, private).ok()?;
            Some(DecodingKey::from_ec_der(pair.public_key().as_ref()))
        }
        Algorithm::EdDSA => {
            let pair = Ed25519KeyPair::from_pkcs8_maybe_unchecked(private).ok()?;
            Some(DecodingKey::from_ed_der(pair.public_key().as_ref()))
        }
        _ => None,
    }
}

/// A newly generated key pair in PEM encoding.
pub struct KeyPair {
    /// The JOSE algorithm name, as written in the verifiers' keys file.
    pub algorithm: &'static str,
    /// The private key, in PKCS#8 format.
    pub private_pem: String,
    /// The public key, in SubjectPublicKeyInfo format.
    pub public_pem: String,
}

impl KeyPair {
    /// Generates a P-256 key pair for ES256.
    pub fn es256() -> Result<Self, KeyError> {
        let algorithm = &ECDSA_P256_SHA256_FIXED_SIGNING;
        let private = EcdsaKeyPair::generate_pkcs8(algorithm, &SystemRandom::new()).map_err(|_| KeyError::Generate)?;
        let pair = EcdsaKeyPair::from_pkcs8(algorithm, private.as_ref()).map_err(|_| KeyError::Generate)?;
        let public = pair.public_key().as_der().map_err(|_| KeyError::Generate)?;
        Ok(Self::from_der("ES256", private.as_ref(), public.as_ref()))
    }

    /// Generates an Ed25519 key pair for EdDSA.
    pub fn eddsa() -> Result<Self, KeyError> {
        let pair = Ed25519KeyPair::generate().map_err(|_| KeyError::Generate)?;
        let private = pair.to_pkcs8v1().map_err(|_| KeyError::Generate)?;
        let public = pair.public_key().as_der().map_err(|_| KeyError::Generate)?;
        Ok(Self::from_der("EdDSA", private.as_ref(), public.as_ref()))
    }

    /// Encodes a PKCS#8 private key and its SubjectPublicKeyInfo as PEM.
    pub fn from_der(algorithm: &'static str, private: &[u8], public: &[u8]) -> Self {
        Self { algorithm, private_pem: pem("PRIVATE KEY", private), public_pem: pem("PUBLIC KEY", public) }
    }
}

fn pem(label: &str, der: &[u8]) -> String {
    let text = STANDARD.encode(der);
    let mut out = format!("-----BEGIN {label}-----\n");
    for (index, char) in text.chars().enumerate() {
        if index > 0 && index % 64 == 0 {
            out.push('\n');
        }
        out.push(char);
    }

    out.push_str(&format!("\n-----END {label}-----\n"));
    out
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn rejects_key_readable_by_others() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key.pem");
        std::fs::write(&path, KeyPair::es256().unwrap().private_pem).unwrap();

        for mode in [0o644, 0o640, 0o604, 0o660] {
            std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode)).unwrap();
            assert!(matches!(SigningKey::from_file(&path), Err(KeyError::InsecureMode { .. })), "{mode:o}");
        }

        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).unwrap();
        assert!(SigningKey::from_file(&path).is_ok_and(|key| key.algorithm() == "ES256"));
    }

    #[test]
    fn accepts_only_private_keys() {
        let eddsa = KeyPair::eddsa().unwrap();
        assert!(SigningKey::from_pem(eddsa.private_pem.as_bytes()).is_ok_and(|key| key.algorithm() == "EdDSA"));
        assert!(SigningKey::from_pem(eddsa.public_pem.as_bytes()).is_err());
        assert!(SigningKey::from_pem(b"hello").is_err());
        assert!(VerifyKeys::from_json("[]").is_err());
    }
}
