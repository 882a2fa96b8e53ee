//! Real Kubernetes clusters for tests, in fresh namespaces.
//!
//! ```text
//! test --stdin--> cluster.sh --> machine.sh (PID 1 of each machine) --> Kubernetes components --> pods
//!      `--nsenter--> commands on a machine, kubectl and helm
//! ```
//!
//! A cluster runs until the test closes the stdin of `cluster.sh`, which then removes anything that the kernel does not
//! clean up. Clusters are independent, so a test can run several.

mod chart;
mod kata;
mod manifests;
mod pods;
mod programs;

use std::ffi::OsStr;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use serde_json::Value;

use crate::lab::artifacts::{Artifacts, KubernetesTools};
use crate::lab::spawn::run;
use crate::lab::wait_for;

pub use self::chart::{CHART, NAMESPACE};
pub use self::kata::{KataNode, scaled};

/// The node of a one-node cluster.
pub const NODE_NAME: &str = "node-1";
/// The nodes of a two-node cluster.
pub const NODES: [&str; 2] = [NODE_NAME, "node-2"];
/// The image that every node has.
pub const IMAGE: &str = "localhost/busybox:1";
/// Timeout for any operation on a busy machine. Kubernetes retries failures after 10 s or more.
pub const TIMEOUT: Duration = Duration::from_secs(120);
/// Pause between the attempts of [`wait_until`], each of which usually starts kubectl.
const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// Interval at which a wait looks for failed Kata pods.
const POD_CHECK_INTERVAL: Duration = Duration::from_secs(15);

/// A running cluster, which is stopped on drop.
pub struct Cluster {
    /// `None` if another process owns the cluster.
    launcher: Option<Launcher>,
    /// PID 1 of each machine, the control plane first.
    init_pids: Vec<String>,
    /// Directory of this build's binaries.
    bins: PathBuf,
    /// Set if the first node has Kata.
    kata: Option<KataNode>,
}

struct Launcher {
    process: Child,
    stdin: ChildStdin,
    stdout: BufReader<ChildStdout>,
}

/// Polls `probe` until it succeeds, for at most [`TIMEOUT`] on the slowest node's clock.
///
/// # Errors
/// Also fails as soon as a Kata pod has failed.
pub fn wait_until<T>(description: &str, probe: impl FnMut() -> anyhow::Result<T>) -> anyhow::Result<T> {
    wait_until_within(description, TIMEOUT, probe)
}

/// Like [`wait_until`], with another timeout.
pub fn wait_until_within<T>(
    description: &str,
    timeout: Duration,
    mut probe: impl FnMut() -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let mut last_check = Instant::now();

    // The outer error means that the probe is retried.
    wait_for(description, scaled(timeout), || {
        let error = match probe() {
            Ok(value) => return Ok(Ok(value)),
            Err(error) => error,
        };

        if last_check.elapsed() >= POD_CHECK_INTERVAL {
            last_check = Instant::now();
            if let Some(failure) = kata::failed_pod() {
                return Ok(Err(error.context(format!("{description}: {failure}"))));
            }
        }

        std::thread::sleep(scaled(POLL_INTERVAL));
        Err(error)
    })?
}

impl Cluster {
    /// Starts etcd and the API server, with RBAC. No controller runs until [`Self::start_controllers`] is called.
    pub fn api_server(stage: &Artifacts) -> anyhow::Result<Self> {
        Self::start(stage, &mut launch_command("api-server", tools(stage)?, &[])?)
    }

    /// Starts a machine that also has a kubelet and Debian's containerd. `network` is a CNI configuration list that may
    /// use Debian's plugins and ours. There is no scheduler, so pods must name their node.
    pub fn one_node(stage: &Artifacts, network: &Value) -> anyhow::Result<Self> {
        let mut command = launch_command("one-node", tools(stage)?, &[])?;
        Self::start(stage, command.env("PLUGINS", &stage.bins).env("NETWORK", network.to_string()))
    }

    /// Starts a complete cluster: a control plane and two nodes with containerd 2, kube-proxy and CoreDNS.
    pub fn two_nodes(stage: &Artifacts) -> anyhow::Result<Self> {
        Self::start(stage, &mut two_nodes_command(stage)?)
    }

    /// Uses a running cluster, given the PIDs that `cluster.sh` printed. Dropping the value leaves it running.
    pub fn attach(stage: &Artifacts, init_pids: &str) -> Self {
        let init_pids = init_pids.split_whitespace().map(str::to_owned).collect();
        Self { launcher: None, init_pids, bins: stage.bins.clone(), kata: None }
    }

    fn start(stage: &Artifacts, command: &mut Command) -> anyhow::Result<Self> {
        // A separate process group keeps Ctrl-C from interrupting the cleanup.
        let command = command.stdin(Stdio::piped()).stdout(Stdio::piped()).process_group(0);
        let mut process = command.spawn().context("tests/e2e/kubernetes/cluster.sh")?;
        let (stdin, stdout) = process.stdin.take().zip(process.stdout.take()).context("cluster.sh has no pipes")?;
        let launcher = Some(Launcher { process, stdin, stdout: BufReader::new(stdout) });
        let mut cluster = Self { launcher, init_pids: Vec::new(), bins: stage.bins.clone(), kata: None };
        cluster.wait_ready()?;
        Ok(cluster)
    }

