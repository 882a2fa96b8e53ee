//! The node inside the test VM: a node agent that starts the supervisor and the guests.

use std::fs;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, bail};
use nix::sys::signal::{Signal, kill};
use nix::sys::socket::{getsockopt, sockopt};
use nix::unistd::Pid;
use nova_testkit::node::admin;
use nova_testkit::programs::log_tail;
use serde_json::Value;

use super::{BIN_DIR, CONFIG_DIR, GUEST_BIN_DIR, STRIPE_IDENTITY};
use crate::lab::external::ExternalServers;
use crate::lab::files::{self, WORKLOADS, Workload, read_json_lines};
use crate::lab::guest::{Guest, GuestLink};
use crate::lab::net::Network;
use crate::lab::spawn::LabProcess;
use crate::lab::wait_for;

/// Boot timeout, sized for nested emulation on a busy machine.
pub(super) const BOOT_TIMEOUT: Duration = Duration::from_secs(900);
/// Interval between polls of a booting guest. Polling takes CPU time from its emulator.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The device that provides vsock to guests.
const VHOST_VSOCK: &str = "/dev/vhost-vsock";

pub(super) struct VmNode {
    run_dir: PathBuf,
    pub(super) net: Network,
    pub(super) external: ExternalServers,
    agent: Option<LabProcess>,
    /// QEMU command line that starts a clone of the killed guest.
    clone_argv: Vec<String>,
}

/// One boot of a guest, as recorded in the node agent's state.
pub(super) struct GuestBoot {
    pub(super) cid: u32,
    pub(super) token: [u8; 16],
    pub(super) generation: u64,
    qemu_pid: i32,
}

impl VmNode {
    /// Starts the node with its runtime files in `run_dir`.
    pub(super) fn start(run_dir: &Path) -> anyhow::Result<Self> {
        let logs = run_dir.join("logs");
        fs::create_dir_all(&logs)?;
        let net = Network::create(&logs)?;
        let stripe = fs::read_to_string(Path::new(CONFIG_DIR).join(STRIPE_IDENTITY))?;
        let external = ExternalServers::start(&net, &WORKLOADS, &stripe, run_dir, &logs)?;
        files::write_credential(run_dir, None)?;
        let mut node = Self { run_dir: run_dir.to_owned(), net, external, agent: None, clone_argv: Vec::new() };
        node.start_agent()?;
        Ok(node)
    }

    /// Starts or restarts the node agent. The supervisor and guests outlive it.
    pub(super) fn start_agent(&mut self) -> anyhow::Result<()> {
        let path = |name: &str| self.run_dir.join(name).display().to_string();
        let program = format!("{BIN_DIR}/nova-agent");
        let files = Path::new(CONFIG_DIR);
        let placements = files.join("placements.yaml");
        let config = files.join("supervisor.toml");
        let placements = placements.display().to_string();
        let config = config.display().to_string();
        let control = path("novalet.sock");
        let guests = path("guests");
        let agent = path("agent");
        let mut argv: Vec<&str> = vec![&program, "run", "--placements", &placements, "--control-socket", &control];
        argv.extend(["--guest-root", &guests, "--run-dir", &agent, "--guest-bin-dir", GUEST_BIN_DIR]);
        argv.extend(["--supervisor", &config, "--keep", "--vsock", "kernel", "--vmm-users", "70000-70099"]);
        argv.extend(["--accel", "tcg", "--routes", "external"]);
        self.agent = Some(LabProcess::start("nova-agent", self.net.agent, &self.run_dir.join("logs"), argv)?);
        Ok(())
    }

    /// Kills a workload's guest. The node agent is killed first so that it cannot react.
    pub(super) fn kill_guest(&mut self, workload: Workload) -> anyhow::Result<()> {
        let boot = self.current_boot(workload)?;
        let agent = self.run_dir.join("agent");
        let copy = self.run_dir.join("copy");
        let pod_dir = agent.join("pods").join(workload.pod);
        fs::create_dir_all(&copy)?;

        // Save copies, because the next agent overwrites these files.
        fs::copy(pod_dir.join("initrd.cpio"), copy.join("initrd.cpio"))?;
        fs::copy(agent.join("kernel"), copy.join("kernel"))?;
        let cmdline = fs::read_to_string(format!("/proc/{}/cmdline", boot.qemu_pid))
            .context("failed to read QEMU's command line")?;
        let [pod_dir, agent, copy] = [pod_dir, agent, copy].map(|dir| dir.display().to_string());
        let relocate = |arg: &str| arg.replace(&pod_dir, &copy).replace(&agent, &copy);
        self.clone_argv = cmdline.split_terminator('\0').map(relocate).collect();
        self.agent = None;
        kill(Pid::from_raw(boot.qemu_pid), Signal::SIGKILL).context("failed to kill QEMU")
    }

