//! Runs the node's syscall supervisor, in recording or enforcing mode.

use std::fs;
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::Context;
use serde_json::Value;

use super::spawn::{LabProcess, NetNs, run, stdout};
use super::{files, wait_for};

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// The syscall supervisor's process and files.
pub struct SyscallSupervisor {
    /// Directory of its configuration, profiles and audit log.
    pub dir: PathBuf,
    bins: PathBuf,
    log_dir: PathBuf,
    net: NetNs,
    run_as: Option<(u32, u32)>,
    process: Option<LabProcess>,
}

impl SyscallSupervisor {
    /// Writes the configuration without starting the process, which needs the endpoints file that the node agent
    /// creates. `run_as` is its UID and the GID of the pod directories.
    pub fn prepare(
        bins: &Path,
        net: NetNs,
        run_dir: &Path,
        log_dir: &Path,
        run_as: Option<(u32, u32)>,
        recording: bool,
    ) -> anyhow::Result<Self> {
        let dir = run_dir.join("syscalls");
        fs::create_dir_all(dir.join("profiles"))?;
        fs::set_permissions(&dir, fs::Permissions::from_mode(0o750))?;

        if let Some((uid, gid)) = run_as {
            chown(&dir, Some(uid), Some(gid))?;
        }

        let syscalls = Self { dir, bins: bins.to_owned(), log_dir: log_dir.to_owned(), net, run_as, process: None };
        syscalls.write_config(recording)?;
        Ok(syscalls)
    }

    /// Returns the path of `syscalls.toml`, which the node agent also reads.
    pub fn config_path(&self) -> PathBuf {
        self.dir.join("syscalls.toml")
    }

    /// Starts or restarts the process. If `recording` is set, apps may make unapproved syscalls.
    pub fn start(&mut self, recording: bool) -> anyhow::Result<()> {
        if let Some(process) = self.process.take() {
            process.stop(WAIT_TIMEOUT)?;
        }

        self.write_config(recording)?;
        let argv = [self.bins.join("nova-syscall-supervisor"), "run".into(), "--config".into(), self.config_path()];
        let mut process = LabProcess::start("syscall-supervisor", self.net, &self.log_dir, argv)?;
        wait_for("the syscall supervisor", WAIT_TIMEOUT, || {
            process.check_alive().and_then(|()| self.admin_query("ready").map(drop))
        })?;
        self.process = Some(process);
        Ok(())
    }

    /// Fails with the tail of the log if the process has exited.
    pub fn check_alive(&mut self) -> anyhow::Result<()> {
        self.process.as_mut().map_or(Ok(()), LabProcess::check_alive)
    }

    /// Returns the last lines of the log.
    pub fn log_tail(&self) -> String {
        self.process.as_ref().map(LabProcess::log_tail).unwrap_or_default()
    }

    /// Returns the audit records written so far.
    pub fn audit_records(&self) -> anyhow::Result<Vec<Value>> {
        files::read_json_lines(&self.dir.join("syscalls.jsonl"))
    }

    /// Runs an admin command and returns its JSON output.
    pub fn admin_query(&self, subcommand: &str) -> anyhow::Result<Value> {
        let mut command = Command::new(self.bins.join("nova-syscall-supervisor"));
        command.args([subcommand, "--json", "--socket"]).arg(self.dir.join("syscalls.sock"));
        Ok(serde_json::from_slice(&run(&mut command)?.stdout)?)
    }

    /// Runs a shell script in the supervisor's directory, with `nova-policy` on `PATH`.
    pub fn shell(&self, script: &str) -> anyhow::Result<String> {
        let path = std::env::var("PATH").unwrap_or_default();
        let mut command = Command::new("sh");
        command.args(["-ec", script]).current_dir(&self.dir).env("PATH", format!("{}:{path}", self.bins.display()));
        stdout(&mut command).with_context(|| script.to_owned())
    }

    /// Stops the process with [`LabProcess::stop`].
    pub fn stop(self) -> anyhow::Result<()> {
        self.process.map_or(Ok(()), |process| process.stop(WAIT_TIMEOUT))
    }

    fn write_config(&self, recording: bool) -> anyhow::Result<()> {
        let run_as = self.run_as.map(|(uid, gid)| format!("uid = {uid}\ngid = {gid}\n")).unwrap_or_default();
        let text = format!(
            "[node]\nid = \"node-1\"\nmode = \"dev\"\nrecord = {recording}\n{run_as}\n\
             [endpoints]\nfile = \"endpoints.yaml\"\n\n\
             [profiles]\ndir = \"profiles\"\nkeys = \"../node/keys.json\"\n\n\
             [guests]\nroot = \"../pods\"\n\n\
             [audit]\nfile = \"syscalls.jsonl\"\n\n\
             [admin]\nsocket = \"syscalls.sock\"\n"
        );
        fs::write(self.config_path(), text).context("failed to write syscalls.toml")
    }
}