    fn wait_ready(&mut self) -> anyhow::Result<()> {
        let mut line = String::new();
        self.launcher()?.stdout.read_line(&mut line)?;
        let init_pids = line.strip_prefix("ready ").context("the cluster did not start; see above")?;
        self.init_pids = init_pids.split_whitespace().map(str::to_owned).collect();
        Ok(())
    }

    fn launcher(&mut self) -> anyhow::Result<&mut Launcher> {
        self.launcher.as_mut().context("another process owns the cluster")
    }

    /// Returns the argument for [`Self::attach`].
    pub fn init_pids(&self) -> String {
        self.init_pids.join(" ")
    }

    /// Kills everything on the machines and restarts them from their disks, with an empty `/run`.
    pub fn reboot(&mut self) -> anyhow::Result<()> {
        writeln!(self.launcher()?.stdin, "reboot")?;
        self.wait_ready()
    }

    /// Kills the kubelet of a one-node cluster and waits for its replacement. Pods keep running.
    pub fn restart_kubelet(&self) -> anyhow::Result<()> {
        run(self.command("systemctl").args(["restart", "kubelet"]))?;
        wait_until("the kubelet has restarted", || {
            run(self.command("curl").args(["--silent", "--fail", "http://127.0.0.1:10248/healthz"])).map(drop)
        })
    }

    /// Returns a command that runs as root on the control plane, with the administrator's kubeconfig.
    pub fn command(&self, program: impl AsRef<OsStr>) -> Command {
        enter(&self.init_pids[0], program)
    }

    /// Runs a shell script as root on `control` or a node of a two-node cluster, and returns its output.
    pub fn on(&self, machine: &str, script: &str) -> anyhow::Result<String> {
        let pid = ["control"].iter().chain(&NODES).zip(&self.init_pids).find(|(name, _)| **name == machine);
        let (_, pid) = pid.with_context(|| format!("the cluster has no machine {machine}"))?;

        let mut command = enter(pid, "env");
        if machine == NODE_NAME && self.kata.as_ref().is_some_and(KataNode::is_vm) {
            command.arg(scripts_dir().join("vm.sh")).arg("run");
        }
        output(command.args(["bash", "-euo", "pipefail", "-c", script]))
    }

    /// Translates a path on the control plane to one that the test can open.
    pub fn path(&self, path: &str) -> PathBuf {
        PathBuf::from(format!("/proc/{}/root{path}", self.init_pids[0]))
    }

    /// Returns the directory that backs the machines' disks. The parent cgroup of all pods has the same name.
    pub fn dir(&self) -> anyhow::Result<PathBuf> {
        let environment =
            std::fs::read(format!("/proc/{}/environ", self.init_pids[0])).context("the cluster has stopped")?;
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

impl Drop for Cluster {
    fn drop(&mut self) {
        // Closing stdin makes `cluster.sh` clean up and exit.
        if let Some(Launcher { mut process, stdin, .. }) = self.launcher.take() {
            drop(stdin);
            let _ = process.wait();
        }
    }
}

/// Returns the directory of the scripts that run the cluster.
pub fn scripts_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("kubernetes")
}

fn tools(stage: &Artifacts) -> anyhow::Result<&KubernetesTools> {
    stage.kubernetes.as_ref().context("Kubernetes is not installed; run `cargo xtask test --ci`")
}

fn two_nodes_command(stage: &Artifacts) -> anyhow::Result<Command> {
    let tools = tools(stage)?;
    launch_command("two-nodes", tools, &tools.cluster_programs)
}

fn launch_command(topology: &str, tools: &KubernetesTools, more_programs: &[PathBuf]) -> anyhow::Result<Command> {
    let mut command = Command::new(scripts_dir().join("cluster.sh"));
    command.env_remove("KATA").env_remove("VM_IMAGE");
    command.env("TOPOLOGY", topology).env("PACKAGES", &tools.packages);
    command.env("PROGRAMS", std::env::join_paths(tools.programs.iter().chain(more_programs))?);
    Ok(command)
}

fn enter(init_pid: &str, program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new("nsenter");
    command.args(["--target", init_pid, "--mount", "--pid", "--net", "--uts", "--ipc", "--"]).arg(program);
    command.env_clear().env("PATH", "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin");
    command.env("KUBECONFIG", "/run/kubernetes/admin.kubeconfig").env("HOME", "/run/kubernetes");
    command.stdin(Stdio::null());
    command
}

/// Runs a command and returns its standard output. An error includes both output streams.
fn output(command: &mut Command) -> anyhow::Result<String> {
    let output = command.output().context("failed to run nsenter")?;
    let [stdout, stderr] = [output.stdout, output.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
    let words = command.get_args().skip_while(|word| *word != "--").skip(1).map(OsStr::to_string_lossy);
    ensure!(output.status.success(), "`{}` failed: {stdout}{stderr}", words.collect::<Vec<_>>().join(" "));
    Ok(stdout)
}
