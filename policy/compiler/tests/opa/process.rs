//! Finds and runs the real OPA.

#[path = "client.rs"]
pub(crate) mod client;

use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use self::client::OpaClient;

const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);

/// Finds `opa` on `PATH`. Panics if it is missing.
pub(crate) fn find_opa() -> PathBuf {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let found = std::env::split_paths(&path).map(|dir| dir.join("opa")).find(|file| file.is_file());
    found.expect("opa is not on PATH: run `cargo xtask test --ci`")
}

/// Runs it to its end: standard output when it succeeded, standard error when not.
pub(crate) fn run(opa: &Path, dir: &Path, arguments: &[&str]) -> Result<String, String> {
    let output = Command::new(opa).args(arguments).current_dir(dir).output().expect("opa starts");
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr) + &text(&output.stdout)) }
}

/// A server on a Unix socket; it ends with this value.
pub(crate) struct OpaServer {
    child: Child,
    pub(crate) socket: PathBuf,
}

impl OpaServer {
    /// Starts a server that loads what `arguments` say, and writes what it says into `opa.log`. `None` when it ends at
    /// once, as it does on a bundle it refuses.
    pub(crate) fn start(opa: &Path, dir: &Path, arguments: &[&str]) -> Option<Self> {
        let socket = dir.join("opa.sock");
        let _ = std::fs::remove_file(&socket);
        let log = std::fs::File::create(dir.join("opa.log")).expect("a file");
        let mut child = Command::new(opa)
            .args(["run", "--server", "--skip-version-check", "--log-level", "error", "--addr"])
            .arg(format!("unix://{}", socket.display()))
            .args(arguments)
            .current_dir(dir)
            .stdout(log.try_clone().expect("a descriptor"))
            .stderr(log)
            .spawn()
            .expect("opa starts");
        let deadline = Instant::now() + STARTUP_TIMEOUT;
        loop {
            if OpaClient::connect(&socket).is_ok() {
                return Some(Self { child, socket });
            }
            if child.try_wait().expect("a child").is_some() {
                return None;
            }
            assert!(Instant::now() < deadline, "OPA does not listen after {STARTUP_TIMEOUT:?}");
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    pub(crate) fn client(&self) -> OpaClient {
        OpaClient::connect(&self.socket).expect("OPA listens")
    }
}

impl Drop for OpaServer {
    fn drop(&mut self) {
        // It may have ended by itself; then there is nothing left to end.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
