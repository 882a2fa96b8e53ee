//! Checks of the local node's [systemd unit](nova_local::host::unit).

use std::path::Path;

use nova_local::host::unit::{self, Manager};
use nova_local::pid_file;

use super::Scope::Optional;
use super::{Check, Outcome, problem};

const WITHOUT_UNIT: &str = "so containers have no memory, CPU or process limits";

pub(super) fn check(home: &Path) -> Vec<Check> {
    let home = home.canonicalize().unwrap_or_default();
    let manager = Manager::find();

    let mut checks = vec![Check::new("systemd unit", Optional, node_unit(&home, manager.is_some()))];
    if let Some(manager) = manager {
        checks.push(Check::new("lingering", Optional, lingering(&manager)));
    }
    checks
}

fn node_unit(home: &Path, has_manager: bool) -> Outcome {
    let pid = pid_file::read(home);
    if let Some(cgroup) = pid.and_then(|pid| unit::cgroup_of_member(home, pid)) {
        return controllers(home, &cgroup);
    }

    if !has_manager {
        return problem(
            format!("systemd with cgroup v2 is not reachable, {WITHOUT_UNIT}"),
            "use microVMs; or on a host with systemd, log in without su (Debian and Ubuntu need dbus-user-session)",
        );
    }
    if pid.is_some() {
        return problem(format!("the node started without one (see node/node.log), {WITHOUT_UNIT}"), "nova node stop");
    }
    Ok("created when the node starts".to_owned())
}

fn controllers(home: &Path, cgroup: &Path) -> Outcome {
    let missing = unit::missing_controllers(cgroup);
    if missing.is_empty() {
        return Ok(unit::name(home));
    }

    problem(
        format!("containers cannot have these limits: {}", missing.join(", ")),
        "boot with cgroup v2 only, and set `Delegate=cpu memory pids` for user@.service",
    )
}

fn lingering(manager: &Manager) -> Outcome {
    if !manager.outlives_logout() {
        return problem(
            "off, so workloads may stop when you log out of a desktop, or if logind has KillUserProcesses=yes",
            "sudo loginctl enable-linger $USER",
        );
    }
    Ok("workloads keep running after logout".to_owned())
}
