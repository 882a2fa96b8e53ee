//! The two workloads of the demo.

use anyhow::ensure;

use crate::lab::deployment::Deployment;
use crate::lab::files::Workload;
use crate::lab::guest::EXEC_TIMEOUT;
use crate::lab::node::LabNode;
use crate::lab::{profiling, wait_for};

/// The caller, in which the demo runs commands.
pub(super) const WEB: Workload = Workload { id: "web", tenant: "shop", pod: "web-1", ip: "10.64.3.11" };
/// The callee, which runs under a syscall profile.
pub(super) const ORDERS: Workload = Workload { id: "orders", tenant: "shop", pod: "orders-1", ip: "10.64.3.21" };
pub(super) const RULES: &str = include_str!("rules.yaml");

pub(super) fn deployment() -> Deployment {
    Deployment {
        workloads: &[WEB, ORDERS],
        registered: &[WEB, ORDERS],
        endpoints: include_str!("endpoints.yaml").to_owned(),
        rules: RULES,
        image_files: Vec::new(),
        record_syscalls: true,
        audit_bytes_per_hour: None,
    }
}

/// Records orders while it serves one request, and restarts it under the resulting profile. A profile in the
/// repository would not do: it names the program's hash, and the syscalls depend on the host's C library.
pub(super) fn confine_orders(node: &mut LabNode) -> anyhow::Result<()> {
    // web has no port to check, so it counts as serving before its app has started.
    let web = node.guest(WEB);
    wait_for("the app of web", EXEC_TIMEOUT, || web.exec(&["true"], b"", EXEC_TIMEOUT))?;

    let response = web.curl(&["http://orders/v1/orders/1"])?;
    ensure!(response.status == 200, "orders responded with {} {}", response.status, response.body);

    profiling::enforce_after(node, ORDERS, &["sendto"])
}
