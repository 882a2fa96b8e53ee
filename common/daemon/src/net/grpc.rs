//! gRPC connections to other processes on the node over Unix sockets.

use std::io;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use hyper_util::rt::TokioIo;
use tonic::codegen::Service;
use tonic::codegen::http::Uri;

use super::peer;
use super::unix::UnixStream;

/// Interval between the HTTP/2 pings with which a client detects a hung server. The socket itself reports a dead one.
///
/// By default, grpc-go closes a connection that pings more often than every five minutes (gRFC A8). Clients must also
/// leave hyper's adaptive window off, because it measures with pings.
pub const PING_INTERVAL: Duration = Duration::from_mins(6);
/// Timeout for the response to a ping.
pub const PING_TIMEOUT: Duration = Duration::from_secs(20);

/// A connector for [`Endpoint::connect_with_connector`](tonic::transport::Endpoint::connect_with_connector) that dials
/// one Unix socket and verifies the server's UID. The endpoint's URI is ignored.
#[derive(Clone)]
pub struct UnixConnector {
    socket: Arc<Path>,
    uid: u32,
    remedy: &'static str,
}

impl UnixConnector {
    /// Creates a connector for `socket`, which must be served by root or `uid`. `remedy` is added to the error if it is
    /// not.
    pub fn new(socket: PathBuf, uid: u32, remedy: &'static str) -> Self {
        Self { socket: socket.into(), uid, remedy }
    }
}

impl Service<Uri> for UnixConnector {
    type Response = TokioIo<UnixStream>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<Self::Response>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        let Self { socket, uid, remedy } = self.clone();
        Box::pin(async move { peer::connect(&socket, uid, remedy).await.map(TokioIo::new) })
    }
}
