//! A real Kubernetes node for tests: etcd, API server, containerd, runc and kubelet, in namespaces of their own.
//!
//! ```text
//! test --standard input--> tests/e2e/kubernetes/node.sh --> first.sh: process 1 of the node --> its servers --> pods
//!      `--nsenter--> commands on the node, and calls to its API
//! ```
//!
//! The node lives as long as the test holds the standard input of `node.sh`, which then removes what the kernel would leave. Nodes do not
//! know of each other, so tests may have several. A node has no scheduler and no controllers unless [`Node::start_controllers`] runs some:
//! pods say where they run, and Deployments do nothing.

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

use crate::lab::spawn::run;
use crate::lab::stage::Artifacts;
use crate::lab::wait_for;

pub use self::cluster::DryRunObject;

/// The name of the node.
pub const NODE_NAME: &str = "node-1";
/// The image that its pods can have: busybox.
pub const IMAGE: &str = "localhost/busybox:1";
/// How long anything may take on a busy machine. What fails is tried again after 10 s or more.
pub const TIMEOUT: Duration = Duration::from_secs(120);

/// A running node. It ends with this value.
pub struct Node {
    launcher: Child,
    stdin: Option<ChildStdin>,
    stdout: BufReader<ChildStdout>,
    init_pid: String,
    /// Folder of the programs of Kubernetes.
    kubernetes: PathBuf,
    /// Folder of the programs of this build.
    bins: PathBuf,
}

impl Node {
    /// Starts a node whose pods have this network, a CNI configuration list, and waits until it is ready. Plugins are those of Debian, and
    /// our own.
    ///
    /// # Errors
    /// When a part does not come up. What it said is on standard error.
    pub fn start(stage: &Artifacts, network: &Value) -> anyhow::Result<Self> {
        let tools = stage.kubernetes.as_ref().context("no kubelet; run `cargo xtask test --ci`")?;
        let mut launcher = Command::new(scripts_dir().join("node.sh"))
            .env("KUBERNETES", &tools.programs)
            .env("PACKAGES", &tools.packages)
            .env("PLUGINS", &stage.bins)
            .env("NETWORK", network.to_string())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            // Whoever interrupts us from a terminal does not interrupt the cleaning.
            .process_group(0)
            .spawn()
            .context("tests/e2e/kubernetes/node.sh")?;
        let stdout = BufReader::new(launcher.stdout.take().context("its standard output")?);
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

    /// Ends everything on the node at once, and starts it again on what is on its disk. `/run` is empty then.
    ///
    /// # Errors
    /// When a part does not come up.
    pub fn reboot(&mut self) -> anyhow::Result<()> {
        writeln!(self.stdin.as_mut().context("the node has ended")?, "reboot")?;
        self.wait_ready()
    }

    /// Ends the kubelet and waits for the next one. Pods go on.
    ///
    /// # Errors
    /// When no other one comes up.
    pub fn restart_kubelet(&self) -> anyhow::Result<()> {
        let pid = || std::fs::read_to_string(self.path("/run/kubelet.pid"));
        let before = pid()?;
        run(self.command("sh").args(["-c", "kill $(cat /run/kubelet.pid)"]))?;
        wait_for("another kubelet", TIMEOUT, || {
            if pid()? == before {
                bail!("it is still the old one");
            }
            run(self.command("curl").args(["--silent", "--fail", "http://127.0.0.1:10248/healthz"])).map(drop)
        })
    }

    /// A command on the node, as its root.
    #[must_use]
    pub fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new("nsenter");
        command.args(["--target", &self.init_pid, "--mount", "--pid", "--net", "--uts", "--ipc", "--"]).arg(program);
        command.stdin(Stdio::null());
        command
    }

    /// Where a file of the node is for us.
    #[must_use]
    pub fn path(&self, path: &str) -> PathBuf {
        PathBuf::from(format!("/proc/{}/root{path}", self.init_pid))
    }

    /// The folder that has the node's disk. Its name is also that of the cgroup above all pods.
    ///
    /// # Errors
    /// When the node has ended.
    pub fn dir(&self) -> anyhow::Result<PathBuf> {
        let environment = std::fs::read(format!("/proc/{}/environ", self.init_pid)).context("the node has ended")?;
        let value = environment.split(|byte| *byte == 0).find_map(|entry| entry.strip_prefix(b"STATE="));
        Ok(PathBuf::from(String::from_utf8_lossy(value.context("no STATE")?).into_owned()))
    }

    /// Calls the API as admin.
    ///
    /// # Errors
    /// When the server refuses, with what it says.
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
        // The end of its standard input ends the keeper, after it has cleaned up.
        self.stdin = None;
        let _ = self.launcher.wait();
    }
}

fn scripts_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("kubernetes")
}
