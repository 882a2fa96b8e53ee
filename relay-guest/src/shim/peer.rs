//! What an app may do to files, by the process that asks for it to start. What that one starts may do no more: `exec` sets `no_new_privs`.

use tokio::net::UnixStream;

/// Whether it can write files of root, now or as soon as it changes its user back. So it is said of whoever cannot be looked at, too.
pub(super) fn is_privileged(app: &UnixStream) -> bool {
    let process = app.peer_cred().ok().and_then(|peer| peer.pid());
    let status = process.and_then(|process| std::fs::read_to_string(format!("/proc/{process}/status")).ok());
    status.is_none_or(|status| !is_ordinary(&status))
}

/// None of its users is root, and it has no capability.
fn is_ordinary(status: &str) -> bool {
    let field = |name: &str| status.lines().find_map(|line| line.strip_prefix(name));
    let is_no_root = |users: &str| users.split_whitespace().all(|user| user != "0");
    let has_none = |capabilities: &str| capabilities.trim().bytes().all(|digit| digit == b'0');
    field("Uid:").is_some_and(is_no_root) && field("CapPrm:").is_some_and(has_none)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_user_without_any_privilege_cannot_write_files_of_root() {
        for (users, capabilities, wanted) in [
            ("1000\t1000\t1000\t1000", "0000000000000000", true),
            ("0\t0\t0\t0", "0000000000000000", false),
            ("1000\t1000\t0\t1000", "0000000000000000", false),
            ("1000\t1000\t1000\t1000", "0000000000000002", false),
        ] {
            let status = format!("Name:\tapp\nUid:\t{users}\nGid:\t0\t0\t0\t0\nCapPrm:\t{capabilities}\nSeccomp:\t0\n");
            assert_eq!(is_ordinary(&status), wanted, "{status}");
        }
        assert!(!is_ordinary(""), "nothing is known of it");
    }
}
