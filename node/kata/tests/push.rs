//! A node's agent gives a guest its configuration, through the muxer of a VMM.

use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Duration;

use nova_kata::push::{UntrustedGuestError, PushOutcome, push};
use nova_kata::shim::GuestLocation;
use nova_proto::push::{PushResponse, HEADER_LEN, parse_header};
use serde_json::json;
use tempfile::TempDir;

/// For everything, also on a machine that does ten other things.
const TIMEOUT: Duration = Duration::from_secs(80);

/// A muxer whose guest does with each connection what `guest` does.
fn spawn_muxer(dir: &Path, guest: impl Fn(UnixStream) + Send + 'static) -> GuestLocation {
    let socket = dir.join("muxer.sock");
    let listener = UnixListener::bind(&socket).expect("bound");
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.expect("a connection");
            let mut line = Vec::new();
            while !line.ends_with(b"\n") {
                let mut byte = [0];
                stream.read_exact(&mut byte).expect("a line");
                line.extend(byte);
            }
            assert_eq!(line, b"CONNECT 15079\n");
            guest(stream);
        }
    });
    GuestLocation::Hybrid { socket }
}

/// The guest takes a whole configuration and answers it.
fn respond_with(response: Option<PushResponse>) -> impl Fn(UnixStream) + Send + 'static {
    move |mut stream| {
        stream.write_all(b"OK 1073741824\n").expect("accepted");
        let mut header = [0; HEADER_LEN];
        stream.read_exact(&mut header).expect("a head");
        let mut text = vec![0; parse_header(header).expect("a length")];
        stream.read_exact(&mut text).expect("a text");
        assert_eq!(text, b"{}");
        if let Some(response) = &response {
            stream.write_all(&response.encode()).expect("answered");
        }
    }
}

async fn push_with_response(response: Option<PushResponse>) -> PushOutcome {
    let dir = tempfile::tempdir().expect("dir");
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
    assert!(matches!(outcome, PushOutcome::DestroyVm(UntrustedGuestError::NoResponse(_))), "{outcome:?}");
}

#[tokio::test]
async fn returns_guest_rejection_message() {
    let outcome = push_with_response(Some(PushResponse::Rejected("relay_uid is 0".into()))).await;
    assert!(matches!(&outcome, PushOutcome::Rejected(message) if message == "relay_uid is 0"), "{outcome:?}");
    assert!(matches!(push_with_response(Some(PushResponse::Ready)).await, PushOutcome::Ready));
}

#[tokio::test]
async fn reports_unreachable_guest() {
    let dir = tempfile::tempdir().expect("dir");
    // As muxers do when nobody listens in the guest.
    let location = spawn_muxer(dir.path(), drop);
    let outcome = push(&location, b"{}", Duration::from_secs(1)).await;
    assert!(matches!(outcome, PushOutcome::Unreachable(_)), "{outcome:?}");
    let empty = push(&location, b"", Duration::from_secs(1)).await;
    assert!(matches!(empty, PushOutcome::Rejected(_)), "{empty:?}");
}

/// A guest whose nova-init waits for its configuration. It ends with the test.
struct Guest {
    init: Child,
    dir: TempDir,
}

impl Guest {
    fn start(bin_dir: &Path) -> Self {
        let dir = tempfile::tempdir().expect("dir");
        let inbox = format!("unix:{}", dir.path().join("inbox").display());
        let mut init = Command::new("unshare");
        init.arg("-Urn").arg(bin_dir.join("nova-init")).args(["--config", &inbox]);
        Self { init: init.spawn().expect("unshare must start"), dir }
    }

    /// Its muxer: what is dialled before the guest listens is closed.
    fn location(&self) -> GuestLocation {
        let inbox = self.dir.path().join("inbox");
        spawn_muxer(self.dir.path(), move |mut host| {
            let Ok(mut guest) = UnixStream::connect(&inbox) else { return };
            host.write_all(b"OK 1073741824\n").expect("accepted");
            let (mut from_guest, mut to_host) = (guest.try_clone().expect("a copy"), host.try_clone().expect("a copy"));
            std::thread::spawn(move || {
                let _ = io::copy(&mut host, &mut guest);
                let _ = guest.shutdown(Shutdown::Write);
            });
            std::thread::spawn(move || {
                let _ = io::copy(&mut from_guest, &mut to_host);
                let _ = to_host.shutdown(Shutdown::Write);
            });
        })
    }
}

impl Drop for Guest {
    fn drop(&mut self) {
        // On this signal it takes its relay along.
        let _ = Command::new("sh").args(["-c", "kill $0"]).arg(self.init.id().to_string()).status();
        let _ = self.init.wait();
    }
}

/// The folder of nova-init and nova-relay, which `cargo test --workspace` builds beside our own program.
fn find_bin_dir() -> PathBuf {
    let dir = Path::new(env!("CARGO_BIN_EXE_nova-cni")).parent().expect("a folder").to_owned();
    let exists = ["nova-init", "nova-relay"].iter().all(|program| dir.join(program).exists());
    assert!(exists, "nova-init or nova-relay is missing: run `cargo test --workspace`");
    dir
}

#[tokio::test]
#[ignore = "userns: needs user namespaces"]
async fn real_guest_accepts_only_first_push() {
    let bin_dir = find_bin_dir();
    let guest = Guest::start(&bin_dir);
    let location = guest.location();
    let config = json!({
        "workload": "x", "workload_ip": "10.64.3.11", "boot_token": "a5".repeat(16),
        "link": {"unix": {"dir": guest.dir.path()}}, "host_ports": [15001], "guest_port": 15080, "framed": true,
        "proxy_port": 3128, "ingress": [{"tcp": 8080}], "relay": bin_dir.join("nova-relay"), "ready_timeout_s": 60,
    });
    let config = config.to_string();
    let first = push(&location, config.as_bytes(), TIMEOUT).await;
    assert!(matches!(first, PushOutcome::Ready), "{first:?}");
    assert!(guest.dir.path().join("guest_15080").exists(), "the relay listens");
    let second = push(&location, config.as_bytes(), TIMEOUT).await;
    assert!(matches!(second, PushOutcome::DestroyVm(UntrustedGuestError::AlreadyConfigured)), "{second:?}");
}
