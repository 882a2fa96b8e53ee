//! Locates and runs the `opa` binary.

#[path = "../client.rs"]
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

/// Runs OPA to completion. Returns stdout on success, or stderr followed by stdout on failure.
pub(crate) fn run(opa: &Path, dir: &Path, arguments: &[&str]) -> Result<String, String> {
    let output = Command::new(opa).args(arguments).current_dir(dir).output().unwrap();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr) + &text(&output.stdout)) }
}

/// An OPA server on a Unix socket, killed on drop.
pub(crate) struct OpaServer {
    child: Child,
    pub(crate) socket: PathBuf,
}

impl OpaServer {
    /// Starts a server with `arguments`, logging to `opa.log`. Returns `None` if it exits before
    /// listening, as it does when it rejects a bundle.
    pub(crate) fn start(opa: &Path, dir: &Path, arguments: &[&str]) -> Option<Self> {
        let socket = dir.join("opa.sock");
        let _ = std::fs::remove_file(&socket);
        let log = std::fs::File::create(dir.join("opa.log")).unwrap();
        let mut child = Command::new(opa)
            .args(["run", "--server", "--skip-version-check", "--log-level", "error", "--addr"])
            .arg(format!("unix://{}", socket.display()))
            .args(arguments)
            .current_dir(dir)
            .stdout(log.try_clone().unwrap())
            .stderr(log)
            .spawn()
            .unwrap();
        let deadline = Instant::now() + STARTUP_TIMEOUT;
        loop {
            if OpaClient::connect(&socket).is_ok() {
                return Some(Self { child, socket });
            }
            if child.try_wait().unwrap().is_some() {
                return None;
            }
            assert!(Instant::now() < deadline, "OPA is not listening after {STARTUP_TIMEOUT:?}");
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    pub(crate) fn client(&self) -> OpaClient {
        OpaClient::connect(&self.socket).unwrap()
    }
}

impl Drop for OpaServer {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
