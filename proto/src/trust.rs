//! The protocol of a [`crate::hello::HelloKind::Trust`] connection.
//!
//! The supervisor sends the CA certificates that the guest should trust, and the guest acknowledges each update. The
//! connection stays open, and the supervisor sends another update whenever the set changes.
//!
//! ```text
//! supervisor --> guest    offset 0              4
//!                                length n (u32) PEM (n bytes)
//! guest --> supervisor    one byte per update: 1 installed, 0 not installed
//! ```
//!
//! The length is big endian and at most [`MAX_PEM_LEN`]. Zero means that no rule of the pod allows TLS inspection, so
//! there is nothing to install. Each update holds the complete set of certificates and replaces the previous one. Keys
//! are never sent on this channel.
//!
//! EOF in the middle of an update means that it is not available yet; the guest reconnects after any EOF. A guest may
//! also read a single update and close the connection without acknowledging it.

/// Length of the update header, in bytes.
pub const HEADER_LEN: usize = 4;
/// Acknowledges that the update applies to every program started from now on.
pub const INSTALLED: u8 = 1;
/// Reports that the guest could not install the update.
pub const NOT_INSTALLED: u8 = 0;
/// Maximum PEM length, in bytes. Large enough for a CA with thousands of names.
pub const MAX_PEM_LEN: usize = 256 * 1024;
/// Maximum length of the certificates that a node adds to the CAs of each guest, in bytes of PEM.
pub const MAX_EXTRA_ROOTS_LEN: usize = MAX_PEM_LEN / 2;
/// Usual locations of a distribution's CA bundle. The first that exists is used.
pub const SYSTEM_BUNDLE_PATHS: [&str; 6] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/pki/tls/cacert.pem",
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

/// The error returned when the PEM data exceeds [`MAX_PEM_LEN`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the certificates are longer than {MAX_PEM_LEN} bytes")]
pub struct PemTooLongError;

/// Encodes an update. An empty `pem` means that there is nothing to install.
pub fn encode(pem: &str) -> Result<Vec<u8>, PemTooLongError> {
    if pem.len() > MAX_PEM_LEN {
        return Err(PemTooLongError);
    }

    let length = u32::try_from(pem.len()).map_err(|_| PemTooLongError)?;
    Ok([&length.to_be_bytes(), pem.as_bytes()].concat())
}

/// Parses a header and returns the length of the PEM data that follows.
pub fn parse_header(header: [u8; HEADER_LEN]) -> Result<usize, PemTooLongError> {
    usize::try_from(u32::from_be_bytes(header)).ok().filter(|length| *length <= MAX_PEM_LEN).ok_or(PemTooLongError)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_oversized_update() {
        assert_eq!(parse_header([0xff; 4]), Err(PemTooLongError));
        assert_eq!(parse_header([0, 4, 0, 1]), Err(PemTooLongError));
        assert_eq!(parse_header([0, 4, 0, 0]), Ok(MAX_PEM_LEN));
        assert_eq!(encode(&"x".repeat(MAX_PEM_LEN + 1)), Err(PemTooLongError));
    }

    #[test]
    fn round_trips_update() {
        for pem in ["", "-----BEGIN CERTIFICATE-----\n"] {
            let bytes = encode(pem).unwrap();
            let (header, body) = bytes.split_at(HEADER_LEN);
            assert_eq!(parse_header(header.try_into().unwrap()), Ok(pem.len()));
            assert_eq!(body, pem.as_bytes());
        }
    }
}
