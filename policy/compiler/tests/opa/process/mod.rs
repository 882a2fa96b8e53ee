//! Locates and runs the `opa` binary.

#[path = "../client.rs"]
pub(crate) mod client;

use std::path::{Path, PathBuf};
use std::process::Command;

use nova_testkit::programs::{KillOnDrop, installed, try_run};
use nova_testkit::wait_until;

use self::client::OpaClient;

/// Finds `opa` on `PATH`. Panics if it is missing.
pub(crate) fn find_opa() -> PathBuf {
    installed("opa")
}

/// Runs OPA to completion. Returns stdout on success, or stderr followed by stdout on failure.
pub(crate) fn run(opa: &Path, dir: &Path, arguments: &[&str]) -> Result<String, String> {
    try_run(Command::new(opa).args(arguments).current_dir(dir))
}

/// An OPA server on a Unix socket, killed on drop.
pub(crate) struct OpaServer {
    _process: KillOnDrop,
    pub(crate) socket: PathBuf,
}

impl OpaServer {
    /// Starts a server with `arguments`, logging to `opa.log`. Returns `None` if it exits before listening, as it does
    /// when it rejects a bundle.
    pub(crate) fn start(opa: &Path, dir: &Path, arguments: &[&str]) -> Option<Self> {
        let socket = dir.join("opa.sock");
        let _ = std::fs::remove_file(&socket);

        let log = std::fs::File::create(dir.join("opa.log")).unwrap();
        let mut process = Command::new(opa)
            .args(["run", "--server", "--skip-version-check", "--log-level", "error", "--addr"])
            .arg(format!("unix://{}", socket.display()))
            .args(arguments)
            .current_dir(dir)
            .stdout(log.try_clone().unwrap())
            .stderr(log)
            .spawn()
            .map(KillOnDrop)
            .unwrap();

        wait_until("OPA listens or exits", || {
            OpaClient::connect(&socket).is_ok() || process.0.try_wait().unwrap().is_some()
        });
        process.0.try_wait().unwrap().is_none().then_some(Self { _process: process, socket })
    }

    pub(crate) fn client(&self) -> OpaClient {
        OpaClient::connect(&self.socket).unwrap()
    }
}
