//! The node of the machine: a node agent that starts the supervisor and the guests.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, bail};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;

use super::{FILES, GUEST_PROGRAMS, PROGRAMS, STRIPE_IDENTITY};
use crate::lab::files::{self, Workload, json_lines};
use crate::lab::guest::{Guest, Way};
use crate::lab::net::Network;
use crate::lab::spawn::Proc;
use crate::lab::wait_for;
use crate::lab::world::World;

/// A guest under an emulator under an emulator, on a busy machine.
pub(super) const BOOT: Duration = Duration::from_secs(900);
/// Between two looks at a guest that starts: they take time from its emulator.
const LOOK: Duration = Duration::from_secs(2);
/// What the supervisor answers to in a while.
const PROMPT: Duration = Duration::from_secs(60);
/// Serves the vsock of guests.
const VHOST_VSOCK: &str = "/dev/vhost-vsock";

/// The node.
pub(super) struct Node {
    run: PathBuf,
    pub(super) net: Network,
    pub(super) world: World,
    agent: Option<Proc>,
    /// Starts the VMM of a guest that was killed once more.
    again: Vec<String>,
}

/// One boot of a guest, as the node agent has written it down.
pub(super) struct Boot {
    pub(super) cid: u32,
    pub(super) token: [u8; 16],
    pub(super) generation: u64,
    qemu: i32,
}

impl Node {
    /// Starts it in `run`.
    pub(super) fn start(run: &Path) -> anyhow::Result<Self> {
        let logs = run.join("logs");
        fs::create_dir_all(&logs)?;
        let net = Network::make(&logs)?;
        let stripe = fs::read_to_string(Path::new(FILES).join(STRIPE_IDENTITY))?;
        let world = World::start(&net, &stripe, run, &logs)?;
        files::write_credential(run, None)?;
        let mut node = Self { run: run.to_owned(), net, world, agent: None, again: Vec::new() };
        node.start_agent()?;
        Ok(node)
    }

    /// Starts the node agent, for the first time or again. Supervisor and guests outlive it.
    pub(super) fn start_agent(&mut self) -> anyhow::Result<()> {
        let path = |name: &str| self.run.join(name).display().to_string();
        let (program, files) = (format!("{PROGRAMS}/nova-agent"), Path::new(FILES));
        let (placements, config) = (files.join("placements.yaml"), files.join("supervisor.toml"));
        let (placements, config) = (placements.display().to_string(), config.display().to_string());
        let (control, guests, agent) = (path("novalet.sock"), path("guests"), path("agent"));
        let mut argv: Vec<&str> = vec![&program, "run", "--placements", &placements, "--control-socket", &control];
        argv.extend(["--guest-root", &guests, "--run-dir", &agent, "--guest-bin-dir", GUEST_PROGRAMS]);
        argv.extend(["--supervisor", &config, "--keep", "--vsock", "kernel", "--vmm-users", "70000-70099"]);
        argv.extend(["--accel", "tcg", "--routes", "external"]);
        self.agent = Some(Proc::start("nova-agent", self.net.agent, &self.run.join("logs"), argv)?);
        Ok(())
    }

    /// Kills a workload's guest, and before it the node agent, which would notice.
    pub(super) fn kill_guest(&mut self, workload: Workload) -> anyhow::Result<()> {
        let boot = self.boot(workload)?;
        let (agent, copy) = (self.run.join("agent"), self.run.join("copy"));
        let own = agent.join("pods").join(workload.pod);
        fs::create_dir_all(&copy)?;
        // The next agent writes these anew.
        fs::copy(own.join("initrd.cpio"), copy.join("initrd.cpio"))?;
        fs::copy(agent.join("kernel"), copy.join("kernel"))?;
        let words = fs::read_to_string(format!("/proc/{}/cmdline", boot.qemu)).context("its command line")?;
        let [own, agent, copy] = [own, agent, copy].map(|folder| folder.display().to_string());
        let elsewhere = |word: &str| word.replace(&own, &copy).replace(&agent, &copy);
        self.again = words.split_terminator('\0').map(elsewhere).collect();
        self.agent = None;
        kill(Pid::from_raw(boot.qemu), Signal::SIGKILL).context("killing its QEMU")
    }

