//! A real Kubernetes node for tests: etcd, the API server, containerd, runc and the kubelet, in fresh namespaces.
//!
//! ```text
//! test --stdin--> node.sh --> first.sh (the node's PID 1) --> Kubernetes components --> pods
//!      `--nsenter--> commands on the node and API requests
//! ```
//!
//! The node runs until the test closes the stdin of `node.sh`, which then removes anything that the kernel does not
//! clean up. Nodes are independent, so a test can run several. There is no scheduler, and no controllers unless
//! [`Node::start_controllers`] is called: pods must name their node, and Deployments have no effect.

mod cluster;
mod pods;

use std::ffi::OsStr;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, bail};
use serde_json::Value;

use crate::lab::artifacts::Artifacts;
use crate::lab::spawn::run;
use crate::lab::wait_for;

pub use self::cluster::DryRunObject;

/// The Kubernetes node name.
pub const NODE_NAME: &str = "node-1";
/// The only image available to pods.
pub const IMAGE: &str = "localhost/busybox:1";
/// Timeout for any operation on a busy machine. Kubernetes retries failures after 10 s or more.
pub const TIMEOUT: Duration = Duration::from_secs(120);

/// A running node, which is stopped on drop.
pub struct Node {
    launcher: Child,
    stdin: Option<ChildStdin>,
    stdout: BufReader<ChildStdout>,
    init_pid: String,
    /// Directory of the Kubernetes binaries.
    kubernetes: PathBuf,
    /// Directory of this build's binaries.
    bins: PathBuf,
}

impl Node {
    /// Starts a node and waits until it is ready. `network` is a CNI configuration list that may use Debian's plugins
    /// and ours.
    ///
    /// # Errors
    /// Fails if a component does not start. Its output goes to stderr.
    pub fn start(stage: &Artifacts, network: &Value) -> anyhow::Result<Self> {
        let tools = stage.kubernetes.as_ref().context("no kubelet; run `cargo xtask test --ci`")?;
        let mut launcher = Command::new(scripts_dir().join("node.sh"))
            .env("KUBERNETES", &tools.programs)
            .env("PACKAGES", &tools.packages)
            .env("PLUGINS", &stage.bins)
            .env("NETWORK", network.to_string())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            // A separate process group keeps Ctrl-C from interrupting the cleanup.
            .process_group(0)
            .spawn()
            .context("tests/e2e/kubernetes/node.sh")?;
        let stdout = BufReader::new(launcher.stdout.take().context("node.sh has no stdout")?);
        let stdin = launcher.stdin.take();
        let (kubernetes, bins) = (tools.programs.clone(), stage.bins.clone());
        let mut node = Self { launcher, stdin, stdout, init_pid: String::new(), kubernetes, bins };
        node.wait_ready()?;
        Ok(node)
    }

    fn wait_ready(&mut self) -> anyhow::Result<()> {
        let mut line = String::new();
        self.stdout.read_line(&mut line)?;
        let init_pid = line.trim_end().strip_prefix("ready ").context("the node did not start; see above")?;
        init_pid.clone_into(&mut self.init_pid);
        Ok(())
    }

    /// Kills everything on the node and restarts it from its disk, with an empty `/run`.
    pub fn reboot(&mut self) -> anyhow::Result<()> {
        writeln!(self.stdin.as_mut().context("the node has stopped")?, "reboot")?;
        self.wait_ready()
    }

    /// Kills the kubelet and waits for its replacement. Pods keep running.
    pub fn restart_kubelet(&self) -> anyhow::Result<()> {
        let pid = || std::fs::read_to_string(self.path("/run/kubelet.pid"));
        let before = pid()?;
        run(self.command("sh").args(["-c", "kill $(cat /run/kubelet.pid)"]))?;
        wait_for("the kubelet has restarted", TIMEOUT, || {
            if pid()? == before {
                bail!("the old kubelet is still running");
            }
            run(self.command("curl").args(["--silent", "--fail", "http://127.0.0.1:10248/healthz"])).map(drop)
        })
    }

    /// Returns a command that runs as root on the node.
    pub fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new("nsenter");
        command.args(["--target", &self.init_pid, "--mount", "--pid", "--net", "--uts", "--ipc", "--"]).arg(program);
        command.stdin(Stdio::null());
        command
    }

    /// Translates a path on the node to one that the test can open.
    pub fn path(&self, path: &str) -> PathBuf {
        PathBuf::from(format!("/proc/{}/root{path}", self.init_pid))
    }

    /// Returns the directory that backs the node's disk. The parent cgroup of all pods has the same name.
    pub fn dir(&self) -> anyhow::Result<PathBuf> {
        let environment = std::fs::read(format!("/proc/{}/environ", self.init_pid)).context("the node has stopped")?;
        let value = environment.split(|byte| *byte == 0).find_map(|entry| entry.strip_prefix(b"STATE="));
        Ok(PathBuf::from(
            String::from_utf8_lossy(value.context("STATE is not set in the node's environment")?).into_owned(),
        ))
    }

    /// Sends an API request as the cluster administrator.
    ///
    /// # Errors
    /// Returns the server's message if it rejects the request.
    pub fn request(&self, method: &str, path: &str, object: Option<&Value>) -> anyhow::Result<Value> {
        self.request_raw(method, path, object.map(ToString::to_string).as_deref())
    }

    fn request_raw(&self, method: &str, path: &str, object: Option<&str>) -> anyhow::Result<Value> {
        let response: Value = serde_json::from_str(&self.request_text(method, path, object)?)?;
        if response["kind"] == "Status" && response["status"] == "Failure" {
            bail!("{method} {path}: {}", response["message"]);
        }
        Ok(response)
    }

    fn request_text(&self, method: &str, path: &str, object: Option<&str>) -> anyhow::Result<String> {
        let mut command = self.command(scripts_dir().join("api.sh"));
        let output = run(command.args([method, path]).args(object))?;
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        // Closing stdin makes `node.sh` clean up and exit.
        self.stdin = None;
        let _ = self.launcher.wait();
    }
}

fn scripts_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("kubernetes")
}
