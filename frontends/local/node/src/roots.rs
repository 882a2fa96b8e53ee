//! The host's root certificates. Supervisors verify servers with all of them, and guests receive the private ones.

use std::collections::HashSet;
use std::path::{Path, PathBuf};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use nova_local::home::{Home, StateError, write_private};
use nova_proto::trust::{MAX_EXTRA_ROOTS_LEN, SYSTEM_BUNDLE_PATHS};
use rustls_native_certs::{load_certs_from_paths, load_native_certs};

pub(crate) const PRIVATE_ROOTS_FILE: &str = "node/private-roots.pem";
/// Leaves room for the interception root.
const MAX_PRIVATE_ROOTS_LEN: usize = MAX_EXTRA_ROOTS_LEN - 1024;
/// The directories in which Debian and Alpine, Fedora, Arch and SUSE keep their copy of Mozilla's list.
const PUBLIC_ROOT_DIRS: [&str; 4] = [
    "/usr/share/ca-certificates/mozilla",
    "/usr/share/pki/ca-trust-source",
    "/usr/share/ca-certificates/trust-source",
    "/usr/share/pki/trust",
];
/// The bytes that fill one line of PEM (RFC 7468).
const BYTES_PER_LINE: usize = 48;

/// Copies all roots for the supervisors, whose jails have neither `/etc` nor the user's files.
pub(crate) fn write_system_roots(home: &Home) -> Result<PathBuf, StateError> {
    let text: String = load_native_certs().certs.iter().map(|der| encode(der)).collect();

    let path = home.join("node/policy/system-roots.pem");
    write_private(&path, text.as_bytes())?;
    Ok(path)
}

/// Writes the roots that the user or an administrator has added.
pub(crate) fn write_private_roots(home: &Home) -> Result<(), StateError> {
    let mut text = String::new();
    for pem in private_roots() {
        if text.len() + pem.len() > MAX_PRIVATE_ROOTS_LEN {
            tracing::warn!("guests get only some of this host's private CAs: list fewer in SSL_CERT_FILE");
            break;
        }
        text += &pem;
    }

    write_private(&home.join(PRIVATE_ROOTS_FILE), text.as_bytes()).map(drop)
}

fn private_roots() -> Vec<String> {
    let is_selected = ["SSL_CERT_FILE", "SSL_CERT_DIR"].iter().any(|name| std::env::var_os(name).is_some());
    // The default directory also holds server certificates, such as Debian's ssl-cert-snakeoil.pem.
    let bundle = SYSTEM_BUNDLE_PATHS.into_iter().map(Path::new).find(|path| path.exists());
    let mut roots = if is_selected { load_native_certs().certs } else { load_certs_from_paths(bundle, None).certs };

    let mut packaged = HashSet::new();
    for dir in PUBLIC_ROOT_DIRS {
        packaged.extend(load_certs_from_paths(None, Some(Path::new(dir))).certs);
    }

    roots.retain(|der| !packaged.contains(der) && !has_well_known_key(der));
    roots.iter().map(|der| encode(der)).collect()
}

/// Recognizes the public roots of a distribution that has none of [`PUBLIC_ROOT_DIRS`].
fn has_well_known_key(der: &[u8]) -> bool {
    let mut keys = webpki_roots::TLS_SERVER_ROOTS.iter().map(|root| &root.subject_public_key_info);
    keys.any(|key| memchr::memmem::find(der, key).is_some())
}

fn encode(der: &[u8]) -> String {
    let lines: Vec<_> = der.chunks(BYTES_PER_LINE).map(|line| BASE64_STANDARD.encode(line)).collect();
    format!("-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n", lines.join("\n"))
}