    /// Starts another guest by the words of the one that was killed: with its CID, its image and its boot token.
    pub(super) fn start_copy(&self) -> anyhow::Result<()> {
        let (program, words) = self.again.split_first().context("no guest was killed")?;
        let vsock = fs::File::options().read(true).write(true).open(VHOST_VSOCK)?;
        let log = fs::File::create(self.run.join("logs/copy.log"))?;
        // It ends with the machine.
        Command::new(program).args(words).stdin(vsock).stdout(Stdio::null()).stderr(log).spawn()?;
        Ok(())
    }

    /// The present boot of a workload's guest.
    pub(super) fn boot(&self, workload: Workload) -> anyhow::Result<Boot> {
        let file = self.run.join("agent/state/pods").join(workload.pod).with_extension("json");
        let record: Value = serde_json::from_slice(&fs::read(&file).with_context(|| file.display().to_string())?)?;
        let token = hex::decode(record["boot"]["token"].as_str().context("it does not run")?)?;
        let processes = record["processes"].as_array().context("processes")?;
        let qemu = processes.iter().find(|process| process["name"] == "qemu").context("no QEMU")?;
        Ok(Boot {
            cid: u32::try_from(record["boot"]["cid"].as_u64().context("no CID")?)?,
            token: token.try_into().map_err(|_| anyhow::anyhow!("a boot token of another length"))?,
            generation: record["generation"].as_u64().context("generation")?,
            qemu: i32::try_from(qemu["pid"].as_u64().context("its pid")?)?,
        })
    }

    /// The lab's hand in the guest with this CID.
    pub(super) fn guest(cid: u32) -> Guest {
        Guest { way: Way::Vsock(cid), uplink: "vsock:2:15001".into() }
    }

    /// What the supervisor says of a workload's endpoint.
    pub(super) fn endpoint(&self, workload: Workload) -> anyhow::Result<Value> {
        let mut admin = UnixStream::connect(self.run.join("admin.sock")).context("the supervisor's socket")?;
        admin.set_read_timeout(Some(PROMPT))?;
        admin.write_all(b"{\"op\":\"endpoints\"}\n")?;
        let mut answer = String::new();
        BufReader::new(admin).read_line(&mut answer)?;
        let mut answer: Value = serde_json::from_str(&answer)?;
        let rows = answer["result"].as_array_mut().context("no endpoints")?;
        let row = rows.iter_mut().find(|row| row["pod_uid"] == workload.pod).context("no such endpoint")?;
        Ok(row.take())
    }

    /// Waits until a workload serves in `generation`, and returns that boot.
    pub(super) fn until_serving(&mut self, workload: Workload, generation: u64) -> anyhow::Result<Boot> {
        wait_for(&format!("{} serves", workload.id), BOOT, || {
            std::thread::sleep(LOOK);
            self.agent.as_mut().map_or(Ok(()), Proc::check)?;
            let endpoint = self.endpoint(workload)?;
            if endpoint["phase"] != "SERVING" || endpoint["generation"] != generation {
                bail!("it is {} in generation {}", endpoint["phase"], endpoint["generation"]);
            }
            let boot = self.boot(workload)?;
            let backend = format!("vsock cid {}", boot.cid);
            if endpoint["backend"] == backend { Ok(boot) } else { bail!("it is behind {}", endpoint["backend"]) }
        })
    }

    /// The credential of api.stripe.com, which no guest has.
    pub(super) fn credential(&self) -> anyhow::Result<String> {
        Ok(fs::read_to_string(files::credential(&self.run))?)
    }

    /// The audit log so far.
    pub(super) fn audit(&self) -> anyhow::Result<Vec<Value>> {
        json_lines(&self.run.join("audit.jsonl"))
    }

    /// What the programs said last.
    pub(super) fn last_words(&self) -> String {
        let tail = |path: PathBuf| {
            let text = fs::read_to_string(&path).unwrap_or_default();
            let lines: Vec<&str> = text.lines().collect();
            format!("{}:\n{}", path.display(), lines[lines.len().saturating_sub(20)..].join("\n"))
        };
        let logs = ["logs/nova-agent.log", "agent/supervisors/shared-0.log"].map(|log| self.run.join(log));
        let pods = fs::read_dir(self.run.join("agent/pods")).into_iter().flatten().flatten();
        let pods = pods.flat_map(|pod| ["qemu.log", "serial.log"].map(|log| pod.path().join(log)));
        logs.into_iter().chain(pods).map(tail).collect::<Vec<_>>().join("\n")
    }
}
