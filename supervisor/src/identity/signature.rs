//! Which key has signed a certificate or a revocation list: CAs may have one name, and only their keys tell them apart.

use rustls::pki_types::SubjectPublicKeyInfoDer;
use webpki::{ALL_VERIFICATION_ALGS, RawPublicKeyEntity};
use x509_parser::asn1_rs::{Any, Error, FromDer};

/// Whether `key` has signed this certificate or revocation list.
pub(super) fn is_signed_by(der: &[u8], key: &SubjectPublicKeyInfoDer<'_>) -> bool {
    let (Some((message, algorithm, signature)), Ok(key)) = (split_signed(der), RawPublicKeyEntity::try_from(key)) else {
        return false;
    };
    let mut candidates = ALL_VERIFICATION_ALGS.iter().filter(|candidate| *candidate.signature_alg_id() == *algorithm);
    candidates.any(|candidate| key.verify_signature(*candidate, message, signature).is_ok())
}

/// What is signed, how, and the signature: both kinds are a sequence of these three.
fn split_signed(der: &[u8]) -> Option<(&[u8], &[u8], &[u8])> {
    let (sequence, _) = split_value(der)?;
    let (_, rest) = split_value(sequence)?;
    let message = sequence.strip_suffix(rest)?;
    let (algorithm, rest) = split_value(rest)?;
    let (signature, _) = split_value(rest)?;
    // A bit string begins with how many bits at its end do not count: none, in a signature.
    let (_, signature) = signature.split_first()?;
    Some((message, algorithm, signature))
}

/// The content of the next value, and what stands behind it.
fn split_value(der: &[u8]) -> Option<(&[u8], &[u8])> {
    let (rest, value) = <Any<'_> as FromDer<'_, Error>>::from_der(der).ok()?;
    Some((value.data, rest))
}
