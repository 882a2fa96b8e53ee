//! A store for tests, which answers each path as it is told.

use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};

use crate::config::{ServiceUrl, ServiceTransport, VaultConfig, VaultLogin};

/// Status and body for a path; `None`: no answer at all.
pub(super) type Handler = fn(&str) -> Option<(u16, &'static str)>;

/// Serves until the test ends, on a socket in the folder.
pub(super) fn serve(handler: Handler) -> (tempfile::TempDir, VaultConfig) {
    let dir = tempfile::tempdir().expect("a folder");
    let socket = dir.path().join("store.sock");
    let listener = UnixListener::bind(&socket).expect("listens");
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(serve_connection(stream, handler));
        }
    });
    let config = VaultConfig {
        url: ServiceUrl { transport: ServiceTransport::Unix(socket), authority: "localhost".to_owned(), path: "/".to_owned() },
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
    // The supervisor may have gone.
    let _sent = stream.write_all(response.as_bytes()).await;
}
