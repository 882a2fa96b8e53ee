//! gRPC to other programs of the node, over their Unix sockets.

use std::future::Future;
use std::io;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use hyper_util::rt::TokioIo;
use tonic::codegen::Service;
use tonic::codegen::http::Uri;

use crate::peer;
use crate::unix::UnixStream;

/// Connects to one socket, and talks to nobody but the program that should serve it. For
/// [`Endpoint::connect_with_connector`](tonic::transport::Endpoint::connect_with_connector); the address that is given there is a formality.
#[derive(Clone)]
pub struct UnixConnector {
    socket: Arc<Path>,
    uid: u32,
    remedy: &'static str,
}

impl UnixConnector {
    /// A connector to `socket`, which must be served by root or the user `uid`. `remedy` says what to do about another one.
    #[must_use]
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
