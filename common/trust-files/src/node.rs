//! Writes the trust files on the node, for the CAs that a VM has exported.

use std::io;
use std::path::Path;

use nova_linux::root_dir::RootDir;
use nova_proto::trust::SYSTEM_BUNDLE_PATHS;

use crate::dir::TrustDir;
use crate::pem::certificates;
use crate::variables::TrustFiles;

/// Writes the trust files for the CAs in `pem` to `dir`. The variables name them in `seen_as`.
///
/// # Errors
/// Fails if the file system at `node_root` has no root certificates, because the files replace a program's own roots.
pub fn install_exported(dir: &Path, seen_as: &Path, pem: &str, node_root: &Path) -> io::Result<()> {
    let roots = read_roots(node_root)?;
    let variables = TrustFiles::new(seen_as).to_json()?;
    TrustDir::new(dir.to_owned(), roots, false).with_variables(variables).install(pem)
}

fn read_roots(node_root: &Path) -> io::Result<Vec<u8>> {
    // On many distributions, the bundle is an absolute symlink.
    let root = RootDir::new(node_root)?;
    for path in SYSTEM_BUNDLE_PATHS {
        let Ok(bundle) = root.read(Path::new(path)) else { continue };
        let roots = certificates(&bundle);
        if !roots.is_empty() {
            return Ok(roots.concat().into_bytes());
        }
    }

    let message = "the node has no root certificates in /etc/ssl or /etc/pki: install ca-certificates on it";
    Err(io::Error::new(io::ErrorKind::NotFound, message))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    const ROOT: &str = "-----BEGIN CERTIFICATE-----\nAQID\n-----END CERTIFICATE-----\n";

    #[test]
    fn exported_bundle_needs_node_roots() {
        let node = tempfile::tempdir().unwrap();
        let node = node.path();
        let dir = node.join("trust");
        fs::create_dir_all(node.join("etc/ssl")).unwrap();
        std::os::unix::fs::symlink("/roots.pem", node.join("etc/ssl/cert.pem")).unwrap();

        fs::write(node.join("roots.pem"), "").unwrap();
        let error = install_exported(&dir, &dir, "ca", node).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::NotFound);
        assert!(!dir.exists());

        fs::write(node.join("roots.pem"), ROOT).unwrap();
        install_exported(&dir, &dir, "ca", node).unwrap();
        assert_eq!(fs::read_to_string(dir.join("bundle.pem")).unwrap(), format!("ca\n{ROOT}"));
    }
}
