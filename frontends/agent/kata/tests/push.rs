//! Tests for pushing the configuration to a guest through a VMM's vsock muxer.

use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::time::Duration;

use nova_kata::push::{PushOutcome, UntrustedGuestError, push};
use nova_kata::shim::GuestLocation;
use nova_proto::push::{HEADER_LEN, PushResponse, parse_header};
use nova_testkit::programs::WaitingInit;
use nova_testkit::workspace_binary;
use serde_json::json;

/// Upper bound on any wait, generous enough for a heavily loaded machine.
const TIMEOUT: Duration = Duration::from_secs(80);

/// Spawns a fake muxer that passes each connection to `guest`.
fn spawn_muxer(dir: &Path, guest: impl Fn(UnixStream) + Send + 'static) -> GuestLocation {
    let socket = dir.join("muxer.sock");
    let listener = UnixListener::bind(&socket).unwrap();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            let mut line = Vec::new();
            while !line.ends_with(b"\n") {
                let mut byte = [0];
                stream.read_exact(&mut byte).unwrap();
                line.extend(byte);
            }

            assert_eq!(line, b"CONNECT 15079\n");
            guest(stream);
        }
    });

    GuestLocation::Hybrid { socket }
}

/// Returns a guest handler that reads the configuration and sends `response`, if any.
fn respond_with(response: Option<PushResponse>) -> impl Fn(UnixStream) + Send + 'static {
    move |mut stream| {
        stream.write_all(b"OK 1073741824\n").unwrap();
        let mut header = [0; HEADER_LEN];
        stream.read_exact(&mut header).unwrap();
        let mut text = vec![0; parse_header(header).unwrap()];
        stream.read_exact(&mut text).unwrap();
        assert_eq!(text, b"{}");

        if let Some(response) = &response {
            stream.write_all(&response.encode()).unwrap();
        }
    }
}

async fn push_with_response(response: Option<PushResponse>) -> PushOutcome {
    let dir = tempfile::tempdir().unwrap();
    push(&spawn_muxer(dir.path(), respond_with(response)), b"{}", TIMEOUT).await
}

#[tokio::test]
async fn distrusts_already_configured_guest() {
    let outcome = push_with_response(Some(PushResponse::AlreadyConfigured)).await;
    assert!(matches!(outcome, PushOutcome::DestroyVm(UntrustedGuestError::AlreadyConfigured)), "{outcome:?}");
}

#[tokio::test]
async fn distrusts_guest_without_response() {
    let outcome = push_with_response(None).await;
    assert!(matches!(outcome, PushOutcome::DestroyVm(UntrustedGuestError::NoResponseError(_))), "{outcome:?}");
}

#[tokio::test]
async fn returns_guest_rejection_message() {
    let outcome = push_with_response(Some(PushResponse::Rejected("relay_uid is 0".into()))).await;
    assert!(matches!(&outcome, PushOutcome::Rejected(message) if message == "relay_uid is 0"), "{outcome:?}");
    assert!(matches!(push_with_response(Some(PushResponse::Ready)).await, PushOutcome::Ready));
}

#[tokio::test]
async fn reports_unreachable_guest() {
    let dir = tempfile::tempdir().unwrap();
    // Muxers close the connection when the guest port has no listener.
    let location = spawn_muxer(dir.path(), drop);
    let outcome = push(&location, b"{}", Duration::from_secs(1)).await;
    assert!(matches!(outcome, PushOutcome::Unreachable(_)), "{outcome:?}");
    let empty = push(&location, b"", Duration::from_secs(1)).await;
    assert!(matches!(empty, PushOutcome::Rejected(_)), "{empty:?}");
}

/// Spawns a muxer for the guest that listens on `inbox` in `dir`. Connections are closed until it does.
fn spawn_forwarding_muxer(dir: &Path) -> GuestLocation {
    let inbox = dir.join("inbox");
    spawn_muxer(dir, move |mut host| {
        let Ok(guest) = UnixStream::connect(&inbox) else { return };
        host.write_all(b"OK 1073741824\n").unwrap();

        for (mut from, mut to) in [(host.try_clone().unwrap(), guest.try_clone().unwrap()), (guest, host)] {
            std::thread::spawn(move || {
                let _ = io::copy(&mut from, &mut to);
                let _ = to.shutdown(Shutdown::Write);
            });
        }
    })
}

#[tokio::test]
#[ignore = "needs user namespaces"]
async fn real_guest_accepts_only_first_push() {
    let dir = tempfile::tempdir().unwrap();
    let _init = WaitingInit::start(&dir.path().join("inbox"));
    let location = spawn_forwarding_muxer(dir.path());

    let config = json!({
        "workload": "x", "workload_ip": "10.64.3.11", "boot_token": "a5".repeat(16),
        "link": {"unix": {"dir": dir.path()}}, "host_ports": [15001], "guest_port": 15080, "framed": true,
        "proxy_port": 3128, "ingress": [{"tcp": 8080}], "relay": workspace_binary("nova-relay"), "ready_timeout_s": 60,
    });

    let config = config.to_string();
    let first = push(&location, config.as_bytes(), TIMEOUT).await;
    assert!(matches!(first, PushOutcome::Ready), "{first:?}");
    assert!(dir.path().join("guest_15080").exists(), "relay should be listening");

    let second = push(&location, config.as_bytes(), TIMEOUT).await;
    assert!(matches!(second, PushOutcome::DestroyVm(UntrustedGuestError::AlreadyConfigured)), "{second:?}");
}
