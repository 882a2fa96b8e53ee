//! Starts the daemon in the background, or a process that serves one call.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};

use crate::admin::Instance;
use crate::audit_budget::{self, AuditBudgetError};
use crate::disk;
use crate::home::{self, Home};
use crate::host::unit::{self, Manager, UnitError};
use crate::host::{self, HostError};
use crate::network::{NetworkError, NetworkSettings};

/// The only variables that the daemons inherit. The rest of the environment may hold secrets.
const INHERITED_VARIABLES: [&str; 6] =
    ["NOVA_KERNEL", "NOVA_PATH", "RUST_LOG", "SSL_CERT_FILE", "SSL_CERT_DIR", "TMPDIR"];
/// Runs its arguments once standard input closes, so that the daemon starts nothing outside its unit.
const DELAY_SCRIPT: &str = r#"read -r _; exec "$@" < /dev/null"#;

/// A failure to run a process of the node.
#[derive(Debug, thiserror::Error)]
pub(super) enum SpawnError {
    #[error("failed to start the node: {cause}")]
    Execute { cause: io::Error },
    #[error("`nova node call` failed: {0}")]
    Call(ExitStatus),
    #[error(transparent)]
    Network(#[from] NetworkError),
    #[error(transparent)]
    AuditBudget(#[from] AuditBudgetError),
    #[error(transparent)]
    Host(#[from] HostError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Starts `nova node run`, with `node/node.log` as its output. Where systemd runs, it gets its own [unit](mod@unit).
pub(super) fn spawn(home: &Home) -> Result<Child, SpawnError> {
    disk::adjust_reserves(home);

    // Supervisors outlive a killed daemon, and keep their configuration.
    if !Instance::shared(home).is_listening() {
        NetworkSettings::capture(home)?;
        audit_budget::capture(home)?;
    }

    let mut log = File::options().create(true).append(true).open(home.join("node/node.log"))?;

    let mut daemon = host::as_root(std::env::current_exe()?)?;
    daemon.args(["node", "run"]);

    let mut command = background_command(home, Path::new("/bin/sh"), &log)?;
    command.args(["-c", DELAY_SCRIPT, "sh"]).arg(daemon.get_program()).args(daemon.get_args());
    let mut child = command.stdin(Stdio::piped()).spawn().map_err(|cause| SpawnError::Execute { cause })?;

    // A node without a unit refuses limits for containers, and `nova doctor` reports it.
    if let Err(error) = move_to_unit(home, child.id(), &log) {
        let _ = writeln!(log, "nova: warning: failed to set up the node's systemd unit: {error}");
    }

    drop(child.stdin.take());
    Ok(child)
}

/// Passes a request to `nova node call`, and returns its response. This needs no free space.
pub(super) fn call(home: &Home, request: &[u8]) -> Result<Vec<u8>, SpawnError> {
    let mut command = Command::new(std::env::current_exe()?);
    command.arg0("nova").args(["node", "call"]).env(home::VARIABLE, home.dir());
    command.stdin(Stdio::piped()).stdout(Stdio::piped());

    let mut child = command.spawn().map_err(|cause| SpawnError::Execute { cause })?;
    if let Some(mut input) = child.stdin.take() {
        // This fails if the process has exited, and its status then says more.
        let _ = input.write_all(request);
    }

    let output = child.wait_with_output()?;
    if output.status.success() { Ok(output.stdout) } else { Err(SpawnError::Call(output.status)) }
}

fn move_to_unit(home: &Home, pid: u32, log: &File) -> Result<(), UnitError> {
    let Some(manager) = Manager::find() else { return Ok(()) };
    let cgroup = manager.adopt(home.dir(), pid)?;

    if !manager.outlives_logout() && unit::is_in_login_session() {
        let mut holder = background_command(home, &std::env::current_exe()?, log)?;
        holder.arg0("nova").args(["node", "hold-session"]).arg(&cgroup);
        holder.spawn().map_err(|cause| UnitError::HoldSession { cause })?;
    }

    unit::divide(&cgroup, pid).map_err(|cause| UnitError::Divide { cgroup, cause })
}

fn background_command(home: &Home, program: &Path, log: &File) -> Result<Command, HostError> {
    let inherited = INHERITED_VARIABLES.into_iter().filter_map(|name| Some((name, std::env::var_os(name)?)));

    let mut command = Command::new(program);
    command.current_dir("/").env_clear().envs(inherited);
    command.env(home::VARIABLE, home.dir()).env("PATH", host::joined_search_path()?);
    command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log.try_clone()?);
    Ok(command)
}
