//! A private local node, which runs the benchmark's apps with `nova run --isolation container`.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};

use anyhow::{Context, ensure};
use nova_testkit::oci::{Image, Layer};

use super::app::ClientProcess;
use crate::bench::Args;
use crate::bench::audit_log::AuditLog;
use crate::bench::peers::Protocol;
use crate::bench::testbed::{Proxy, Testbed, path_string};
use crate::lab::spawn::{run, stdout};
use crate::lab::usage::process_trees;

/// The port of every server.
pub(super) const PORT: u16 = 7000;
/// The program of the client and the servers.
const APP: &str = "nova-scenario";
/// `nova` and the programs that it expects in its own directory.
const PROGRAMS: [&str; 8] = [
    "nova",
    "nova-agent",
    "nova-init",
    "nova-policy",
    "nova-relay",
    "nova-shim",
    "nova-supervisor",
    "nova-syscall-supervisor",
];
/// The node is a daemon, so it does not die with its parent. This also stops it if the benchmark is killed.
const STOP_AT_END_OF_INPUT: &str = r#"read -r _; exec "$0" node stop"#;

/// A node with its own `NOVA_HOME`. It starts with its first workload, and stops on drop.
pub(super) struct LocalNode {
    image: String,
    audit_budget: Option<u64>,
    stopper: Child,
    testbed: Testbed,
}

impl LocalNode {
    /// Prepares a node whose workloads may each log `audit_budget` bytes per hour, or else the default.
    pub(super) fn new(args: &Args, audit_budget: Option<u64>) -> anyhow::Result<Self> {
        ensure!(args.engine.is_none(), "`nova` has only one engine; omit --engine or select other cases");

        let testbed = Testbed::new(args)?;
        let dir = testbed.dir();

        // The daemons of root's node run as other users.
        fs::set_permissions(dir, Permissions::from_mode(0o755))?;
        fs::create_dir(dir.join("bin"))?;
        for name in PROGRAMS {
            let program = testbed.program(name);
            fs::copy(&program, dir.join("bin").join(name)).with_context(|| format!("failed to copy {program}"))?;
        }

        // The apps have no handler for SIGTERM, so as PID 1 they would ignore it.
        let layer = Layer::new().program(std::env::current_exe()?);
        let image = Image::new().layer(layer).config("StopSignal", "SIGKILL").write(&dir.join("image"));

        let mut stopper = Command::new("sh");
        stopper.args(["-c", STOP_AT_END_OF_INPUT]).arg(dir.join("bin/nova")).env("NOVA_HOME", dir.join("home"));
        let stopper = stopper.stdin(Stdio::piped()).process_group(0).spawn()?;

        Ok(Self { image, audit_budget, stopper, testbed })
    }

    /// Starts the workload `name`, which serves on [`PORT`].
    pub(super) fn start_server(&self, name: &str, protocol: Protocol) -> anyhow::Result<()> {
        let suffix = if protocol == Protocol::Http { "/http" } else { "" };
        let mut server = self.run_command(name, &["-d".to_owned(), format!("--expose={PORT}{suffix}")]);
        run(server.args(["bench-app", "server", &format!("0.0.0.0:{PORT}")])).map(drop)
    }

    /// Starts a client with these arguments of `--allow`.
    pub(super) fn start_client(&self, grants: &[String]) -> anyhow::Result<ClientProcess> {
        let mut options = vec!["-i".to_owned()];
        options.extend(grants.iter().map(|grant| format!("--allow={grant}")));
        ClientProcess::start(&mut self.run_command("client", &options))
    }

    pub(super) fn audit_log(&self) -> AuditLog {
        AuditLog::in_dir(&self.testbed.dir().join("home/node/shared"))
    }

    /// Returns the supervisor, along with all other processes of the node and its containers but the apps.
    pub(super) fn proxy(&self) -> anyhow::Result<Proxy> {
        let bin = path_string(&self.testbed.dir().join("bin"));
        let pids = process_trees(&format!("{bin}/nova-supervisor"))?;
        ensure!(!pids.is_empty(), "the node's supervisor is not running");

        let mut other_pids = process_trees(&bin)?;
        other_pids.retain(|pid| !pids.contains(pid) && !is_app(*pid));

        let version = stdout(self.nova().arg("--version"))?.trim().to_owned();
        Ok(Proxy { pids, other_pids, version, audit_logs: vec![self.audit_log()], access_logs: Vec::new() })
    }

    fn run_command(&self, name: &str, options: &[String]) -> Command {
        let mut command = self.nova();
        command.args(["run", "--isolation=container", "--name", name]).args(options);
        command.args([&self.image, APP]);
        command
    }

    fn nova(&self) -> Command {
        let mut command = Command::new(self.testbed.dir().join("bin/nova"));
        command.env("NOVA_HOME", self.testbed.dir().join("home"));
        match self.audit_budget {
            Some(bytes) => command.env("NOVA_AUDIT_BYTES_PER_HOUR", bytes.to_string()),
            None => command.env_remove("NOVA_AUDIT_BYTES_PER_HOUR"),
        };
        command
    }
}

impl Drop for LocalNode {
    fn drop(&mut self) {
        // `wait` closes the input first. `nova` prints its own errors.
        if let Err(error) = self.stopper.wait() {
            eprintln!("failed to stop the node: {error}");
        }
    }
}

fn is_app(pid: u32) -> bool {
    fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|name| name.trim_end() == APP)
}
