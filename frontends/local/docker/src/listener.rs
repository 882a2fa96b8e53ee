//! The socket, and the threads that serve it.

use std::convert::Infallible;
use std::fs::{self, DirBuilder, File, Permissions};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use hyper::server::conn::http1;
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use nova_daemon::files::unless_missing;
use nova_daemon::net::unix::{self, UnixListener, UnixStream};
use nova_daemon::sys::Socket;
use nova_local::names;
use nova_local_client::LocalNode;
use tokio::signal::unix::{SignalKind, signal};

use crate::ceiling::Ceiling;
use crate::error::ServeError;
use crate::routes;
use crate::server::{Server, ServerOutput};

/// Keeps the socket's path within `sun_path`.
const MAX_NAME_LEN: usize = 24;
/// Each request in progress has a thread, including those that follow a log or wait for an exit.
const MAX_THREADS: usize = 4096;
/// Delay after a failed `accept`, which is usually a lack of descriptors.
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// A server that is listening, and has yet to accept connections.
pub struct Listener {
    server: Arc<Server>,
    socket: Socket,
    path: PathBuf,
    _lock: File,
}

impl Listener {
    /// Starts the node if necessary, and listens on `serve/NAME/docker.sock` in its state directory, which no share
    /// can contain.
    ///
    /// # Errors
    /// Fails if a server with this name is running, or has containers that exceed `ceiling`.
    pub fn bind(node: LocalNode, name: &str, ceiling: Ceiling, output: ServerOutput) -> Result<Self, ServeError> {
        if name.len() > MAX_NAME_LEN || names::parse(name).is_err() {
            return Err(ServeError::InvalidName { max_len: MAX_NAME_LEN });
        }

        let dir = node.home().join("serve").join(name);
        DirBuilder::new().recursive(true).mode(0o700).create(&dir)?;
        let lock = File::open(&dir)?;
        if lock.try_lock().is_err() {
            return Err(ServeError::AlreadyRunning { name: name.to_owned() });
        }

        let server = Server::open(node, &dir, name, ceiling, output)?;
        server.check_existing()?;

        let path = dir.join("docker.sock");
        unless_missing(fs::remove_file(&path))?;
        let socket = unix::listen(&path).map_err(|cause| ServeError::Listen { path: path.clone(), cause })?;
        fs::set_permissions(&path, Permissions::from_mode(0o600))?;

        Ok(Self { server: server.into(), socket, path, _lock: lock })
    }

    /// Returns the path of the socket.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Serves requests until `SIGINT` or `SIGTERM`. Containers keep running.
    pub fn run(self) -> Result<(), ServeError> {
        nova_daemon::process::privileges::raise_file_limit()?;
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .max_blocking_threads(MAX_THREADS)
            .on_thread_start(nova_alloc::enable_wipe_on_free)
            .build()?;

        let server = Arc::clone(&self.server);
        let subscription = server.subscribe()?;
        runtime.spawn_blocking(move || server.follow_events(subscription));

        let result = runtime.block_on(serve(self.socket, routes::router(self.server)));
        runtime.shutdown_background();

        unless_missing(fs::remove_file(&self.path))?;
        result
    }
}

async fn serve(socket: Socket, router: Router) -> Result<(), ServeError> {
    let listener = UnixListener::new(socket)?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;

    tokio::select! {
        never = accept_clients(listener, router) => match never {},
        _ = interrupt.recv() => Ok(()),
        _ = terminate.recv() => Ok(()),
    }
}

async fn accept_clients(listener: UnixListener, router: Router) -> Infallible {
    loop {
        match listener.accept().await {
            Ok(stream) => _ = tokio::spawn(serve_client(stream, router.clone())),
            Err(_) => tokio::time::sleep(ACCEPT_RETRY_INTERVAL).await,
        }
    }
}

async fn serve_client(stream: UnixStream, router: Router) {
    let mut builder = http1::Builder::new();
    // Clients that hijack a connection often parse the headers themselves, and expect Go's spelling.
    builder.title_case_headers(true);

    let connection = builder.serve_connection(TokioIo::new(stream), TowerToHyperService::new(router));
    // Clients end a stream by disconnecting, which hyper reports as an error.
    let _ = connection.with_upgrades().await;
}
