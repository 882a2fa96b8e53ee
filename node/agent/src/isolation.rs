//! Checks that the node's components are isolated from each other. Sharing a UID would expose
//! memory and sockets, and sharing a network would allow address takeover.

use crate::children::IdRange;
use crate::cli::{GuestKind, RunOptions};

/// Rejects UID ranges that overlap each other or a supervisor's ID, and dedicated supervisors that
/// are attached to the switch without their own addresses.
pub(crate) fn check(options: &RunOptions) -> Result<(), String> {
    let ranges =
        [("--vmm-users", options.children.vmm_users), ("--dedicated-users", options.supervisors.dedicated_users)];
    let ranges: Vec<(&str, IdRange)> = ranges.into_iter().filter_map(|(name, range)| Some((name, range?))).collect();
    if let [(first_flag, first), (second_flag, second)] = ranges[..]
        && first.overlaps(&second)
    {
        return Err(format!("{first_flag} and {second_flag} overlap: use disjoint ranges"));
    }
    let supervisor_ids = options.dedicated.iter().flat_map(|instance| [instance.uid, instance.gid]);
    let supervisor_ids: Vec<u32> =
        supervisor_ids.chain(options.supervisor_uid.iter().copied()).chain(options.supervisor_gid).collect();
    for (name, range) in &ranges {
        if let Some(conflict) = supervisor_ids.iter().find(|id| range.contains(**id)) {
            return Err(format!(
                "{name} includes {conflict}, which is already used by a supervisor: choose another range"
            ));
        }
        if !nix::unistd::geteuid().is_root() {
            return Err(format!("{name} requires root in order to start processes as other users"));
        }
    }
    if options.children.vmm_users.is_some() && options.guests != GuestKind::Microvm {
        return Err("--vmm-users only applies to microVMs: remove it, or use --guests microvm".to_owned());
    }
    if options.switch.bridge.is_some()
        && options.supervisors.dedicated_config.is_some()
        && options.switch.dedicated_ip.is_none()
    {
        return Err(
            "--ovs-dedicated-ip is required: each dedicated supervisor on the switch needs its own address".to_owned()
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::cli::{Cli, Command};

    fn check_args(extra: &[&str]) -> Result<(), String> {
        let base = ["nova-agent", "run", "--placements", "p", "--control-socket", "c", "--guest-root", "g"];
        let Ok(Cli { command: Command::Run(options) }) = Cli::try_parse_from(base.iter().chain(extra)) else {
            return Err("invalid arguments".to_owned());
        };
        check(&options)
    }

    #[test]
    fn rejects_overlapping_user_ranges() {
        assert_eq!(check_args(&[]), Ok(()));
        let dedicated = ["--dedicated-config", "t", "--dedicated-dir", "d", "--dedicated-users", "500-600"];
        for (extra, expected) in [
            (vec!["--vmm-users", "600-700"], "overlap"),
            (vec!["--supervisor-uid", "550"], "includes 550"),
            (vec!["--dedicated", "a=7:600:/s"], "includes 600"),
        ] {
            let error = check_args(&[&dedicated[..], &extra[..]].concat()).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
        assert!(check_args(&["--vmm-users", "600-700", "--guests", "process"]).is_err());
    }

    #[test]
    fn requires_dedicated_ip_with_switch() {
        let switch_args = ["--ovs-bridge", "b", "--ovs-gateway-mac", "m", "--ovs-resolver", "10.64.99.53"];
        let dedicated = [&switch_args[..], &["--dedicated-config", "t", "--dedicated-dir", "d"]].concat();
        assert_eq!(check_args(&switch_args), Ok(()));
        assert!(check_args(&dedicated).unwrap_err().contains("--ovs-dedicated-ip"));
        assert_eq!(check_args(&[&dedicated[..], &["--ovs-dedicated-ip", "10.64.99.130"]].concat()), Ok(()));
    }
}
