//! Two supervisors of one node: they share addresses, guests, endpoints and bundle, and nothing else.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Child;
use std::sync::{Mutex, PoisonError};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;

use crate::audit_log::AuditLog;
use crate::{Node, operators, spawn_supervisor, wait_until};

/// The second supervisor of a node, in slot 1. Its store, log and operator's socket are in a folder of its own.
pub struct SecondSupervisor {
    /// Below the node's.
    pub dir: PathBuf,
    child: Mutex<Child>,
    audit: Mutex<AuditLog>,
}

impl SecondSupervisor {
    /// Starts beside the supervisor of `node`, and returns when it serves what that one serves.
    pub fn start_serving(node: &Node) -> Self {
        let second = Self::start(node);
        for workload in ["service-a", "b"].into_iter().filter(|workload| node.options.serves(workload)) {
            let is_serving = |entry: Value| entry["stage"] == "serving";
            wait_until(&format!("the second serves {workload}"), || second.endpoint(workload).is_some_and(is_serving));
        }
        wait_until("x may call out through the second", || {
            !node.options.serves("x") || second.endpoint("x").is_some_and(|entry| entry["stage"] != "waiting")
        });
        second
    }

    /// Starts, whatever it can serve. What the plan prepares is made in its folder `b` as well.
    pub fn start(node: &Node) -> Self {
        let dir = node.dir.path().join("b");
        fs::create_dir(&dir).expect("a folder");
        (node.options.prepare)(&dir, &node.ca);
        let (child, _) = spawn_supervisor(&dir, &node.net, &node.options, &node.ca, 1);
        Self { dir, child: Mutex::new(child), audit: Mutex::default() }
    }

    pub fn pid(&self) -> u32 {
        self.child.lock().expect("no panic").id()
    }

    /// One question to its operator's socket.
    pub fn admin(&self, request: &Value) -> Option<Value> {
        operators::send_request(&self.admin_socket(), request)
    }

    pub fn admin_socket(&self) -> PathBuf {
        self.dir.join("admin.sock")
    }

    pub fn endpoint(&self, workload: &str) -> Option<Value> {
        operators::endpoint(&self.admin_socket(), workload)
    }

    /// Connections of an endpoint that count against its cap.
    pub fn open_connections(&self, workload: &str) -> u64 {
        self.endpoint(workload).and_then(|entry| entry["connections"].as_u64()).expect("an endpoint")
    }

    /// Its audit log as of now.
    pub fn audit_records(&self) -> Vec<Value> {
        let mut log = self.audit.lock().unwrap_or_else(PoisonError::into_inner);
        log.read(&self.dir.join("audit.jsonl")).to_vec()
    }

    /// Kills it, as the kernel would, and returns when it has gone.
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
            eprintln!("--- log of the second supervisor\n{log}");
        } else {
            assert!(!log.contains("panicked"), "the second supervisor panicked:\n{log}");
        }
    }
}

impl Node {
    /// Kills the supervisor, as the kernel would, and returns when it has gone.
    pub fn kill(&self) {
        kill_and_wait(&self.child);
    }

    pub fn signal(&self, signal: Signal) {
        kill(Pid::from_raw(i32::try_from(self.pid).expect("a pid")), signal).expect("it runs");
    }

    /// Stops the supervisor without ending it: from now on the kernel connects callers, and nobody accepts them.
    pub fn freeze(&self) {
        self.signal(Signal::SIGSTOP);
        wait_until("every thread has stopped", || {
            let threads = fs::read_dir(format!("/proc/{}/task", self.pid)).expect("it runs").flatten();
            let is_stopped = |status: String| status.contains("State:\tT");
            threads
                .map(|thread| fs::read_to_string(thread.path().join("status")))
                .all(|status| status.is_ok_and(is_stopped))
        });
    }
}

/// The configuration of a supervisor that was started in this folder, without what only the start of a test hands over.
pub fn read_config(dir: &Path) -> String {
    let text = fs::read_to_string(dir.join("supervisor.toml")).expect("it was started");
    text.lines().filter(|line| !line.starts_with("ca_fd")).fold(String::new(), |text, line| text + line + "\n")
}

fn kill_and_wait(child: &Mutex<Child>) {
    let mut child = child.lock().expect("no panic");
    child.kill().expect("it runs");
    child.wait().expect("it ends");
}
