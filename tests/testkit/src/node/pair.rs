//! Runs two supervisors on one node. They share only addresses, guests, endpoints and the bundle.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Child;
use std::sync::{Mutex, PoisonError};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;

use super::admin;
use super::audit_log::AuditLog;
use crate::node::spawn_supervisor;
use crate::{Node, wait_until};

/// A node's second supervisor, in slot 1, with its own directory for the store, logs and admin socket.
pub struct SecondSupervisor {
    /// A subdirectory of the node's directory.
    pub dir: PathBuf,
    child: Mutex<Child>,
    audit: Mutex<AuditLog>,
}

impl SecondSupervisor {
    /// Starts the second supervisor and waits until it serves the same workloads as the first.
    pub fn start_serving(node: &Node) -> Self {
        let second = Self::start(node);
        for workload in ["service-a", "b"].into_iter().filter(|workload| node.options.serves(workload)) {
            let is_serving = |entry: Value| entry["stage"] == "serving";
            wait_until(&format!("second supervisor serves {workload}"), || {
                second.endpoint(workload).is_some_and(is_serving)
            });
        }

        wait_until("x can make outbound calls through the second supervisor", || {
            !node.options.serves("x") || second.endpoint("x").is_some_and(|entry| entry["stage"] != "waiting")
        });
        second
    }

    /// Starts the second supervisor without waiting for it. The `prepare` hook also runs on its directory, `b`.
    pub fn start(node: &Node) -> Self {
        let dir = node.dir.path().join("b");
        fs::create_dir(&dir).unwrap();
        (node.options.prepare)(&dir, &node.ca);
        let (child, _) = spawn_supervisor(&dir, &node.net, &node.options, &node.ca, 1);
        Self { dir, child: Mutex::new(child), audit: Mutex::default() }
    }

    pub fn pid(&self) -> u32 {
        self.child.lock().unwrap().id()
    }

    /// Sends one request to the admin socket and returns its result.
    pub fn admin(&self, request: &Value) -> Option<Value> {
        admin::send_request(&self.admin_socket(), request)
    }

    pub fn admin_socket(&self) -> PathBuf {
        self.dir.join("admin.sock")
    }

    pub fn endpoint(&self, workload: &str) -> Option<Value> {
        admin::endpoint(&self.admin_socket(), workload)
    }

    /// Returns the number of connections that count against the endpoint's limit.
    pub fn open_connections(&self, workload: &str) -> u64 {
        self.endpoint(workload).and_then(|entry| entry["connections"].as_u64()).unwrap()
    }

    /// Returns all audit records written so far.
    pub fn audit_records(&self) -> Vec<Value> {
        let mut log = self.audit.lock().unwrap_or_else(PoisonError::into_inner);
        log.read(&self.dir.join("audit.jsonl")).to_vec()
    }

    /// Kills the supervisor with `SIGKILL` and waits for it to exit.
    pub fn kill(&self) {
        kill_and_wait(&self.child);
    }
}

impl Drop for SecondSupervisor {
    fn drop(&mut self) {
        let mut child = self.child.lock().unwrap_or_else(PoisonError::into_inner);
        let _ = child.kill();
        let _ = child.wait();

        let log = fs::read_to_string(self.dir.join("stderr")).unwrap_or_default();
        if std::thread::panicking() {
            eprintln!("--- second supervisor log\n{log}");
        } else {
            assert!(!log.contains("panicked"), "the second supervisor panicked:\n{log}");
        }
    }
}

impl Node {
    /// Kills the supervisor with `SIGKILL` and waits for it to exit.
    pub fn kill(&self) {
        kill_and_wait(&self.child);
    }

    pub fn signal(&self, signal: Signal) {
        kill(Pid::from_raw(i32::try_from(self.pid).unwrap()), signal).unwrap();
    }

    /// Pauses the supervisor with `SIGSTOP`. The kernel still completes new connections, but they are not accepted.
    pub fn freeze(&self) {
        self.signal(Signal::SIGSTOP);
        wait_until("all threads have stopped", || {
            let threads = fs::read_dir(format!("/proc/{}/task", self.pid)).unwrap().flatten();
            let is_stopped = |status: String| status.contains("State:\tT");
            threads
                .map(|thread| fs::read_to_string(thread.path().join("status")))
                .all(|status| status.is_ok_and(is_stopped))
        });
    }
}

/// Returns the configuration of the supervisor in `dir`, without `ca_fd`, which is valid only when the harness spawns
/// it.
pub fn read_config(dir: &Path) -> String {
    let text = fs::read_to_string(dir.join("supervisor.toml")).unwrap();
    text.lines().filter(|line| !line.starts_with("ca_fd")).fold(String::new(), |text, line| text + line + "\n")
}

fn kill_and_wait(child: &Mutex<Child>) {
    let mut child = child.lock().unwrap();
    child.kill().unwrap();
    child.wait().unwrap();
}