    pub(super) fn kill_supervisor(&self) -> anyhow::Result<()> {
        let admin = UnixStream::connect(self.run_dir.join("admin.sock"))?;
        let pid = getsockopt(&admin, sockopt::PeerCredentials)?.pid();
        kill(Pid::from_raw(pid), Signal::SIGKILL).context("failed to kill the supervisor")
    }

    /// Starts a clone of the killed guest, with the same CID, image and boot token.
    pub(super) fn start_clone(&self) -> anyhow::Result<()> {
        let (program, args) = self.clone_argv.split_first().context("no guest was killed")?;
        let vsock = fs::File::options().read(true).write(true).open(VHOST_VSOCK)?;
        let log = fs::File::create(self.run_dir.join("logs/copy.log"))?;
        // Never reaped: it runs until the VM shuts down.
        Command::new(program).args(args).stdin(vsock).stdout(Stdio::null()).stderr(log).spawn()?;
        Ok(())
    }

    /// Returns the current boot of a workload's guest.
    pub(super) fn current_boot(&self, workload: Workload) -> anyhow::Result<GuestBoot> {
        let file = self.run_dir.join("agent/state/pods").join(workload.pod).with_extension("json");
        let record: Value = serde_json::from_slice(&fs::read(&file).with_context(|| file.display().to_string())?)?;
        let token = hex::decode(record["boot"]["token"].as_str().context("the guest is not running")?)?;

        let processes = record["processes"].as_array().context("processes")?;
        let qemu =
            processes.iter().find(|process| process["name"] == "qemu").context("no QEMU process in the pod's state")?;
        Ok(GuestBoot {
            cid: u32::try_from(record["boot"]["cid"].as_u64().context("no CID")?)?,
            token: token.try_into().map_err(|_| anyhow::anyhow!("boot token has the wrong length"))?,
            generation: record["generation"].as_u64().context("generation")?,
            qemu_pid: i32::try_from(qemu["pid"].as_u64().context("QEMU process has no PID")?)?,
        })
    }

    /// Returns a handle to the guest with this CID.
    pub(super) fn guest(cid: u32) -> Guest {
        Guest::new(GuestLink::Vsock(cid), "vsock:2:15001")
    }

    /// Returns the supervisor's status for a workload's endpoint.
    pub(super) fn endpoint(&self, workload: Workload) -> anyhow::Result<Value> {
        admin::endpoint(&self.run_dir.join("admin.sock"), workload.pod)
            .context("the supervisor reports no such endpoint")
    }

    /// Waits until a workload is serving in `generation`, and returns that boot.
    pub(super) fn wait_until_serving(&mut self, workload: Workload, generation: u64) -> anyhow::Result<GuestBoot> {
        wait_for(&format!("{} is serving", workload.id), BOOT_TIMEOUT, || {
            std::thread::sleep(POLL_INTERVAL);
            self.agent.as_mut().map_or(Ok(()), LabProcess::check_alive)?;

            let endpoint = self.endpoint(workload)?;
            if endpoint["phase"] != "SERVING" || endpoint["generation"] != generation {
                bail!("phase is {} in generation {}", endpoint["phase"], endpoint["generation"]);
            }

            let boot = self.current_boot(workload)?;
            let backend = format!("vsock cid {}", boot.cid);
            if endpoint["backend"] == backend { Ok(boot) } else { bail!("backend is {}", endpoint["backend"]) }
        })
    }

    /// Returns the api.stripe.com credential, which no guest holds.
    pub(super) fn credential(&self) -> anyhow::Result<String> {
        Ok(fs::read_to_string(files::credential_path(&self.run_dir))?)
    }

    /// Returns the audit records written so far.
    pub(super) fn audit_records(&self) -> anyhow::Result<Vec<Value>> {
        read_json_lines(&self.run_dir.join("audit.jsonl"))
    }

    /// Returns the last log lines of the agent, the supervisor and the guests.
    pub(super) fn log_tails(&self) -> String {
        let tail = |path: PathBuf| format!("{}:\n{}", path.display(), log_tail(&path));
        let logs = ["logs/nova-agent.log", "agent/supervisors/shared-0.log"].map(|log| self.run_dir.join(log));
        let pods = fs::read_dir(self.run_dir.join("agent/pods")).into_iter().flatten().flatten();
        let pods = pods.flat_map(|pod| ["qemu.log", "serial.log"].map(|log| pod.path().join(log)));
        logs.into_iter().chain(pods).map(tail).collect::<Vec<_>>().join("\n")
    }
}
