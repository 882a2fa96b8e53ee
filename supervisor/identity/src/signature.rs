//! Signature verification for certificates and CRLs. CAs may share a name, so only the key identifies the signer.

use rustls::pki_types::SubjectPublicKeyInfoDer;
use webpki::{ALL_VERIFICATION_ALGS, RawPublicKeyEntity};
use x509_parser::asn1_rs::{Any, Error, FromDer};

/// Returns whether `key` signed the certificate or CRL in `der`.
pub(crate) fn is_signed_by(der: &[u8], key: &SubjectPublicKeyInfoDer<'_>) -> bool {
    let Some((message, algorithm, signature)) = split_signed(der) else { return false };
    let Ok(key) = RawPublicKeyEntity::try_from(key) else { return false };
    let mut candidates = ALL_VERIFICATION_ALGS.iter().filter(|candidate| *candidate.signature_alg_id() == *algorithm);
    candidates.any(|candidate| key.verify_signature(*candidate, message, signature).is_ok())
}

/// Splits a certificate or CRL into its signed data, signature algorithm and signature.
fn split_signed(der: &[u8]) -> Option<(&[u8], &[u8], &[u8])> {
    let (sequence, _) = split_value(der)?;
    let (_, rest) = split_value(sequence)?;
    let message = sequence.strip_suffix(rest)?;
    let (algorithm, rest) = split_value(rest)?;
    let (signature, _) = split_value(rest)?;

    // Skip the BIT STRING's count of unused bits, which is zero for a signature.
    let (_, signature) = signature.split_first()?;
    Some((message, algorithm, signature))
}

/// Returns the contents of the next DER value and the bytes after it.
fn split_value(der: &[u8]) -> Option<(&[u8], &[u8])> {
    let (rest, value) = <Any<'_> as FromDer<'_, Error>>::from_der(der).ok()?;
    Some((value.data, rest))
}
