//! Passes the CAs from a VM in service mode to its node. The container runtime mounts only the node's directories in
//! containers, so the node agent subscribes to the CAs and writes the trust files there.

use std::convert::Infallible;
use std::io;
use std::path::Path;

use nova_proto::trust::{SYSTEM_BUNDLE_PATHS, encode};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::dir::TrustDir;
use super::{TrustFiles, certificates};
use crate::init::root_dir::RootDir;
use crate::relay::link::LinkListener;

/// Guest port that sends the current CAs, and then each change, in the format of [`nova_proto::trust`]. The host sends
/// no acknowledgements.
pub const EXPORT_PORT: u32 = 15_076;

/// Writes the trust files for the CAs in `pem` to `dir`. The variables name them in `seen_as`.
///
/// # Errors
/// Fails if the file system at `node_root` has no root certificates, because the files replace a program's own roots.
pub fn install_exported(dir: &Path, seen_as: &Path, pem: &str, node_root: &Path) -> io::Result<()> {
    let roots = read_roots(node_root)?;
    let variables = TrustFiles { dir: seen_as.to_owned() }.to_json()?;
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

/// Sends the CAs to each client. They are public, so no token is required.
pub(super) async fn serve(listener: LinkListener, pem: watch::Receiver<String>) -> Infallible {
    let mut clients = JoinSet::new();
    loop {
        let stream = listener.accept_with_retry().await;
        clients.spawn(send_updates(stream, pem.clone()));

        // A client whose connection has failed reconnects.
        while clients.try_join_next().is_some() {}
    }
}

async fn send_updates(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    mut pem: watch::Receiver<String>,
) -> io::Result<()> {
    loop {
        let update = encode(&pem.borrow_and_update()).map_err(io::Error::other)?;
        stream.write_all(&update).await?;

        tokio::select! {
            Ok(()) = pem.changed() => {}
            _closed = stream.read_u8() => return Ok(()),
        }
    }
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

    #[tokio::test]
    async fn exports_changes_on_one_connection() {
        let pem = watch::Sender::new(String::new());
        let (mut host, guest) = tokio::io::duplex(64);
        let task = tokio::spawn(send_updates(guest, pem.subscribe()));
        assert_eq!(host.read_u32().await.unwrap(), 0);

        pem.send_replace("x".to_owned());
        assert_eq!(host.read_u32().await.unwrap(), 1);
        assert_eq!(host.read_u8().await.unwrap(), b'x');

        drop(host);
        task.await.unwrap().unwrap();
    }
}
