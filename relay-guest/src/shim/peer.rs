//! What an app may do to files, by the process that asks for it to start. What that one starts may do no more: `exec` sets `no_new_privs`.

use tokio::net::UnixStream;

/// Whether it can write files of root, now or as soon as it changes its user back. So it is said of whoever cannot be looked at, too.
pub(super) fn is_privileged(app: &UnixStream) -> bool {
    let pid = app.peer_cred().ok().and_then(|peer| peer.pid());
    let status = pid.and_then(|pid| std::fs::read_to_string(format!("/proc/{pid}/status")).ok());
    status.is_none_or(|status| !is_unprivileged(&status))
}

/// None of its users is root, and it has no capability.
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
        assert!(!is_unprivileged(""), "nothing is known of it");
    }
}
