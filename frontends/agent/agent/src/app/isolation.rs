//! Checks that the node's components are isolated from each other. Sharing a UID would expose memory and sockets, and
//! sharing a network would allow address takeover.

use nova_launcher::KATA_USERS;

use crate::children::IdRange;
use crate::cli::RunOptions;

/// A combination of options that would weaken isolation or have no effect.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum IsolationError {
    #[error("--vmm-users and --dedicated-users overlap: use disjoint ranges")]
    Overlap,
    #[error("{flag} includes {id}, which is already used by a supervisor: choose another range")]
    SupervisorId { flag: &'static str, id: u32 },
    #[error("{0} includes IDs from {first} on, which Kata's VMMs use: choose another range", first = KATA_USERS.start)]
    KataUsers(&'static str),
    #[error("{0} requires root in order to start processes as other users")]
    NotRoot(&'static str),
    #[error("--vmm-users only applies to microVMs: remove it, or use --guests microvm")]
    NotMicrovm,
    #[error("--ovs-dedicated-ip is required: each dedicated supervisor on the switch needs its own address")]
    NoDedicatedIp,
    #[error("jailed supervisors share one user: unset dedicated_users or jail_supervisors")]
    JailedUsers,
}

/// Rejects UID ranges that overlap each other or a supervisor's ID, and dedicated supervisors that are attached to the
/// switch without their own addresses.
pub(crate) fn check(options: &RunOptions) -> Result<(), IsolationError> {
    let mut ranges: Vec<(&str, IdRange)> = Vec::new();
    if let Some(range) = options.children.vmm_users {
        ranges.push(("--vmm-users", range));
    }
    if let Some(range) = options.supervisors.dedicated_users {
        ranges.push(("--dedicated-users", range));
    }

    if let [(_, first), (_, second)] = ranges[..]
        && first.overlaps(&second)
    {
        return Err(IsolationError::Overlap);
    }

    let supervisor_ids: Vec<u32> = options.supervisor_uid.iter().copied().chain(options.supervisor_gid).collect();
    for (flag, range) in ranges {
        if let Some(&id) = supervisor_ids.iter().find(|id| range.contains(**id)) {
            return Err(IsolationError::SupervisorId { flag, id });
        }
        if range.overlaps(&IdRange { first: KATA_USERS.start, last: KATA_USERS.end - 1 }) {
            return Err(IsolationError::KataUsers(flag));
        }
        if !nix::unistd::geteuid().is_root() {
            return Err(IsolationError::NotRoot(flag));
        }
    }

    if options.supervisors.jail_supervisors && options.supervisors.dedicated_users.is_some() {
        return Err(IsolationError::JailedUsers);
    }

    if options.children.vmm_users.is_some() && !options.guests.starts_vmms() {
        return Err(IsolationError::NotMicrovm);
    }

    if options.switch.bridge.is_some()
        && options.supervisors.dedicated_config.is_some()
        && options.switch.dedicated_ip.is_none()
    {
        return Err(IsolationError::NoDedicatedIp);
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::cli::{Cli, Command};

    fn check_args(extra: &[&str]) -> Result<(), IsolationError> {
        let base = ["nova-agent", "run", "--placements", "p", "--control-socket", "c", "--guest-root", "g"];
        let Ok(Cli { command: Command::Run(options) }) = Cli::try_parse_from(base.iter().chain(extra)) else {
            panic!("invalid arguments");
        };
        check(&options)
    }

    #[test]
    fn rejects_overlapping_user_ranges() {
        assert_eq!(check_args(&[]), Ok(()));
        let dedicated = ["--dedicated-config", "t", "--dedicated-dir", "d", "--dedicated-users", "500-600"];
        for (extra, expected) in [
            (vec!["--vmm-users", "600-700"], "overlap"),
            (vec!["--vmm-users", "2000000000-2102000000"], "Kata"),
            (vec!["--supervisor-uid", "550"], "includes 550"),
            (vec!["--supervisor-gid", "600"], "includes 600"),
        ] {
            let error = check_args(&[&dedicated[..], &extra[..]].concat()).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }

        assert!(check_args(&["--vmm-users", "600-700", "--guests", "process"]).is_err());
    }

    #[test]
    fn requires_dedicated_ip_with_switch() {
        let switch_args = ["--ovs-bridge", "b", "--ovs-gateway-mac", "m", "--ovs-resolver", "10.64.99.53"];
        let dedicated = [&switch_args[..], &["--dedicated-config", "t", "--dedicated-dir", "d"]].concat();
        assert_eq!(check_args(&switch_args), Ok(()));
        assert_eq!(check_args(&dedicated), Err(IsolationError::NoDedicatedIp));
        assert_eq!(check_args(&[&dedicated[..], &["--ovs-dedicated-ip", "10.64.99.130"]].concat()), Ok(()));
    }
}
