//! Support for hosts on which AppArmor restricts user namespaces, as Ubuntu 24.04 does.

use std::fs;
use std::path::Path;

use anyhow::{Context, ensure};
use nix::unistd::geteuid;

use crate::test::HostRequirement::UserNamespaces;
use crate::{report, sudo};

const SYSCTL: &str = "/proc/sys/kernel/apparmor_restrict_unprivileged_userns";
/// The prefixes to which `deploy/apparmor/nova-runtime` applies. Only root can write to them.
const PREFIXES: [&str; 2] = ["/usr", "/usr/local"];

pub(crate) fn restricts_user_namespaces() -> bool {
    fs::read_to_string(SYSCTL).is_ok_and(|value| value.trim() == "1")
}

/// Returns whether nova's profile applies to an installation in `prefix`.
pub(crate) fn covers(prefix: &Path) -> bool {
    PREFIXES.map(Path::new).contains(&prefix)
}

/// Lifts the restriction for this process and its descendants, or prints a warning. Call it before starting a thread.
///
/// nova's own profile cannot cover the programs in a build directory, because the user can replace them.
pub(crate) fn exempt_this_run() {
    if geteuid().is_root() || !restricts_user_namespaces() || UserNamespaces.check().is_ok() {
        return;
    }

    eprintln!("AppArmor restricts user namespaces; using sudo to allow them for this run only");
    if let Err(error) = enter_temporary_profile() {
        eprintln!("warning: {error:#}");
    }
}

fn enter_temporary_profile() -> anyhow::Result<()> {
    ensure!(sudo::is_available(), "failed to run sudo");

    let pid = std::process::id().to_string();
    let name = format!("nova-xtask-{pid}");
    let mut load = sudo::command("sh");
    load.args(["-c", include_str!("exempt.sh"), "exempt.sh", &name, &pid]);
    report::quiet(&mut load).context("failed to load a temporary AppArmor profile")?;

    fs::write("/proc/thread-self/attr/apparmor/current", format!("changeprofile {name}"))
        .with_context(|| format!("failed to enter the AppArmor profile {name}"))
}
