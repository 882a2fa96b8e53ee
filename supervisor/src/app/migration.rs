//! Checks the `net.ipv4.tcp_migrate_req` sysctl, which moves unaccepted connections from a closing listener to another
//! one.

use std::fs;
use std::time::SystemTime;

use nova_daemon::component::Component;

use crate::net::listen::TCP_MIGRATE_REQ_PATH;

/// Warns if the kernel resets such connections instead. This affects a single instance too, because a changed port gets
/// new listeners.
pub(super) struct TcpMigrationCheck;

impl Component for TcpMigrationCheck {
    fn name(&self) -> String {
        "TCP request migration".to_owned()
    }

    fn warnings(&self, _now: SystemTime) -> Vec<String> {
        let is_off = fs::read_to_string(TCP_MIGRATE_REQ_PATH).is_ok_and(|value| value.trim() == "0");
        let warning = "net.ipv4.tcp_migrate_req is 0: connections that are not yet accepted are reset when a port \
             changes or an instance exits; set it to 1 in this network namespace";
        is_off.then(|| warning.to_owned()).into_iter().collect()
    }
}
