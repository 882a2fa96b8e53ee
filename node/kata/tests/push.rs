//! A node's agent gives a guest its configuration, through the muxer of a VMM.

use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Duration;

use nova_kata::push::{Distrust, Outcome, push};
use nova_kata::shim::Place;
use nova_proto::push::{Answer, HEAD_LEN, parse_head};
use serde_json::json;
use tempfile::TempDir;

/// For everything, also on a machine that does ten other things.
const PATIENCE: Duration = Duration::from_secs(80);

/// A muxer whose guest does with each connection what `guest` does.
fn muxer(dir: &Path, guest: impl Fn(UnixStream) + Send + 'static) -> Place {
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
    Place::Hybrid { socket }
}

/// The guest takes a whole configuration and answers it.
fn answers(answer: Option<Answer>) -> impl Fn(UnixStream) + Send + 'static {
    move |mut stream| {
        stream.write_all(b"OK 1073741824\n").expect("accepted");
        let mut head = [0; HEAD_LEN];
        stream.read_exact(&mut head).expect("a head");
        let mut text = vec![0; parse_head(head).expect("a length")];
        stream.read_exact(&mut text).expect("a text");
        assert_eq!(text, b"{}");
        if let Some(answer) = &answer {
            stream.write_all(&answer.encode()).expect("answered");
        }
    }
}

async fn pushed(answer: Option<Answer>) -> Outcome {
    let dir = tempfile::tempdir().expect("dir");
    push(&muxer(dir.path(), answers(answer)), b"{}", PATIENCE).await
}

#[tokio::test]
async fn whoever_was_not_the_first_is_told_to_destroy_the_vm() {
    let outcome = pushed(Some(Answer::Taken)).await;
    assert!(matches!(outcome, Outcome::DestroyVm(Distrust::SomebodyElseWasFirst)), "{outcome:?}");
}

#[tokio::test]
async fn a_guest_that_took_its_token_and_says_nothing_is_not_trusted_either() {
    let outcome = pushed(None).await;
    assert!(matches!(outcome, Outcome::DestroyVm(Distrust::NoAnswer(_))), "{outcome:?}");
}

#[tokio::test]
async fn a_mistake_comes_back_as_the_guest_says_it() {
    let outcome = pushed(Some(Answer::Refused("relay_uid is 0".into()))).await;
    assert!(matches!(&outcome, Outcome::Refused(why) if why == "relay_uid is 0"), "{outcome:?}");
    assert!(matches!(pushed(Some(Answer::Ready)).await, Outcome::Ready));
}

#[tokio::test]
async fn a_guest_that_never_listened_was_told_nothing() {
    let dir = tempfile::tempdir().expect("dir");
    // As muxers do when nobody listens in the guest.
    let place = muxer(dir.path(), drop);
    let outcome = push(&place, b"{}", Duration::from_secs(1)).await;
    assert!(matches!(outcome, Outcome::Unreachable(_)), "{outcome:?}");
    let empty = push(&place, b"", Duration::from_secs(1)).await;
    assert!(matches!(empty, Outcome::Refused(_)), "{empty:?}");
}

/// A guest whose nova-init waits for its configuration. It ends with the test.
struct Guest {
    init: Child,
    dir: TempDir,
}

impl Guest {
    fn start(programs: &Path) -> Self {
        let dir = tempfile::tempdir().expect("dir");
        let inbox = format!("unix:{}", dir.path().join("inbox").display());
        let mut init = Command::new("unshare");
        init.arg("-Urn").arg(programs.join("nova-init")).args(["--config", &inbox]);
        Self { init: init.spawn().expect("unshare must start"), dir }
    }

    /// Its muxer: what is dialled before the guest listens is closed.
    fn place(&self) -> Place {
        let inbox = self.dir.path().join("inbox");
        muxer(self.dir.path(), move |mut host| {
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
fn programs() -> PathBuf {
    let folder = Path::new(env!("CARGO_BIN_EXE_nova-cni")).parent().expect("a folder").to_owned();
    let is_there = ["nova-init", "nova-relay"].iter().all(|program| folder.join(program).exists());
    assert!(is_there, "nova-init or nova-relay is missing: run `cargo test --workspace`");
    folder
}

#[tokio::test]
#[ignore = "userns: needs user namespaces"]
async fn a_real_guest_serves_by_what_the_agent_pushed_and_tells_the_next_one_so() {
    let programs = programs();
    let guest = Guest::start(&programs);
    let place = guest.place();
    let config = json!({
        "workload": "x", "workload_ip": "10.64.3.11", "boot_token": "a5".repeat(16),
        "link": {"unix": {"dir": guest.dir.path()}}, "host_ports": [15001], "guest_port": 15080, "framed": true,
        "proxy_port": 3128, "ingress": [{"tcp": 8080}], "relay": programs.join("nova-relay"), "ready_timeout_s": 60,
    });
    let config = config.to_string();
    let first = push(&place, config.as_bytes(), PATIENCE).await;
    assert!(matches!(first, Outcome::Ready), "{first:?}");
    assert!(guest.dir.path().join("guest_15080").exists(), "the relay listens");
    let second = push(&place, config.as_bytes(), PATIENCE).await;
    assert!(matches!(second, Outcome::DestroyVm(Distrust::SomebodyElseWasFirst)), "{second:?}");
}
