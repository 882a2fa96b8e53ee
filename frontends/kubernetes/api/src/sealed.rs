//! Encryption of credential values for one node, with HPKE (RFC 9180) in base mode.

use k8s_openapi::ByteString;
use rustls::crypto::aws_lc_rs::hpke::DH_KEM_X25519_HKDF_SHA256_AES_256 as SUITE;
use rustls::crypto::hpke::{EncapsulatedSecret, Hpke, HpkePrivateKey, HpkePublicKey};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

const INFO: &[u8] = b"nova.io sealed credential v1";
/// Length of an X25519 private, public or encapsulated key.
const KEY_LEN: usize = 32;

/// A credential's value that only one node can decrypt.
#[derive(Debug, Clone, Default, PartialEq, JsonSchema, Serialize, Deserialize)]
#[serde(default)]
pub struct SealedCredential {
    /// Digest of the value's source, its namespace and the node's key.
    pub origin: String,
    /// The version that the source reported for the value.
    pub version: String,
    /// The encapsulated key, followed by the ciphertext.
    #[schemars(with = "String")]
    pub data: ByteString,
}

/// The only context in which a sealed value can be opened.
#[derive(Debug, Clone, Copy)]
pub struct SealContext<'a> {
    /// Name of the node.
    pub node: &'a str,
    /// Namespace that the credential is bound to.
    pub namespace: &'a str,
    /// Name of the credential.
    pub name: &'a str,
}

/// A node's key pair: the private key, followed by the public key.
pub struct SealingKey(Zeroizing<Vec<u8>>);

impl SealContext<'_> {
    /// Encrypts `value`. Returns `None` if `public_key` is invalid.
    pub fn seal(&self, public_key: &ByteString, value: &[u8]) -> Option<ByteString> {
        let (key, ciphertext) = SUITE.seal(INFO, &self.aad(), value, &HpkePublicKey(public_key.0.clone())).ok()?;
        Some(ByteString([key.0, ciphertext].concat()))
    }

    /// Decrypts `data`. Returns `None` if it was modified, or sealed for another key or context.
    pub fn open(&self, key: &SealingKey, data: &ByteString) -> Option<Zeroizing<Vec<u8>>> {
        let (encapsulated, ciphertext) = data.0.split_at_checked(KEY_LEN)?;
        let private = HpkePrivateKey::from(key.0[..KEY_LEN].to_vec());
        let value = SUITE.open(&EncapsulatedSecret(encapsulated.to_vec()), INFO, &self.aad(), ciphertext, &private);
        value.ok().map(Zeroizing::new)
    }

    /// Object names cannot contain a slash, so the encoding is unambiguous.
    fn aad(&self) -> Vec<u8> {
        [self.node, self.namespace, self.name].join("/").into_bytes()
    }
}

impl SealingKey {
    /// Generates a key pair.
    pub fn generate() -> Result<Self, rustls::Error> {
        let (public, private) = SUITE.generate_key_pair()?;
        Ok(Self(Zeroizing::new([private.secret_bytes(), &public.0].concat())))
    }

    /// Restores a key pair from the result of [`Self::secret_bytes`].
    pub fn from_bytes(bytes: Zeroizing<Vec<u8>>) -> Option<Self> {
        (bytes.len() == 2 * KEY_LEN).then_some(Self(bytes))
    }

    /// Returns both keys, for storage.
    pub fn secret_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Returns the public key.
    pub fn public_key(&self) -> ByteString {
        ByteString(self.0[KEY_LEN..].to_vec())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONTEXT: SealContext<'_> = SealContext { node: "n1", namespace: "shop", name: "stripe" };

    #[test]
    fn opens_only_with_same_key_and_context() {
        let key = SealingKey::generate().unwrap();
        let data = CONTEXT.seal(&key.public_key(), b"value").unwrap();
        assert_eq!(*CONTEXT.open(&key, &data).unwrap(), b"value");
        assert!(CONTEXT.open(&SealingKey::generate().unwrap(), &data).is_none());

        for other in [
            SealContext { node: "n2", ..CONTEXT },
            SealContext { namespace: "bank", ..CONTEXT },
            SealContext { name: "other", ..CONTEXT },
        ] {
            assert!(other.open(&key, &data).is_none(), "{other:?}");
        }

        for length in 0..data.0.len() {
            assert!(CONTEXT.open(&key, &ByteString(data.0[..length].to_vec())).is_none());
        }
    }

    #[test]
    fn rejects_invalid_public_key() {
        for key in [vec![], vec![1; 31], vec![0; 32], vec![1; 4096]] {
            assert!(CONTEXT.seal(&ByteString(key), b"value").is_none());
        }
    }
}
