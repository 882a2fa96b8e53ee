//! kubectl, helm and background processes on the control plane.

use std::ffi::OsStr;
use std::io::{Seek, Write};
use std::time::Duration;

use anyhow::ensure;
use serde_json::Value;

use super::{Cluster, POD_CHECK_INTERVAL, output, scaled, wait_until, wait_until_within};

const WAIT_TIMEOUT: Duration = Duration::from_mins(5);
const COMPONENT_FLAGS: [&str; 3] =
    ["--kubeconfig=/run/kubernetes/admin.kubeconfig", "--leader-elect=false", "--secure-port=0"];

impl Cluster {
    /// Runs kubectl as the administrator, with `args` split at whitespace, and returns its output.
    pub fn kubectl(&self, args: &str) -> anyhow::Result<String> {
        self.kubectl_args(args.split_whitespace())
    }

    /// Like [`Self::kubectl`], for arguments that contain whitespace.
    pub fn kubectl_args(&self, args: impl IntoIterator<Item = impl AsRef<OsStr>>) -> anyhow::Result<String> {
        output(self.command("kubectl").args(args))
    }

    /// Like [`Self::kubectl`], with text on standard input.
    pub fn kubectl_input(&self, args: &str, input: &str) -> anyhow::Result<String> {
        let mut file = tempfile::tempfile()?;
        file.write_all(input.as_bytes())?;
        file.rewind()?;
        output(self.command("kubectl").args(args.split_whitespace()).stdin(file))
    }

    /// Runs a kubectl command that waits, such as `wait` or `rollout status`, with a generous timeout.
    pub fn kubectl_wait(&self, args: &str) -> anyhow::Result<()> {
        let run = |timeout: Duration| self.kubectl(&format!("{args} --timeout={}s", timeout.as_secs())).map(drop);

        if self.has_kata() && !args.starts_with("delete") {
            // Short attempts let the wait notice a failed pod.
            return wait_until_within(args, WAIT_TIMEOUT, || run(POD_CHECK_INTERVAL));
        }
        run(scaled(WAIT_TIMEOUT))
    }

    /// Runs `kubectl get` and returns the object or list.
    pub fn get(&self, args: &str) -> anyhow::Result<Value> {
        Ok(serde_json::from_str(&self.kubectl(&format!("get --output=json {args}"))?)?)
    }

    /// Applies YAML or JSON manifests.
    pub fn apply(&self, manifests: impl ToString) -> anyhow::Result<()> {
        // kubectl would parse YAML that starts with a brace as JSON.
        self.kubectl_input("apply --filename=-", &format!("---\n{}", manifests.to_string())).map(drop)
    }

    /// Runs a shell script in a pod, given as its name or as `deployment/NAME`, and returns its output.
    pub fn exec(&self, namespace: &str, pod: &str, script: &str) -> anyhow::Result<String> {
        self.kubectl_args(["exec", "--quiet", "--namespace", namespace, pod, "--", "sh", "-ec", script])
    }

    /// Runs helm, with `args` split at whitespace, and returns its output.
    pub fn helm(&self, args: &str) -> anyhow::Result<String> {
        output(self.command("helm").args(args.split_whitespace()))
    }

    /// Starts some of Kubernetes' controllers, such as `serviceaccount,namespace`. They do not survive a reboot.
    pub fn start_controllers(&self, controllers: &str) -> anyhow::Result<()> {
        let name = "kube-controller-manager";
        self.start_program(name, [name, &format!("--controllers={controllers}")].iter().chain(&COMPONENT_FLAGS))
    }

    /// Starts the scheduler. It does not survive a reboot.
    pub fn start_scheduler(&self) -> anyhow::Result<()> {
        self.start_program("kube-scheduler", ["kube-scheduler"].iter().chain(&COMPONENT_FLAGS))
    }

    /// Starts a background process as root on the control plane, where it runs until the cluster stops. Its output goes
    /// to `/var/log/<name>` and its PID to `/run/<name>.pid`.
    pub fn start_program(&self, name: &str, argv: impl IntoIterator<Item = impl AsRef<OsStr>>) -> anyhow::Result<()> {
        let script = format!("\"$@\" >>/var/log/{name} 2>&1 & echo $! >/run/{name}.pid");
        output(self.command("sh").args(["-c", &script, "sh"]).args(argv)).map(drop)
    }

    /// Sends SIGTERM to a background process and waits for it to exit.
    pub fn stop_program(&self, name: &str) -> anyhow::Result<()> {
        let pid = std::fs::read_to_string(self.path(&format!("/run/{name}.pid")))?;
        output(self.command("kill").arg(pid.trim()))?;
        wait_until(&format!("{name} has exited"), || {
            ensure!(!self.path(&format!("/proc/{}", pid.trim())).exists(), "{}", self.log(name));
            Ok(())
        })
    }

    /// Returns the output of a background process.
    pub fn log(&self, name: &str) -> String {
        std::fs::read_to_string(self.path(&format!("/var/log/{name}"))).unwrap_or_default()
    }
}
