//! Tests for locating a guest through fakes of Kata's Go and Rust shims.

use nova_kata::shim::{GuestLocation, ShimError, locate};
use nova_testkit::kata::{FakeShim, GO_AGENT_URL, RUST_AGENT_URL, with_body};
use tempfile::TempDir;

/// State directories for both shims, initially without sandboxes.
struct FakeShims {
    dir: TempDir,
}

impl FakeShims {
    fn new() -> Self {
        Self { dir: tempfile::tempdir().unwrap() }
    }

    /// Serves requests for sandbox `pod1` with `response`.
    fn serve(&self, shim: &str, response: String) {
        FakeShim::start(&self.dir.path().join(shim).join("pod1"), response);
    }

    async fn locate(&self, sandbox: &str) -> Result<GuestLocation, ShimError> {
        locate(&["go", "rust"].map(|shim| self.dir.path().join(shim)), sandbox).await
    }
}

#[tokio::test]
async fn locates_cid_in_recorded_responses() {
    for (shim, response, cid) in [("go", GO_AGENT_URL, 3_753_457_321), ("rust", RUST_AGENT_URL, 1_461_388_689)] {
        let shims = FakeShims::new();
        shims.serve(shim, response.to_owned());
        assert_eq!(shims.locate("pod1").await.unwrap(), GuestLocation::Vsock { cid });
    }
}

#[tokio::test]
async fn locates_socket_via_rust_shim() {
    let shims = FakeShims::new();
    shims.serve("rust", with_body(RUST_AGENT_URL, "hvsock:///run/kata/pod1/root/kata.hvsock:1024"));
    let socket = "/run/kata/pod1/root/kata.hvsock".into();
    assert_eq!(shims.locate("pod1").await.unwrap(), GuestLocation::Hybrid { socket });
}

#[tokio::test]
async fn reports_incomplete_sandbox() {
    let shims = FakeShims::new();
    assert!(matches!(shims.locate("pod1").await, Err(ShimError::NotYet { .. })), "no shim");
    shims.serve("rust", with_body(RUST_AGENT_URL, ":1024"));
    assert!(matches!(shims.locate("pod1").await, Err(ShimError::NotYet { .. })), "a shim without a guest");
    shims.serve("go", String::new());
    assert!(matches!(shims.locate("pod1").await, Err(ShimError::NotYet { .. })), "empty response");
}

#[tokio::test]
async fn rejects_unsupported_url_and_invalid_id() {
    for body in ["vsock://55:1024", "remote:///run/peerpod/pod1:1024", "the sandbox is broken"] {
        let shims = FakeShims::new();
        shims.serve("go", with_body(GO_AGENT_URL, body).replace("200 OK", "500 Internal Server Error"));
        match shims.locate("pod1").await {
            Err(error @ ShimError::UnsupportedUrl { .. }) => assert!(error.to_string().contains(body), "{error}"),
            other => unreachable!("{body}: {other:?}"),
        }
    }
    assert!(matches!(FakeShims::new().locate("../pod1").await, Err(ShimError::InvalidId(_))));
}
