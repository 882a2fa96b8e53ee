//! Certificate signing helpers: an in-memory P-256 key, and rcgen issuers built from an existing certificate.

use std::time::{SystemTime, UNIX_EPOCH};

use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{ECDSA_P256_SHA256_ASN1_SIGNING, EcdsaKeyPair, KeyPair};
use rcgen::{
    CertificateParams, DistinguishedName, DnType, DnValue, IsCa, Issuer, KeyIdMethod, KeyUsagePurpose, PublicKeyData,
    SigningKey, date_time_ymd,
};
use rustls::pki_types::CertificateDer;
use x509_parser::asn1_rs::Tag;
use x509_parser::prelude::{ParsedExtension, X509Certificate};
use zeroize::Zeroizing;

use crate::IdentityError;
use crate::leaf::{LeafError, parse_certificate, system_time};

/// A CA certificate or key that cannot be used for signing.
#[derive(Debug, thiserror::Error)]
pub(crate) enum IssuerError {
    #[error("the key is not a P-256 key in PKCS#8 form")]
    UnsupportedKey,
    #[error("the key does not match the certificate")]
    KeyMismatch,
    #[error("its subject has attributes that are not UTF8String or PrintableString")]
    UnsupportedSubject,
    #[error(transparent)]
    Certificate(#[from] LeafError),
}

/// An aws-lc P-256 key, which is wiped when freed. rcgen's own key type keeps a copy that is not.
pub(crate) struct EcKey(EcdsaKeyPair);

impl EcKey {
    pub(crate) fn generate() -> Result<Self, IdentityError> {
        EcdsaKeyPair::generate(&ECDSA_P256_SHA256_ASN1_SIGNING)
            .map(Self)
            .map_err(|_| IdentityError::Crypto { operation: "generate a key" })
    }

    pub(crate) fn from_pkcs8(der: &[u8]) -> Result<Self, IssuerError> {
        EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_ASN1_SIGNING, der)
            .map(Self)
            .map_err(|_| IssuerError::UnsupportedKey)
    }

    pub(crate) fn to_pkcs8(&self) -> Result<Zeroizing<Vec<u8>>, IdentityError> {
        let document = self.0.to_pkcs8v1().map_err(|_| IdentityError::Crypto { operation: "encode a key" })?;
        Ok(Zeroizing::new(document.as_ref().to_vec()))
    }
}

impl PublicKeyData for EcKey {
    fn der_bytes(&self) -> &[u8] {
        self.0.public_key().as_ref()
    }

    fn algorithm(&self) -> &'static rcgen::SignatureAlgorithm {
        &rcgen::PKCS_ECDSA_P256_SHA256
    }
}

impl SigningKey for EcKey {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        let signature = self.0.sign(&SystemRandom::new(), message).map_err(|_| rcgen::Error::RemoteKeyError)?;
        Ok(signature.as_ref().to_vec())
    }
}

/// Builds an issuer from a CA certificate and its key, and returns it with the certificate's expiry time.
pub(crate) fn load_issuer(
    certificate: &CertificateDer<'_>,
    key: EcKey,
) -> Result<(Issuer<'static, EcKey>, SystemTime), IssuerError> {
    let parsed = parse_certificate(certificate)?;
    if parsed.public_key().subject_public_key.data.as_ref() != key.der_bytes() {
        return Err(IssuerError::KeyMismatch);
    }

    let mut params = CertificateParams::default();
    params.distinguished_name = subject(&parsed)?;

    if let Some(key_id) = key_id(&parsed) {
        params.key_identifier_method = KeyIdMethod::PreSpecified(key_id);
    }

    Ok((Issuer::new(params, key), system_time(parsed.validity().not_after)))
}

/// Returns parameters with an empty subject and the given validity period.
pub(crate) fn base_params(not_before: SystemTime, not_after: SystemTime) -> CertificateParams {
    let since_epoch = |time: SystemTime| time.duration_since(UNIX_EPOCH).unwrap_or_default();
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.not_before = date_time_ymd(1970, 1, 1) + since_epoch(not_before);
    params.not_after = date_time_ymd(1970, 1, 1) + since_epoch(not_after);
    params
}

/// Returns parameters for a leaf, without alternative names or extended key usages.
pub(crate) fn leaf_params(organization: &str, not_before: SystemTime, not_after: SystemTime) -> CertificateParams {
    let mut params = base_params(not_before, not_after);
    params.distinguished_name.push(DnType::OrganizationName, organization);
    params.is_ca = IsCa::ExplicitNoCa;
    // Strict clients, such as Python 3.13 and later, reject certificates without an authority key identifier.
    params.use_authority_key_identifier_extension = true;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params
}

pub(crate) fn sign_error(_: rcgen::Error) -> IdentityError {
    IdentityError::Crypto { operation: "sign a certificate" }
}

/// Converts the subject to rcgen's representation. Issuer names are compared bytewise, so a lossy conversion fails the
/// CA's self-test.
fn subject(certificate: &X509Certificate<'_>) -> Result<DistinguishedName, IssuerError> {
    let mut name = DistinguishedName::new();
    for attribute in certificate.subject().iter_attributes() {
        let oid: Vec<u64> = attribute.attr_type().iter().ok_or(IssuerError::UnsupportedSubject)?.collect();
        let text = attribute.as_str().map_err(|_| IssuerError::UnsupportedSubject)?;
        let value = match attribute.attr_value().tag() {
            Tag::Utf8String => DnValue::Utf8String(text.to_owned()),
            Tag::PrintableString => {
                DnValue::PrintableString(text.try_into().map_err(|_| IssuerError::UnsupportedSubject)?)
            }
            _ => return Err(IssuerError::UnsupportedSubject),
        };
        name.push(DnType::CustomDnType(oid), value);
    }

    Ok(name)
}

/// Returns the CA's own subject key identifier, since tools derive it in different ways.
fn key_id(certificate: &X509Certificate<'_>) -> Option<Vec<u8>> {
    certificate.extensions().iter().find_map(|extension| match extension.parsed_extension() {
        ParsedExtension::SubjectKeyIdentifier(key_id) => Some(key_id.0.to_vec()),
        _ => None,
    })
}

pub(crate) fn random_hex() -> Result<String, IdentityError> {
    let mut bytes = [0u8; 4];
    aws_lc_rs::rand::fill(&mut bytes).map_err(|_| IdentityError::Crypto { operation: "generate random bytes" })?;
    Ok(hex::encode(bytes))
}
