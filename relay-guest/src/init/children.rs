//! Starts the relay, the syscall forwarder and the app, and reaps all children, including orphans.

use std::collections::HashMap;
use std::ffi::{OsStr, OsString};
use std::fs;
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::Duration;

use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::Pid;
use nova_proto::guest::GuestConfig;
use nova_trust_files::TrustFiles;
use rustix::process::{WaitOptions, wait};
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe;
use tokio::signal::unix::{Signal as SignalStream, SignalKind, signal};
use tokio::sync::broadcast;
use tokio::sync::broadcast::error::RecvError;
use tokio::time::timeout;

use super::config::forwarder_uid;
use super::container_env::raise_hard_file_limit;
use super::environment::environment;
use crate::relay::config::RelayConfig;
use crate::relay::handover::RelayFds;
use crate::relay::router::FLUSH_TIMEOUT;
use crate::shim::config::ForwardConfig;

/// Added to the signal number to form the exit code of a killed process, as shells do.
pub(super) const SIGNAL_BASE: u8 = 128;
/// Exit code when the relay or the forwarder exits first (`EX_SOFTWARE` in sysexits.h).
pub(super) const EXIT_SERVICE_DIED: u8 = 70;
/// Time allowed for the relay and the forwarder to exit. The relay first delivers the app's captured data.
const SERVICE_STOP_TIMEOUT: Duration = FLUSH_TIMEOUT.saturating_add(Duration::from_secs(2));
/// Number of exits that a receiver can fall behind. It exceeds the number of children of a guest with a container.
const MAX_QUEUED_EXITS: usize = 1024;

/// Name of `nova-relay` in messages.
const RELAY: &str = "the relay";
/// Name of `nova-shim forward` in messages.
const FORWARDER: &str = "the syscall forwarder";
/// Verdict timeout in service mode. It outlasts the restart of the syscall supervisor in an unattended upgrade.
const POD_VERDICT_TIMEOUT_MS: u64 = 30_000;

/// An error starting a child process.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("cannot start {name}: {source}")]
    Spawn { name: &'static str, source: io::Error },
    /// The process exited or timed out before signalling readiness.
    #[error(
        "{name} was not ready within {limit} s; see its output above, or increase ready_timeout_s on a slow machine", limit = .limit.as_secs()
    )]
    NotReady { name: &'static str, limit: Duration },
}

/// Reaps children and records the exit codes of the watched ones.
#[derive(Debug)]
pub(crate) struct Children {
    signals: SignalStream,
    /// Exit code by PID, or `None` while the process is running.
    watched: HashMap<Pid, Option<i32>>,
    /// The relay and the forwarder, with their names.
    services: Vec<(Pid, &'static str)>,
    exits: broadcast::Sender<(Pid, u8)>,
}

/// The exits of all children from the moment at which this value was created or cloned. They arrive only while a method
/// of [`Children`] is waiting.
#[derive(Debug)]
pub(super) struct Exits(broadcast::Receiver<(Pid, u8)>);

impl Exits {
    /// Waits for `pid` to exit and returns its exit code.
    pub(super) async fn wait_for(mut self, pid: Pid) -> u8 {
        loop {
            match self.0.recv().await {
                Ok((exited, code)) if exited == pid => return code,
                Err(RecvError::Closed) => return u8::MAX,
                Ok(_) | Err(RecvError::Lagged(_)) => {}
            }
        }
    }
}

impl Clone for Exits {
    fn clone(&self) -> Self {
        Self(self.0.resubscribe())
    }
}

impl Children {
    /// Installs the `SIGCHLD` handler. Must be called before the first child is spawned.
    pub(crate) fn new() -> io::Result<Self> {
        let exits = broadcast::Sender::new(MAX_QUEUED_EXITS);
        Ok(Self { signals: signal(SignalKind::child())?, watched: HashMap::new(), services: Vec::new(), exits })
    }

    pub(super) fn exits(&self) -> Exits {
        Exits(self.exits.subscribe())
    }

    /// Returns the PIDs of the relay and the forwarder.
    pub(super) fn services(&self) -> impl Iterator<Item = Pid> {
        self.services.iter().map(|(pid, _)| *pid)
    }

    /// Returns the name of a watched process, for messages.
    pub(super) fn name(&self, pid: Pid) -> &'static str {
        self.services.iter().find(|(service, _)| *service == pid).map_or("the app", |(_, name)| name)
    }

    /// Stops the relay and the forwarder.
    pub(super) async fn stop_services(&mut self) {
        for (pid, _) in std::mem::take(&mut self.services) {
            self.stop(pid, SERVICE_STOP_TIMEOUT).await;
        }
    }

