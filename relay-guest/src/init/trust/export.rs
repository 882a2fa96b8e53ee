//! Passes the CAs from a VM in service mode to its node. The container runtime mounts only the node's directories in
//! containers, so the node agent polls for the CAs and writes the trust files there.

use std::convert::Infallible;
use std::io;
use std::path::Path;
use std::time::Duration;

use nova_proto::trust::{SYSTEM_BUNDLE_PATHS, encode};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use super::dir::TrustDir;
use super::{TrustFiles, read_certificates};
use crate::relay::link::LinkListener;

/// Guest port that sends one update in the format of [`nova_proto::trust`] on each connection from the host.
pub const EXPORT_PORT: u32 = 15_076;
const SEND_TIMEOUT: Duration = Duration::from_secs(2);

/// Writes the trust files for the CAs in `pem` and this machine's roots to `dir`. The variables name them in `seen_as`.
pub fn install_exported(dir: &Path, seen_as: &Path, pem: &str) -> io::Result<()> {
    let roots = SYSTEM_BUNDLE_PATHS.iter().find_map(|path| read_certificates(Path::new(path))).unwrap_or_default();
    let variables = TrustFiles { dir: seen_as.to_owned() }.to_json()?;
    TrustDir::new(dir.to_owned(), roots, false).with_variables(variables).install(pem)
}

/// Sends the CAs in `dir` to each client. They are public, so no token is required.
pub(super) async fn serve(listener: LinkListener, dir: &Path) -> Infallible {
    loop {
        let mut stream = listener.accept_with_retry().await;
        let pem = std::fs::read_to_string(dir.join("ca.pem")).unwrap_or_default();
        let send = async {
            stream.write_all(&encode(&pem).map_err(io::Error::other)?).await?;
            // Some muxers discard data in flight if this side closes first.
            stream.read_u8().await
        };
        let _ = timeout(SEND_TIMEOUT, send).await;
    }
}
