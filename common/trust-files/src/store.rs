//! Encodes a Java trust store in PKCS#12 format (RFC 7292).
//!
//! The store has no password, encryption or MAC, since its contents are public and the directory is read-only. The DER
//! is written by hand because PKCS#12 crates pull in ciphers that the guest does not need.

use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;

const INTEGER: u8 = 0x02;
const OCTET_STRING: u8 = 0x04;
const OID: u8 = 0x06;
const BMP_STRING: u8 = 0x1e;
const SEQUENCE: u8 = 0x30;
const SET: u8 = 0x31;
/// `[0] EXPLICIT`
const EXPLICIT_0: u8 = 0xa0;

/// 1.2.840.113549.1.7.1
const DATA: &[u8] = &[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x07, 0x01];
/// 1.2.840.113549.1.12.10.1.3
const CERT_BAG: &[u8] = &[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x0c, 0x0a, 0x01, 0x03];
/// 1.2.840.113549.1.9.22.1
const X509: &[u8] = &[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x09, 0x16, 0x01];
/// 1.2.840.113549.1.9.20
const FRIENDLY_NAME: &[u8] = &[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x09, 0x14];
/// 2.16.840.1.113894.746875.1.1. Java trusts only certificates with this attribute.
const TRUSTED_KEY_USAGE: &[u8] = &[0x60, 0x86, 0x48, 0x01, 0x86, 0xf9, 0x66, 0xad, 0xca, 0x7b, 0x01, 0x01];
/// 2.5.29.37.0
const ANY_USAGE: &[u8] = &[0x55, 0x1d, 0x25, 0x00];

/// The certificate type of an entry in a JKS file, as Java's `writeUTF` encodes it.
const JKS_X509: &[u8] = b"\0\x05X.509";

/// Builds a trust store from the certificates in `pem`, up to the first malformed section, and those in `java_store`,
/// which is the content of a JDK's `cacerts` file or empty.
pub(super) fn pkcs12(pem: &[u8], java_store: &[u8]) -> Vec<u8> {
    let mut certificates: Vec<_> = CertificateDer::pem_slice_iter(pem).map_while(Result::ok).collect();
    for certificate in certificates_in(java_store).map(CertificateDer::from) {
        if !certificates.contains(&certificate) {
            certificates.push(certificate);
        }
    }

    let bags: Vec<u8> =
        certificates.iter().enumerate().flat_map(|(index, certificate)| cert_bag(index, certificate)).collect();
    let contents = content_info(&tlv(SEQUENCE, &[&bags]));
    let safe = content_info(&tlv(SEQUENCE, &[&contents]));
    tlv(SEQUENCE, &[&tlv(INTEGER, &[&[3]]), &safe])
}

/// Finds the certificates in a JKS file, or in a PKCS#12 file without encryption, as JDKs have shipped since 18.
fn certificates_in(store: &[u8]) -> impl Iterator<Item = &[u8]> {
    (0..store.len()).filter_map(|offset| certificate_at(&store[offset..]))
}

/// Returns the certificate of the entry whose type `bytes` starts with. Certificates have two-byte lengths.
fn certificate_at(bytes: &[u8]) -> Option<&[u8]> {
    let entry = bytes.strip_prefix(JKS_X509).or_else(|| bytes.strip_prefix(X509))?;

    match entry {
        [0, 0, high, low, rest @ ..] | [EXPLICIT_0, 0x82, _, _, OCTET_STRING, 0x82, high, low, rest @ ..] => {
            rest.get(..usize::from(u16::from_be_bytes([*high, *low])))
        }
        _ => None,
    }
}

fn content_info(data: &[u8]) -> Vec<u8> {
    tlv(SEQUENCE, &[&tlv(OID, &[DATA]), &tlv(EXPLICIT_0, &[&tlv(OCTET_STRING, &[data])])])
}

fn cert_bag(index: usize, certificate: &[u8]) -> Vec<u8> {
    let value = tlv(SEQUENCE, &[&tlv(OID, &[X509]), &tlv(EXPLICIT_0, &[&tlv(OCTET_STRING, &[certificate])])]);
    let alias: Vec<u8> = format!("nova-{index}").encode_utf16().flat_map(u16::to_be_bytes).collect();
    let attributes =
        [attribute(FRIENDLY_NAME, &tlv(BMP_STRING, &[&alias])), attribute(TRUSTED_KEY_USAGE, &tlv(OID, &[ANY_USAGE]))];
    tlv(SEQUENCE, &[&tlv(OID, &[CERT_BAG]), &tlv(EXPLICIT_0, &[&value]), &tlv(SET, &[&attributes.concat()])])
}

fn attribute(kind: &[u8], value: &[u8]) -> Vec<u8> {
    tlv(SEQUENCE, &[&tlv(OID, &[kind]), &tlv(SET, &[value])])
}

/// Encodes a DER tag-length-value.
fn tlv(tag: u8, contents: &[&[u8]]) -> Vec<u8> {
    let contents = contents.concat();
    let length = contents.len().to_be_bytes();
    let length = &length[length.iter().take_while(|byte| **byte == 0).count()..];
    let mut out = Vec::with_capacity(contents.len() + 6);
    out.push(tag);

    match (contents.len(), u8::try_from(length.len())) {
        (0, _) => out.push(0),
        (1..=0x7f, _) => out.extend_from_slice(length),
        // A length has at most eight bytes.
        (_, count) => {
            out.push(0x80 | count.unwrap_or_default());
            out.extend_from_slice(length);
        }
    }

    out.extend(contents);
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encodes_der_lengths() {
        for (length, head) in [
            (0, &[OCTET_STRING, 0][..]),
            (127, &[OCTET_STRING, 127]),
            (128, &[OCTET_STRING, 0x81, 128]),
            (255, &[OCTET_STRING, 0x81, 255]),
            (256, &[OCTET_STRING, 0x82, 1, 0]),
            (65_536, &[OCTET_STRING, 0x83, 1, 0, 0]),
        ] {
            let value = tlv(OCTET_STRING, &[&vec![7; length]]);
            assert_eq!(&value[..value.len() - length], head);
        }
    }

    #[test]
    fn ignores_non_certificate_text() {
        assert_eq!(pkcs12(b"no certificates", b"none"), pkcs12(b"", b""));
        assert_eq!(pkcs12(b"", b"")[..5], [SEQUENCE, 41, INTEGER, 1, 3]);
    }

    #[test]
    fn keeps_certificates_of_java_store() {
        let certificate = [7; 300];
        let entry = [b"alias", JKS_X509, &300_u32.to_be_bytes(), &certificate].concat();

        let store = pkcs12(b"", &entry.repeat(2));

        assert_eq!(certificates_in(&store).collect::<Vec<_>>(), [certificate]);
        assert_eq!(certificates_in(&entry[..entry.len() - 1]).count(), 0);
    }
}
