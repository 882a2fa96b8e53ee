//! PEM parsing and encoding. All buffers that hold key material are zeroized on drop, including the parser's own.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use nova_alloc::with_wipe_on_free;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use zeroize::{Zeroize, Zeroizing};

use crate::IdentityError;

/// Parses all certificates in `text`, in order, and fails if there are none. The text may also contain their key.
pub(crate) fn certificates(origin: &str, text: &[u8]) -> Result<Vec<CertificateDer<'static>>, IdentityError> {
    let error = |reason| pem_error(origin, "certificate", reason);
    // Discard the parser's error. It may quote a line, which includes the key if the line breaks were lost.
    let parsed: Vec<_> = with_wipe_on_free(|| CertificateDer::pem_slice_iter(text).collect::<Result<_, _>>())
        .map_err(|_| error("malformed PEM section"))?;
    if parsed.is_empty() { Err(error("no 'BEGIN CERTIFICATE' section")) } else { Ok(parsed) }
}

/// Parses a PKCS#8 private key.
pub(crate) fn private_key(origin: &str, text: &[u8]) -> Result<Zeroizing<Vec<u8>>, IdentityError> {
    // Discard the parser's error, which may quote part of the key.
    let error = |_| pem_error(origin, "private key", "no well-formed 'BEGIN PRIVATE KEY' section");
    let mut key = with_wipe_on_free(|| PrivatePkcs8KeyDer::from_pem_slice(text)).map_err(error)?;
    let bytes = Zeroizing::new(key.secret_pkcs8_der().to_vec());
    key.zeroize();
    Ok(bytes)
}

/// A private key that is zeroized on drop.
pub(crate) struct ZeroizingKey(pub(crate) PrivateKeyDer<'static>);

impl Drop for ZeroizingKey {
    fn drop(&mut self) {
        self.0.zeroize();
    }
}

/// Parses a private key in any common encoding: PKCS#8, PKCS#1 or SEC 1.
pub(crate) fn any_private_key(origin: &str, text: &[u8]) -> Result<ZeroizingKey, IdentityError> {
    let error = |_| pem_error(origin, "private key", "no well-formed 'BEGIN ... PRIVATE KEY' section");
    with_wipe_on_free(|| PrivateKeyDer::from_pem_slice(text)).map(ZeroizingKey).map_err(error)
}

pub(crate) fn pem_error(origin: &str, section: &'static str, reason: &str) -> IdentityError {
    IdentityError::Pem { origin: origin.to_owned(), section, reason: reason.to_owned() }
}

/// Encodes one PEM section. The buffer is preallocated so that reallocation leaves no copy behind.
pub(crate) fn encode(label: &str, der: &[u8]) -> Zeroizing<String> {
    const LINE_BYTES: usize = 48;
    let mut text = Zeroizing::new(String::with_capacity(der.len() * 3 / 2 + 2 * label.len() + 64));
    text.push_str(&format!("-----BEGIN {label}-----\n"));

    for line in der.chunks(LINE_BYTES) {
        let mut encoded = Zeroizing::new([0u8; LINE_BYTES / 3 * 4]);
        // Cannot fail: a chunk always fits its line, and base64 is ASCII.
        if let Ok(length) = STANDARD.encode_slice(line, encoded.as_mut_slice()) {
            text.push_str(std::str::from_utf8(encoded.get(..length).unwrap_or_default()).unwrap_or_default());
        }
        text.push('\n');
    }

    text.push_str(&format!("-----END {label}-----\n"));
    text
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::os::unix::fs::FileExt;

    use super::*;

    #[test]
    fn round_trips_certificates() {
        for length in [1usize, 47, 48, 49, 200] {
            let der: Vec<u8> = (0..length).map(|i| i as u8).collect();
            let text = encode("CERTIFICATE", &der);
            assert_eq!(certificates("t", text.as_bytes()).unwrap(), vec![CertificateDer::from(der)]);
        }
    }

    #[test]
    fn errors_do_not_leak_key() {
        let text = b"-----BEGIN PRIVATE KEY-----\nc2VjcmV0!!!\n-----END PRIVATE KEY-----\n";
        let error = private_key("x.key", text).expect_err("invalid base64 should be rejected");
        assert!(!format!("{error} {error:?}").contains("c2Vj"));
        let in_one_line = b"-----BEGIN CERTIFICATE-----\\n-----BEGIN PRIVATE KEY-----\\nc2VjcmV0";
        let error =
            certificates("x.crt", in_one_line).expect_err("PEM without line breaks should be rejected").to_string();
        assert!(!error.contains("c2Vj") && !error.contains("99, 50, 86"), "{error}");
    }

    /// Returns whether the parser's freed base64 buffer still contains `text`. Relies on the allocator reusing that
    /// block for the next allocation of the same size.
    fn remains_in_heap(text: &str) -> bool {
        let block = Vec::<u8>::with_capacity(1024);
        let mut contents = [0; 1024];
        let memory = File::open("/proc/self/mem").unwrap();
        memory.read_exact_at(&mut contents, block.as_ptr().addr() as u64).unwrap();
        contents.windows(text.len()).any(|part| part == text.as_bytes())
    }

    #[test]
    fn wipes_parser_buffers() {
        // Repeated bytes encode to a repeating base64 pattern.
        let [control, key] = [0xa7, 0xb6].map(|byte| encode("PRIVATE KEY", &[byte; 500]));
        drop(PrivatePkcs8KeyDer::from_pem_slice(control.as_bytes()));
        assert!(remains_in_heap("p6enp6en"), "control: the bare parser should leave the key in memory");

        let readers: [fn(&[u8]); 3] = [
            |text| drop(private_key("t", text)),
            |text| drop(any_private_key("t", text)),
            |text| drop(certificates("t", text)),
        ];

        for read in readers {
            read(key.as_bytes());
            assert!(!remains_in_heap("tra2tra2"));
        }
    }
}
