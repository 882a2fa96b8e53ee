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
    if let [(one, first), (other, second)] = ranges[..]
        && first.overlaps(&second)
    {
        return Err(format!("{one} and {other} have users in common: give each a range of its own"));
    }
    let named = options.dedicated.iter().flat_map(|own| [own.uid, own.gid]);
    let named: Vec<u32> = named.chain(options.supervisor_uid.iter().copied()).chain(options.supervisor_gid).collect();
    for (name, range) in &ranges {
        if let Some(taken) = named.iter().find(|id| range.contains(**id)) {
            return Err(format!("{name} has {taken}, which is a supervisor's already: choose another range"));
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

    fn checked(more: &[&str]) -> Result<(), String> {
        let start = ["nova-agent", "run", "--placements", "p", "--control-socket", "c", "--guest-root", "g"];
        let Ok(Cli { command: Command::Run(options) }) = Cli::try_parse_from(start.iter().chain(more)) else {
            return Err("no options".to_owned());
        };
        check(&options)
    }

    #[test]
    fn users_of_vmms_and_of_supervisors_are_never_the_same() {
        assert_eq!(checked(&[]), Ok(()));
        let own = ["--dedicated-config", "t", "--dedicated-dir", "d", "--dedicated-users", "500-600"];
        for (more, told) in [
            (vec!["--vmm-users", "600-700"], "in common"),
            (vec!["--supervisor-uid", "550"], "has 550"),
            (vec!["--dedicated", "a=7:600:/s"], "has 600"),
        ] {
            let refused = checked(&[&own[..], &more[..]].concat()).expect_err("refused");
            assert!(refused.contains(told), "{refused}");
        }
        assert!(checked(&["--vmm-users", "600-700", "--guests", "process"]).is_err());
    }

    #[test]
    fn no_dedicated_supervisor_is_behind_a_switch_without_an_address() {
        let behind = ["--ovs-bridge", "b", "--ovs-gateway-mac", "m", "--ovs-resolver", "10.64.99.53"];
        let own = [&behind[..], &["--dedicated-config", "t", "--dedicated-dir", "d"]].concat();
        assert_eq!(checked(&behind), Ok(()));
        assert!(checked(&own).expect_err("refused").contains("--ovs-dedicated-ip"));
        assert_eq!(checked(&[&own[..], &["--ovs-dedicated-ip", "10.64.99.130"]].concat()), Ok(()));
    }
}
