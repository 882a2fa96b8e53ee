//! Prepares a node for nova pods, and undoes that. Both run in the DaemonSet's init container and can be repeated.
//!
//! ```text
//! /var/lib/nova/releases/HASH/       the image's binaries; `current` links to the newest      release
//! /var/lib/nova/kata/                Kata's shim and configuration, which the agent updates   kata
//! /etc/cni/nova.d/, CNI_BIN/nova-cni the network of nova's handlers
//! /etc/containerd/conf.d/nova.toml   the handlers and NRI                                     containerd, drop_in
//! /etc/containerd/config.toml        one entry in `imports`, if needed                        imports
//! ```

mod containerd;
mod drop_in;
mod fs;
mod imports;
pub(crate) mod kata;
mod release;

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use nova_kata::cni::SUPERVISOR_NETNS;
use rustix::mount::{UnmountFlags, unmount};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;

use self::containerd::Containerd;
use self::drop_in::{CNI_CONF_DIR, EffectiveConfig};
use self::release::Release;
use crate::read_only::ReadOnlyMounts;
use crate::{host, paths};

/// A JSON array with the result of [`seccomp_handlers`].
const SECCOMP_HANDLERS: &str = "/var/lib/nova/install/seccomp-handlers.json";
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Everything that `install` and the agent keep in [`paths::STATE`]. The `nova` command keeps root's own secrets and
/// workloads there too, and those must survive.
const STATE_ENTRIES: [&str; 12] = [
    "a",
    "b",
    "audit-export",
    "cache",
    "dedicated",
    "syscalls",
    "recordings",
    "kata",
    "current",
    "previous",
    "releases",
    "install",
];

/// Options of both `install` and `uninstall`.
#[derive(Debug, clap::Args)]
#[group(skip)]
pub(crate) struct Options {
    #[command(flatten)]
    containerd: Containerd,
    /// Add the handler nova-runc
    #[arg(long)]
    runc: bool,
    /// Add the handler nova, which works once the node has Kata
    #[arg(long)]
    kata: bool,
}

/// Installs the running image's binaries on the host and configures containerd.
pub(crate) fn install(options: &Options) -> anyhow::Result<()> {
    nova_daemon::logging::init()?;

    let program = std::env::current_exe()?;
    let bin_dir = program.parent().context("the executable has no directory")?;
    let release = Release::open(bin_dir)?;

    host::run(|| {
        options.containerd.check_version()?;
        let config = options.containerd.effective_config()?;
        release.install(Path::new(paths::STATE))?;

        let handlers = serde_json::to_string(&config.seccomp_handlers()?)?;
        fs::write(Path::new(SECCOMP_HANDLERS), Some(&handlers))?;

        // Before the handlers, because containerd gives their pods the default network if it has no other.
        install_cni(&config)?;
        let kata = if options.kata { Some(kata::handler()) } else { None };
        options.containerd.configure(&config.drop_in(options.runc, kata))?;

        let references = release::references()?;
        release::prune(Path::new(paths::STATE), &references)
    })?
}

/// Removes everything that [`install`] and the agent have left on the host.
pub(crate) fn uninstall(options: &Options) -> anyhow::Result<()> {
    nova_daemon::logging::init()?;
    host::run(|| {
        stop_children()?;

        // First, because containerd exits if a handler's CNI directory disappears.
        options.containerd.restore()?;

        // A node whose containerd is unsupported never got this far.
        if Path::new(CNI_CONF_DIR).exists() {
            let config = options.containerd.effective_config()?;
            let plugin = cni_plugin(&config)?;
            fs::remove(&plugin)?;
        }
        fs::remove(Path::new(CNI_CONF_DIR))?;

        remove_network_namespaces()?;
        ReadOnlyMounts::new(paths::READ_ONLY).clear()?;
        fs::remove(Path::new(paths::RUN))?;

        for name in STATE_ENTRIES {
            fs::remove(&Path::new(paths::STATE).join(name))?;
        }
        fs::remove_if_empty(Path::new(paths::STATE))
    })?
}

/// Returns the containerd handlers that gave their containers a default seccomp profile when [`install`] last ran.
pub(crate) fn seccomp_handlers() -> anyhow::Result<Vec<String>> {
    let remedy = || format!("{SECCOMP_HANDLERS} is missing or invalid; delete the agent's pod to write it again");
    let text = fs::read(Path::new(SECCOMP_HANDLERS))?.with_context(remedy)?;
    serde_json::from_str(&text).with_context(remedy)
}

fn install_cni(config: &EffectiveConfig) -> anyhow::Result<()> {
    let network = json!({"cniVersion": "1.0.0", "name": "nova", "plugins": [{
        "type": "nova-cni",
        "delegate": {"confDir": config.cni_conf_dir()?},
        "capabilities": {"portMappings": true, "bandwidth": true, "dns": true, "io.kubernetes.cri.pod-annotations": true},
    }]});

    let target = Path::new(paths::CURRENT_RELEASE).join("nova-cni");
    fs::write(&Path::new(CNI_CONF_DIR).join("10-nova.conflist"), Some(&format!("{network:#}\n")))?;
    fs::replace(&cni_plugin(config)?, |temporary| symlink(&target, temporary))
}

fn cni_plugin(config: &EffectiveConfig) -> anyhow::Result<PathBuf> {
    Ok(Path::new(config.cni_bin_dir()?).join("nova-cni"))
}

/// Kills the supervisors and the agent's other children, which no longer serve any pod, and removes their cgroup.
fn stop_children() -> anyhow::Result<()> {
    let deadline = Instant::now() + STOP_TIMEOUT;
    for cgroup in host::children_cgroups()? {
        while let Some(pids) = fs::read(&cgroup.join("cgroup.procs"))? {
            for pid in pids.lines().filter_map(|pid| Pid::from_raw(pid.parse().ok()?)) {
                // It may have exited. If not, the removal fails.
                let _ = kill_process(pid, Signal::KILL);
            }

            if let Err(error) = std::fs::remove_dir(&cgroup) {
                ensure!(Instant::now() < deadline, "failed to remove the cgroup {}: {error}", cgroup.display());
                std::thread::sleep(POLL_INTERVAL);
            }
        }
    }

    Ok(())
}

/// Removes the supervisors' namespace, and any outer namespaces of pods that were never torn down.
fn remove_network_namespaces() -> anyhow::Result<()> {
    let outer_prefix = format!("{SUPERVISOR_NETNS}-");
    for path in fs::list(Path::new("/run/netns"))? {
        if path == Path::new(SUPERVISOR_NETNS) || path.to_string_lossy().starts_with(&outer_prefix) {
            // If it stays mounted, the removal reports that.
            let _ = unmount(&path, UnmountFlags::DETACH);
            fs::remove(&path)?;
        }
    }

    Ok(())
}
