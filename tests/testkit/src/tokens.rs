//! A test JWT issuer that produces valid and malformed tokens.

use std::time::{SystemTime, UNIX_EPOCH};

use aws_lc_rs::signature::KeyPair as _;
use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use jsonwebtoken::{Algorithm, EncodingKey, Header};
use nova_proto::ids::SpiffeId;
use serde_json::{Value, json};

pub const ISSUER: &str = "https://issuer.test";
pub const SERVICE_A: &str = "spiffe://nova.test/t/t/w/service-a";

pub fn service_a() -> SpiffeId {
    SpiffeId::new(SERVICE_A).unwrap()
}

pub fn now() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs()
}

/// An issuer signing key.
pub struct IssuerKey {
    id: String,
    signing: EncodingKey,
    public: Vec<u8>,
    algorithm: Algorithm,
}

impl IssuerKey {
    pub fn ec(id: &str) -> Self {
        let pair = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let signing = EncodingKey::from_ec_pem(pair.serialize_pem().as_bytes()).unwrap();
        let point = rcgen::PublicKeyData::der_bytes(&pair).to_vec();
        Self { id: id.to_owned(), signing, public: point, algorithm: Algorithm::ES256 }
    }

    pub fn rsa(id: &str) -> Self {
        use aws_lc_rs::encoding::AsDer;
        let pair = aws_lc_rs::rsa::KeyPair::generate(aws_lc_rs::rsa::KeySize::Rsa2048).unwrap();
        let pkcs8 = pair.as_der().unwrap();
        let pem =
            format!("-----BEGIN PRIVATE KEY-----\n{}\n-----END PRIVATE KEY-----\n", STANDARD.encode(pkcs8.as_ref()));
        let signing = EncodingKey::from_rsa_pem(pem.as_bytes()).unwrap();
        Self { id: id.to_owned(), signing, public: pair.public_key().as_ref().to_vec(), algorithm: Algorithm::RS256 }
    }

    /// Returns the public key as a JWK (RFC 7517).
    pub fn jwk(&self) -> Value {
        let encode = |bytes: &[u8]| URL_SAFE_NO_PAD.encode(bytes);
        if self.algorithm == Algorithm::ES256 {
            let (x, y) = self.public[1..].split_at(32);
            return json!({"kty": "EC", "crv": "P-256", "kid": self.id, "x": encode(x), "y": encode(y)});
        }

        // PKCS#1 encodes a sequence of modulus and exponent. The offsets assume a 2048-bit key.
        let modulus = &self.public[9..9 + 256];
        json!({"kty": "RSA", "kid": self.id, "n": encode(modulus), "e": "AQAB"})
    }

    pub fn public(&self) -> &[u8] {
        &self.public
    }

    pub fn public_pem(&self) -> String {
        format!("-----BEGIN RSA PUBLIC KEY-----\n{}\n-----END RSA PUBLIC KEY-----\n", STANDARD.encode(&self.public))
    }

    pub fn header(&self) -> Header {
        Header { kid: Some(self.id.clone()), ..Header::new(self.algorithm) }
    }
}

pub fn sign(header: &Header, claims: &Value, key: &IssuerKey) -> String {
    jsonwebtoken::encode(header, claims, &key.signing).unwrap()
}

/// Assembles a compact JWS from arbitrary parts, without signing.
pub fn compact(header: &Value, claims: &Value, signature: &[u8]) -> String {
    let encode = |value: &Value| URL_SAFE_NO_PAD.encode(value.to_string());
    format!("{}.{}.{}", encode(header), encode(claims), URL_SAFE_NO_PAD.encode(signature))
}
