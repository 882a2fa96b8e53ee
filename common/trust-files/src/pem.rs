//! Extracts the certificates from PEM files.

use std::fs::{self, File};
use std::io::Read;
use std::path::Path;

use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;

/// Maximum number of bytes read from the image's CA bundle. The trust directory's tmpfs is sized for the files derived
/// from it.
const MAX_ROOTS_SIZE: u64 = 4 << 20;
const PEM_BEGIN: &str = "-----BEGIN CERTIFICATE-----";
const PEM_END: &str = "-----END CERTIFICATE-----";

/// Returns only the certificates in a PEM file. Everything else is dropped, because the file is read as root and the
/// result is world-readable.
pub fn read_certificates(path: &Path) -> Option<Vec<u8>> {
    // Reading a device might never finish.
    fs::metadata(path).ok().filter(fs::Metadata::is_file)?;
    let mut text = Vec::new();
    File::open(path).ok()?.take(MAX_ROOTS_SIZE).read_to_end(&mut text).ok()?;
    Some(certificates(&text).concat().into_bytes())
}

/// Returns each valid certificate in `pem`, followed by a line feed.
pub fn certificates(pem: &[u8]) -> Vec<String> {
    let text = String::from_utf8_lossy(pem);
    let sections = text.split_inclusive(PEM_END).filter_map(|part| part.rfind(PEM_BEGIN).map(|start| &part[start..]));
    let certificates = sections.filter(|section| CertificateDer::from_pem_slice(section.as_bytes()).is_ok());
    certificates.map(|certificate| format!("{certificate}\n")).collect()
}