    /// Starts the relay, sends it its configuration and the descriptors opened as root, and waits until it has bound
    /// all its ports.
    pub(crate) async fn start_relay(&mut self, config: &GuestConfig, handover: RelayFds) -> Result<(), StartError> {
        // Under Kata, the limit is kata-agent's. If it stays too low, the relay logs a warning.
        let _ = raise_hard_file_limit();

        let spawn_error = |source| StartError::Spawn { name: RELAY, source };
        let text = serde_json::to_vec(&RelayConfig::new(config)).map_err(|error| spawn_error(error.into()))?;
        let groups = group_options(config, config.relay_uid);
        let mut command = unprivileged_command(config.relay_uid, &groups, &[config.relay_program.as_os_str()])
            .map_err(spawn_error)?;
        let (init_end, relay_end) = UnixStream::pair().map_err(spawn_error)?;
        command.env_clear().stdin(OwnedFd::from(relay_end)).stdout(Stdio::piped());
        let mut child = command.spawn().map_err(spawn_error)?;
        let pid = self.watch(child.id());
        self.services.push((pid, RELAY));

        // `command` holds a copy of the relay's end. Close it so that sending to a dead relay fails instead of
        // blocking.
        drop(command);
        handover.send(init_end, &text).map_err(spawn_error)?;
        wait_until_ready(RELAY, child.stdout.take(), config.ready_timeout()).await
    }

    /// Starts the syscall forwarder and waits until it accepts connections from `nova-shim exec`.
    pub(crate) async fn start_forwarder(&mut self, config: &GuestConfig) -> Result<(), StartError> {
        let spawn_error = |source| StartError::Spawn { name: FORWARDER, source };
        let defaults = ForwardConfig::new(config.relay.boot_token, config.relay.link.clone());
        let verdict_timeout_ms = if config.is_service() { POD_VERDICT_TIMEOUT_MS } else { defaults.verdict_timeout_ms };
        let text =
            serde_json::to_vec(&ForwardConfig { host_port: config.syscall_port, verdict_timeout_ms, ..defaults });
        let text = text.map_err(|error| spawn_error(error.into()))?;
        let forward = [config.shim_program.as_os_str(), OsStr::new("forward")];
        let mut command = unprivileged_command(config.relay_uid, &["--inspection"], &forward).map_err(spawn_error)?;
        command.env_clear().stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().map_err(spawn_error)?;
        let pid = self.watch(child.id());
        self.services.push((pid, FORWARDER));
        write_stdin(&mut child, &text).map_err(spawn_error)?;
        wait_until_ready(FORWARDER, child.stdout.take(), config.ready_timeout()).await
    }

    /// Starts the app without waiting for it to become ready.
    pub(crate) fn start_app(&mut self, config: &GuestConfig, trust: Option<&TrustFiles>) -> Result<Pid, StartError> {
        let spawn_error = |source| StartError::Spawn { name: "the app", source };
        let env_json = serde_json::to_vec(&environment(config, trust)).map_err(|error| spawn_error(error.into()))?;
        let mut options = group_options(config, config.app_uid);

        // Pass the environment on stdin. If it were inherited, `LD_PRELOAD` could load app code into `nova-init exec`,
        // which starts as root.
        options.push("--environment".to_owned());
        let mut command = unprivileged_command(config.app_uid, &options, &app_command(config)).map_err(spawn_error)?;
        let mut child = command.env_clear().stdin(Stdio::piped()).spawn().map_err(spawn_error)?;
        let pid = self.watch(child.id());
        write_stdin(&mut child, &env_json).map_err(spawn_error)?;
        Ok(pid)
    }

    /// Waits for any watched process to exit and returns its PID and exit code.
    pub(crate) async fn wait_any(&mut self) -> (Pid, i32) {
        loop {
            self.reap();
            if let Some((pid, code)) = self.watched.iter().find_map(|(pid, code)| Some((*pid, (*code)?))) {
                self.watched.remove(&pid);
                return (pid, code);
            }
            self.signals.recv().await;
        }
    }

    /// Sends `SIGTERM` to a process group, then `SIGKILL` after `grace`.
    pub(crate) async fn stop(&mut self, pid: Pid, grace: Duration) -> Option<i32> {
        self.watched.get(&pid)?;

        // Signal the process directly only if its group is gone: some programs treat a second SIGTERM as a forced
        // shutdown.
        if killpg(pid, Signal::SIGTERM).is_err() {
            let _ = kill(pid, Signal::SIGTERM);
        }

        let Ok(code) = timeout(grace, self.wait_for(pid)).await else { return self.kill(pid).await };

        // Kill any remaining group members, which are now unsupervised.
        let _ = killpg(pid, Signal::SIGKILL);
        Some(code)
    }

