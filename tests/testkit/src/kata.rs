//! A simulated Kata Containers shim, which replays responses that were recorded from Kata 4.1.0.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::programs::write_script;

/// The Go shim's response to `GET /agent-url`.
pub const GO_AGENT_URL: &str = include_str!("../fixtures/kata/agent-url-go.http");
/// The response of runtime-rs to `GET /agent-url`.
pub const RUST_AGENT_URL: &str = include_str!("../fixtures/kata/agent-url-rs.http");
/// The mounts, hooks and seccomp profile that Kata received for a container. Node.js 24 aborted under that profile.
pub const ADJUSTED_SPEC: &str = include_str!("../fixtures/kata/adjusted-spec.json");
/// The options with which runtime-rs started QEMU, one on each line. `ID` stands for the sandbox.
pub const QEMU_OPTIONS: &str = include_str!("../fixtures/kata/qemu-options.txt");

/// Writes a program that responds to `--version` as runtime-rs does.
pub fn write_shim(path: &Path, version: &str) {
    let output =
        format!("Kata Containers containerd shim (Rust): id: io.containerd.kata.v2, version: {version}, commit: 0");
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    write_script(path, &format!("#!/bin/sh\necho '{output}'\n"));
}

/// A shim's monitor socket, which is served until the process exits.
pub struct FakeShim {
    requests: Arc<AtomicUsize>,
}

impl FakeShim {
    /// Responds to `GET /agent-url` with `response`.
    pub fn start(sandbox_dir: &Path, response: String) -> Self {
        fs::create_dir_all(sandbox_dir).unwrap();
        let listener = UnixListener::bind(sandbox_dir.join("shim-monitor.sock")).unwrap();

        let requests = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&requests);
        std::thread::spawn(move || serve(&listener, &response, &counter));
        Self { requests }
    }

    /// Simulates runtime-rs with a VM behind the hybrid vsock socket `muxer`.
    pub fn with_muxer(sandbox_dir: &Path, muxer: &Path) -> Self {
        Self::start(sandbox_dir, with_body(RUST_AGENT_URL, &format!("hvsock://{}:1024", muxer.display())))
    }

    pub fn request_count(&self) -> usize {
        self.requests.load(Ordering::Relaxed)
    }
}

/// Replaces the body of a recorded response.
pub fn with_body(response: &str, body: &str) -> String {
    let (head, recorded) = response.split_once("\r\n\r\n").unwrap();
    let head = head.replace(&format!(": {}\r\n", recorded.len()), &format!(": {}\r\n", body.len()));
    format!("{head}\r\n\r\n{body}")
}

fn serve(listener: &UnixListener, response: &str, requests: &AtomicUsize) {
    for mut stream in listener.incoming().flatten() {
        let lines = BufReader::new(&stream).lines().map_while(Result::ok);
        let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();

        if head.first().is_some_and(|line| line == "GET /agent-url HTTP/1.0") {
            requests.fetch_add(1, Ordering::Relaxed);
            // The client may already have disconnected.
            let _ = stream.write_all(response.as_bytes());
        }
    }
}
