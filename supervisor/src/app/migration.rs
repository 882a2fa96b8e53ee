//! Whether the kernel hands callers over whom a listener has not accepted.

use std::fs;
use std::time::SystemTime;

use nova_daemon::part::Component;

use crate::net::listen::TCP_MIGRATE_REQ_PATH;

/// Warns where it resets them instead. One instance notices it as well: a port that changes gets listeners of its own.
pub(super) struct TcpMigrationCheck;

impl Component for TcpMigrationCheck {
    fn name(&self) -> String {
        "migration of callers".to_owned()
    }

    fn warnings(&self, _now: SystemTime) -> Vec<String> {
        let is_off = fs::read_to_string(TCP_MIGRATE_REQ_PATH).is_ok_and(|value| value.trim() == "0");
        let warning = "net.ipv4.tcp_migrate_req is 0: callers who have only just connected are reset when a port changes or an instance \
             ends; set it to 1 in this network namespace";
        is_off.then(|| warning.to_owned()).into_iter().collect()
    }
}
