//! Assigns a workload's address on the local node.

use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener};

use anyhow::bail;
use nova_local::config;
use nova_local::home::Home;
use nova_proto::local::Workload;

/// Gives `workload` the first host number that is unused, and whose loopback addresses no other program listens on.
pub(super) fn assign(home: &Home, workload: &mut Workload, others: &[Workload]) -> anyhow::Result<()> {
    let mut taken = None;
    for number in (2..=254).filter(|number| others.iter().all(|other| other.host_number != *number)) {
        workload.host_number = number;
        taken = taken_address(home, workload)?;
        if taken.is_none() {
            return Ok(());
        }
    }

    match taken.map(|addr| addr.port()) {
        Some(port) => bail!("another program listens on the node's port {port}: find it with `ss -ltnp`, and stop it"),
        None => bail!("too many workloads: remove some with `nova rm`"),
    }
}

fn taken_address(home: &Home, workload: &Workload) -> anyhow::Result<Option<SocketAddr>> {
    for exposed in &workload.exposed {
        let addr = config::loopback_addr(home, workload, exposed.port)?;
        if TcpListener::bind(addr).is_err_and(|error| error.kind() == ErrorKind::AddrInUse) {
            return Ok(Some(addr));
        }
    }

    Ok(None)
}
