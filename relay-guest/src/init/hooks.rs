//! The hooks that run nova in an unmodified Kata Containers guest. See `docs/node/kata.md`.
//!
//! Kata shares nova's program directory with the guest (`sandbox_bind_mounts`). kata-agent runs the files in its
//! `prestart` subdirectory before each container, first the pause container (`guest_hook_path`).
//!
//! ```text
//! kata-agent -> nova-init prestart -> nova-init watchdog -> nova-init --config vsock:15079 -> relay, forwarder
//!               returns at once       powers off when the service ends
//! ```
//!
//! Kata ignores a failed hook. Containers still cannot start then, because the node agent's push fails.
//!
//! The files in `poststop` run after each container. The pause container ends last, and Kata then destroys the VM
//! without telling its services. That hook therefore waits until the relay has delivered the containers' data.

use std::convert::Infallible;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use nix::libc::O_NOCTTY;
use nix::sys::stat::{Mode, umask};
use nova_proto::link::CONFIG_PORT;
use rustix::mount::mount_bind;
use serde::Deserialize;

use super::mounts;
use super::source::PushAddress;
use crate::relay::flush;

/// The guest's mount point for everything that Kata shares from the node.
const KATA_SHARED_DIR: &str = "/run/kata-containers/shared/containers";
/// A second mount of the programs. The relay is unprivileged, and only root can enter Kata's directory.
const BIN_DIR: &str = "/run/nova/bin";
/// Holds the ID of the pause container.
const SANDBOX_ID_FILE: &str = "/run/nova/sandbox-id";

/// An error of a hook or the watchdog.
#[derive(Debug, thiserror::Error)]
pub enum HookError {
    /// The program was started on another kind of machine, which the watchdog must never power off.
    #[error("this command is for kata-agent, which runs it inside a guest; see docs/node/kata.md")]
    NotInGuest,
    #[error("some connections were still open when the pod ended, and may have lost their last data")]
    NotFlushed,
    #[error("failed to {operation}: {source}")]
    Io { operation: &'static str, source: io::Error },
}

/// The [state](https://github.com/opencontainers/runtime-spec/blob/main/runtime.md#state) on a hook's standard input.
#[derive(Deserialize)]
struct ContainerState {
    id: String,
}

/// Starts the watchdog in the background, unless the hook of an earlier container has done so.
///
/// # Errors
/// Fails outside a Kata guest, and if the guest's kernel is older than Linux 5.11.
pub fn run_prestart() -> Result<(), HookError> {
    let program = own_path_below(KATA_SHARED_DIR)?;
    let shared_dir = program.ancestors().nth(2).ok_or(HookError::NotInGuest)?;

    let container = read_state()?;

    // The pause container's hook returns before any other starts.
    if Path::new(BIN_DIR).exists() {
        return Ok(());
    }

    umask(Mode::S_IWGRP | Mode::S_IWOTH);
    fs::create_dir_all(BIN_DIR).map_err(failed_to("create the program directory"))?;
    mount_bind(shared_dir, BIN_DIR).map_err(failed_to("mount the programs"))?;
    fs::write(SANDBOX_ID_FILE, container.id).map_err(failed_to("record the pause container"))?;

    // Containers of Guaranteed pods have -997, so the kernel would kill nova before them. Descendants inherit the value.
    fs::write("/proc/self/oom_score_adj", "-1000").map_err(failed_to("set oom_score_adj"))?;

    // kata-agent waits until the hook's output is closed, and its pipes to the container are inheritable.
    crate::sys::close_inherited_fds_on_exec().map_err(failed_to("close inherited descriptors"))?;

    let mut watchdog = Command::new(Path::new(BIN_DIR).join("nova-init"));
    watchdog.arg("watchdog").current_dir("/").process_group(0);
    watchdog.stdin(Stdio::null()).stdout(Stdio::null()).stderr(console());
    watchdog.spawn().map_err(failed_to("start the watchdog"))?;
    Ok(())
}

/// After the pause container, waits for up to five seconds until the relay's connections have closed.
///
/// # Errors
/// Fails outside a Kata guest, if the relay does not run, and if connections remain.
pub fn run_poststop() -> Result<(), HookError> {
    own_path_below(KATA_SHARED_DIR)?;
    let container = read_state()?;

    // Any other container may have neighbours whose connections stay open.
    let sandbox_id = fs::read_to_string(SANDBOX_ID_FILE).map_err(failed_to("identify the pause container"))?;
    if container.id != sandbox_id {
        return Ok(());
    }

    let is_flushed = flush::request().map_err(failed_to("wait for the relay"))?;
    if is_flushed { Ok(()) } else { Err(HookError::NotFlushed) }
}

/// Runs the service and then powers off, so that no container can take over the relay's port.
///
/// The service powers off by itself if the relay exits, but cannot do so if it crashes or is killed.
///
/// # Errors
/// Fails unless [`run_prestart`] has started this process.
pub fn run_watchdog() -> Result<Infallible, HookError> {
    let program = own_path_below(BIN_DIR)?;
    let address = PushAddress::Vsock(CONFIG_PORT);

    let message = match Command::new(program).arg(format!("--config={address}")).status() {
        Ok(status) => format!("nova-init: the service has ended ({status}); powering off\n"),
        Err(error) => format!("nova-init: failed to start the service: {error}; powering off\n"),
    };

    // A broken console must not keep the VM running.
    let _ = io::stderr().write_all(message.as_bytes());
    mounts::power_off().map_err(failed_to("power off"))
}

fn read_state() -> Result<ContainerState, HookError> {
    serde_json::from_reader(io::stdin().lock()).map_err(failed_to("read the container's state"))
}

fn own_path_below(dir: &str) -> Result<PathBuf, HookError> {
    let program = std::env::current_exe().map_err(failed_to("locate nova-init"))?;
    if program.starts_with(dir) { Ok(program) } else { Err(HookError::NotInGuest) }
}

/// Opens the VM's console, which Kata logs in debug mode. In other modes, the guest may have none.
fn console() -> Stdio {
    match File::options().write(true).custom_flags(O_NOCTTY).open("/dev/console") {
        Ok(console) => console.into(),
        Err(_) => Stdio::null(),
    }
}

fn failed_to<E: Into<io::Error>>(operation: &'static str) -> impl FnOnce(E) -> HookError {
    move |source| HookError::Io { operation, source: source.into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hook_refuses_to_run_on_node() {
        assert!(matches!(run_prestart(), Err(HookError::NotInGuest)));
        assert!(matches!(run_poststop(), Err(HookError::NotInGuest)));
    }
}