    /// Kills a process and its group, and waits for the process to exit.
    pub(crate) async fn kill(&mut self, pid: Pid) -> Option<i32> {
        self.watched.get(&pid)?;
        // The process may have moved to another group.
        let _ = kill(pid, Signal::SIGKILL);
        let _ = killpg(pid, Signal::SIGKILL);
        Some(self.wait_for(pid).await)
    }

    /// Kills all descendants. Only needed in a process guest, since a microVM powers off instead.
    pub(crate) async fn kill_orphans(&mut self) {
        loop {
            self.reap();
            let children = child_pids();
            if children.is_empty() {
                return;
            }

            for pid in children {
                let _ = kill(pid, Signal::SIGKILL);
            }

            self.signals.recv().await;
        }
    }

    async fn wait_for(&mut self, pid: Pid) -> i32 {
        loop {
            self.reap();
            if let Some(&Some(code)) = self.watched.get(&pid) {
                self.watched.remove(&pid);
                return code;
            }
            self.signals.recv().await;
        }
    }

    fn watch(&mut self, pid: u32) -> Pid {
        let pid = Pid::from_raw(pid.cast_signed());
        self.watched.insert(pid, None);
        pid
    }

    fn reap(&mut self) {
        // Unlike nix, rustix can report a process that a real-time signal has killed.
        while let Ok(Some((pid, status))) = wait(WaitOptions::NOHANG) {
            let signaled = status.terminating_signal().map(|signal| i32::from(SIGNAL_BASE) + signal);
            let Some(code) = status.exit_status().or(signaled) else { continue };
            let pid = Pid::from_raw(pid.as_raw_pid());
            if let Some(watched) = self.watched.get_mut(&pid) {
                *watched = Some(code);
            }

            // Fails if there is no receiver.
            let _ = self.exits.send((pid, u8::try_from(code).unwrap_or(u8::MAX)));
        }
    }
}

/// Writes `text` to the child's stdin and closes it.
fn write_stdin(child: &mut Child, text: &[u8]) -> io::Result<()> {
    child.stdin.take().map_or(Ok(()), |mut input| input.write_all(text))
}

async fn wait_until_ready(name: &'static str, stdout: Option<ChildStdout>, limit: Duration) -> Result<(), StartError> {
    let stdout = stdout.ok_or(StartError::NotReady { name, limit })?;
    let ready = pipe::Receiver::from_owned_fd(OwnedFd::from(stdout));
    let mut ready = ready.map_err(|source| StartError::Spawn { name, source })?;
    match timeout(limit, ready.read_u8()).await {
        Ok(Ok(_)) => Ok(()),
        _ => Err(StartError::NotReady { name, limit }),
    }
}

/// Returns the app's command line, wrapped in `nova-shim exec` if syscall supervision is enabled.
fn app_command(config: &GuestConfig) -> Vec<OsString> {
    let command = config.command.iter().map(OsString::from);
    if !config.syscalls {
        return command.collect();
    }

    let forwarder = forwarder_uid(config).to_string();
    let shim = [
        config.shim_program.clone().into_os_string(),
        "exec".into(),
        "--forwarder-uid".into(),
        forwarder.into(),
        "--".into(),
    ];
    shim.into_iter().chain(command).collect()
}

/// Returns the `--group` option that gives a user with `primary_gid` access to the app's sockets, if one is needed.
fn group_options(config: &GuestConfig, primary_gid: Option<u32>) -> Vec<String> {
    let group = config.socket_group().filter(|group| primary_gid.is_some_and(|primary_gid| primary_gid != *group));
    group.map(|group| format!("--group={group}")).into_iter().collect()
}

/// Builds a `nova-init exec` command that runs `command` unprivileged in a new process group.
fn unprivileged_command(
    uid: Option<u32>,
    options: &[impl AsRef<OsStr>],
    command: &[impl AsRef<OsStr>],
) -> io::Result<Command> {
    let mut exec = Command::new(std::env::current_exe()?);
    exec.arg("exec").args(options).process_group(0);
    if let Some(uid) = uid {
        exec.arg("--uid").arg(uid.to_string());
    }
    exec.arg("--").args(command);
    Ok(exec)
}

/// Lists the children of this process. The list is empty if `/proc` belongs to another PID namespace, where the same
/// numbers stand for other processes. The kernel kills the rest when this namespace's first process exits.
fn child_pids() -> Vec<Pid> {
    let id = std::process::id();
    if !fs::read_link("/proc/self").is_ok_and(|own| own.as_os_str() == id.to_string().as_str()) {
        return Vec::new();
    }

    let text = fs::read_to_string(format!("/proc/{id}/task/{id}/children")).unwrap_or_default();
    text.split_whitespace().filter_map(|pid| pid.parse().ok()).map(Pid::from_raw).collect()
}
