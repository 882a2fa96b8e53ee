//! Determines an app's file privileges from the process that requests its start. The app cannot gain more, because
//! `nova-shim exec` sets `no_new_privs`.

use tokio::net::UnixStream;

/// Returns whether the peer can write root-owned files, now or after restoring a saved UID. A peer that cannot be
/// inspected is assumed to be privileged.
pub(super) fn is_privileged(app: &UnixStream) -> bool {
    let pid = app.peer_cred().ok().and_then(|peer| peer.pid());
    let status = pid.and_then(|pid| std::fs::read_to_string(format!("/proc/{pid}/status")).ok());
    status.is_none_or(|status| !is_unprivileged(&status))
}

/// Returns whether `status` shows no root UID and no permitted capabilities.
fn is_unprivileged(status: &str) -> bool {
    let field = |name: &str| status.lines().find_map(|line| line.strip_prefix(name));
    let is_non_root = |uids: &str| uids.split_whitespace().all(|uid| uid != "0");
    let is_empty_set = |capabilities: &str| capabilities.trim().bytes().all(|digit| digit == b'0');
    field("Uid:").is_some_and(is_non_root) && field("CapPrm:").is_some_and(is_empty_set)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_root_uids_and_capabilities() {
        for (uids, capabilities, expected) in [
            ("1000\t1000\t1000\t1000", "0000000000000000", true),
            ("0\t0\t0\t0", "0000000000000000", false),
            ("1000\t1000\t0\t1000", "0000000000000000", false),
            ("1000\t1000\t1000\t1000", "0000000000000002", false),
        ] {
            let status = format!("Name:\tapp\nUid:\t{uids}\nGid:\t0\t0\t0\t0\nCapPrm:\t{capabilities}\nSeccomp:\t0\n");
            assert_eq!(is_unprivileged(&status), expected, "{status}");
        }
        assert!(!is_unprivileged(""), "an unknown status counts as privileged");
    }
}
