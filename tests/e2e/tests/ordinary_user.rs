//! Runs the lab as an ordinary user from a test that runs as root.

use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::Context;
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use nova_e2e::lab::artifacts::Artifacts;

const NOBODY: u32 = 65534;

/// Makes the programs and the microVM tools accessible, and prepares a `nova-scenario` command.
pub(crate) fn lab(subcommand: &str) -> anyhow::Result<Command> {
    let Artifacts { bins, qemu, kernel, modules, vhost_device_vsock, .. } = Artifacts::from_env()?;

    // The build and the tools may be in root's home directory. These mounts end with this thread.
    let none = None::<&str>;
    unshare(CloneFlags::CLONE_NEWNS)?;
    mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none)?;
    mount(Some("tmpfs"), "/srv", Some("tmpfs"), MsFlags::empty(), Some("mode=0755"))?;

    let stage = serde_json::json!({
        "qemu": qemu,
        "kernel": expose(&kernel.context("no kernel")?)?,
        "modules": expose(&modules.context("no modules")?)?,
        "vhost_device_vsock": expose(&vhost_device_vsock.context("no vsock backend")?)?,
    });

    let mut scenario = command(expose(&bins)?.join("nova-scenario"));
    scenario.arg(subcommand).env("NOVA_STAGE", stage.to_string());
    Ok(scenario)
}

/// Prepares any program to run as that user.
pub(crate) fn command(program: impl AsRef<Path>) -> Command {
    let mut command = Command::new(program.as_ref());
    command.env("PATH", "/usr/sbin:/usr/bin").current_dir("/").stderr(Stdio::inherit());
    command.uid(NOBODY).gid(NOBODY);
    command
}

/// Mounts a file or directory below `/srv`, and returns its path there.
fn expose(source: &Path) -> anyhow::Result<PathBuf> {
    let target = Path::new("/srv").join(source.file_name().unwrap_or_default());
    if source.is_dir() {
        std::fs::create_dir(&target)?;
    } else {
        std::fs::write(&target, "")?;
    }

    mount(Some(source), &target, None::<&str>, MsFlags::MS_BIND, None::<&str>)?;
    Ok(target)
}
