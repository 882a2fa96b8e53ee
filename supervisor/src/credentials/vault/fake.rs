//! A fake Vault server with scripted responses.

use std::time::Duration;

use nova_supervisor_config::{ServiceTransport, ServiceUrl, VaultConfig, VaultLogin};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};

/// Maps a path to a status and body, or to `None` to never respond.
pub(super) type Handler = fn(&str) -> Option<(u16, &'static str)>;

/// Serves on a Unix socket in a temporary directory until the test ends.
pub(super) fn serve(handler: Handler) -> (tempfile::TempDir, VaultConfig) {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("store.sock");
    let listener = UnixListener::bind(&socket).unwrap();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(serve_connection(stream, handler));
        }
    });

    let transport = ServiceTransport::Unix(socket);
    let config = VaultConfig {
        url: ServiceUrl { transport, authority: "localhost".to_owned(), path: "/".to_owned() },
        uid: None,
        ca: None,
        path: "secret/data/{tenant}/{workload}/{name}".to_owned(),
        login: VaultLogin::Socket,
        refresh: Duration::from_secs(30),
        max_stale: Duration::from_secs(3600),
    };
    (dir, config)
}

async fn serve_connection(mut stream: UnixStream, handler: Handler) {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        if !stream.read_buf(&mut head).await.is_ok_and(|read| read > 0) {
            return;
        }
    }

    let head = String::from_utf8_lossy(&head);
    let Some((status, body)) = handler(head.split(' ').nth(1).unwrap_or_default()) else {
        return std::future::pending().await;
    };

    let response = format!("HTTP/1.1 {status} -\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    // The client may have disconnected.
    let _sent = stream.write_all(response.as_bytes()).await;
}
