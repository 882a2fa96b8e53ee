//! Tests for locating a guest through fakes of Kata's Go and Rust shims.

use std::fs;
use std::io::{Read, Write};
use std::os::unix::net::UnixListener;

use nova_kata::shim::{GuestLocation, ShimError, locate};
use tempfile::TempDir;

/// State directories for both shims, initially without sandboxes.
struct FakeShims {
    dir: TempDir,
}

impl FakeShims {
    fn new() -> Self {
        Self { dir: tempfile::tempdir().unwrap() }
    }

    /// Serves one request for sandbox `pod1` with `response`.
    fn serve(&self, shim: &str, response: String) {
        let dir = self.dir.path().join(shim).join("pod1");
        fs::create_dir_all(&dir).unwrap();

        let listener = UnixListener::bind(dir.join("shim-monitor.sock")).unwrap();
        std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            let mut request = Vec::new();
            while !request.ends_with(b"\r\n\r\n") {
                let mut byte = [0];
                stream.read_exact(&mut byte).unwrap();
                request.extend(byte);
            }

            if request.starts_with(b"GET /agent-url HTTP/1.") {
                stream.write_all(response.as_bytes()).unwrap();
            }
        });
    }

    async fn locate(&self, sandbox: &str) -> Result<GuestLocation, ShimError> {
        locate(&["go", "rust"].map(|shim| self.dir.path().join(shim)), sandbox).await
    }
}

fn http_response(status: &str, body: &str) -> String {
    format!(
        "HTTP/1.0 {status}\r\nContent-Type: text/plain; charset=utf-8\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    )
}

#[tokio::test]
async fn locates_cid_via_go_shim() {
    let shims = FakeShims::new();
    shims.serve("go", http_response("200 OK", "vsock://2628234330:1024"));
    assert_eq!(shims.locate("pod1").await.unwrap(), GuestLocation::Vsock { cid: 2_628_234_330 });
}

#[tokio::test]
async fn locates_socket_via_rust_shim() {
    let shims = FakeShims::new();
    shims.serve("rust", http_response("200 OK", "hvsock:///run/kata/pod1/root/kata.hvsock:1024"));
    let socket = "/run/kata/pod1/root/kata.hvsock".into();
    assert_eq!(shims.locate("pod1").await.unwrap(), GuestLocation::Hybrid { socket });
}

#[tokio::test]
async fn reports_incomplete_sandbox() {
    let shims = FakeShims::new();
    assert!(matches!(shims.locate("pod1").await, Err(ShimError::NotYet { .. })), "no shim");
    shims.serve("rust", http_response("200 OK", ":1024"));
    assert!(matches!(shims.locate("pod1").await, Err(ShimError::NotYet { .. })), "a shim without a guest");
    shims.serve("go", String::new());
    assert!(matches!(shims.locate("pod1").await, Err(ShimError::NotYet { .. })), "empty response");
}

#[tokio::test]
async fn rejects_unsupported_url_and_invalid_id() {
    for body in ["vsock://55:1024", "remote:///run/peerpod/pod1:1024", "the sandbox is broken"] {
        let shims = FakeShims::new();
        shims.serve("go", http_response("500 Internal Server Error", body));
        match shims.locate("pod1").await {
            Err(error @ ShimError::UnsupportedUrl { .. }) => assert!(error.to_string().contains(body), "{error}"),
            other => unreachable!("{body}: {other:?}"),
        }
    }
    assert!(matches!(FakeShims::new().locate("../pod1").await, Err(ShimError::InvalidId(_))));
}
