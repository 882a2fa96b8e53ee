//! Different parts of the node have nothing in common: who has another one's user could read its memory and open its sockets, and who is in
//! another one's network could take its address.

use crate::children::IdRange;
use crate::cli::{GuestKind, RunOptions};

/// Refuses ranges of users that reach into each other, or to somebody who has a name on the command line, and dedicated supervisors behind a
/// switch without addresses of their own.
///
/// # Errors
/// The first mistake, and what to do.
pub(crate) fn check(options: &RunOptions) -> Result<(), String> {
    let ranges =
        [("--vmm-users", options.children.vmm_users), ("--dedicated-users", options.supervisors.dedicated_users)];
    let ranges: Vec<(&str, IdRange)> = ranges.into_iter().filter_map(|(name, range)| Some((name, range?))).collect();
    if let [(first_flag, first), (second_flag, second)] = ranges[..]
        && first.overlaps(&second)
    {
        return Err(format!("{first_flag} and {second_flag} have users in common: give each a range of its own"));
    }
    let supervisor_ids = options.dedicated.iter().flat_map(|instance| [instance.uid, instance.gid]);
    let supervisor_ids: Vec<u32> = supervisor_ids.chain(options.supervisor_uid.iter().copied()).chain(options.supervisor_gid).collect();
    for (name, range) in &ranges {
        if let Some(conflict) = supervisor_ids.iter().find(|id| range.contains(**id)) {
            return Err(format!("{name} has {conflict}, which is a supervisor's already: choose another range"));
        }
        if !nix::unistd::geteuid().is_root() {
            return Err(format!("{name} needs root: only root can start programs as somebody else"));
        }
    }
    if options.children.vmm_users.is_some() && options.guests != GuestKind::Microvm {
        return Err("--vmm-users is for microVMs: remove it, or start them with --guests microvm".to_owned());
    }
    if options.switch.bridge.is_some()
        && options.supervisors.dedicated_config.is_some()
        && options.switch.dedicated_ip.is_none()
    {
        return Err(
            "--ovs-dedicated-ip is missing: behind the switch each dedicated supervisor has an address".to_owned()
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
            return Err("no options".to_owned());
        };
        check(&options)
    }

    #[test]
    fn rejects_overlapping_user_ranges() {
        assert_eq!(check_args(&[]), Ok(()));
        let dedicated = ["--dedicated-config", "t", "--dedicated-dir", "d", "--dedicated-users", "500-600"];
        for (extra, expected) in [
            (vec!["--vmm-users", "600-700"], "in common"),
            (vec!["--supervisor-uid", "550"], "has 550"),
            (vec!["--dedicated", "a=7:600:/s"], "has 600"),
        ] {
            let error = check_args(&[&dedicated[..], &extra[..]].concat()).expect_err("refused");
            assert!(error.contains(expected), "{error}");
        }
        assert!(check_args(&["--vmm-users", "600-700", "--guests", "process"]).is_err());
    }

    #[test]
    fn requires_dedicated_ip_with_switch() {
        let switch_args = ["--ovs-bridge", "b", "--ovs-gateway-mac", "m", "--ovs-resolver", "10.64.99.53"];
        let dedicated = [&switch_args[..], &["--dedicated-config", "t", "--dedicated-dir", "d"]].concat();
        assert_eq!(check_args(&switch_args), Ok(()));
        assert!(check_args(&dedicated).expect_err("refused").contains("--ovs-dedicated-ip"));
        assert_eq!(check_args(&[&dedicated[..], &["--ovs-dedicated-ip", "10.64.99.130"]].concat()), Ok(()));
    }
}
