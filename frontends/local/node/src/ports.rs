//! The host addresses of workloads.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::net::{SocketAddr, TcpListener};
use std::time::Duration;

use nova_daemon::error_chain::format_error_chain;
use nova_local::host::ports::{ListenError, listen};
use nova_local_api::{Error, ErrorCode, PublishedPort, Workload};
use tokio::time::{Instant, sleep};

use crate::config::{self, Allocation, ConfigError};

const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);
const RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// An address that a workload needs is unavailable.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PortError {
    #[error("{addr} is still in use; run `nova doctor`")]
    StillInUse { addr: SocketAddr },
    #[error("the node has no free address: remove some workloads with `nova rm`")]
    NoFreeAddress,
    #[error(transparent)]
    Listen(#[from] ListenError),
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Fails if a host address of the workload is unavailable. The supervisor would keep retrying instead.
pub(crate) fn check_published(workload: &Workload) -> Result<(), PortError> {
    // All are held at once, so that they also conflict with each other.
    let mut listeners = Vec::new();
    for port in &workload.published {
        listeners.push(listen(port.listen)?);
    }

    Ok(())
}

/// Waits until the supervisor has closed the host addresses of a workload that was removed without a drain.
pub(crate) async fn wait_until_released(workload: &Workload) -> Result<(), PortError> {
    let deadline = Instant::now() + RELEASE_TIMEOUT;
    for port in &workload.published {
        while is_in_use(port.listen) {
            if Instant::now() >= deadline {
                return Err(PortError::StillInUse { addr: port.listen });
            }

            sleep(RELEASE_POLL_INTERVAL).await;
        }
    }

    Ok(())
}

/// Replaces each host port 0 by a free one. It avoids those of `others`, which may not be listening yet.
pub(crate) fn choose_published(ports: &mut [PublishedPort], others: &[&Workload]) -> Result<(), PortError> {
    let taken: BTreeSet<u16> = others.iter().flat_map(|other| &other.published).map(|it| it.listen.port()).collect();

    let mut listeners = Vec::new();
    for port in ports {
        while port.listen.port() == 0 {
            let listener = listen(port.listen)?;
            let addr = listener.local_addr()?;
            if !taken.contains(&addr.port()) {
                port.listen = addr;
            }
            listeners.push(listener);
        }
    }

    Ok(())
}

/// Gives `workload` the first host number that is unused, and whose loopback addresses no other program listens on.
pub(crate) fn assign_address(
    allocation: &Allocation,
    workload: &mut Workload,
    others: &[&Workload],
) -> Result<(), PortError> {
    let taken: BTreeSet<u16> = others.iter().map(|other| other.host_number).collect();
    for number in config::host_numbers().filter(|number| !taken.contains(number)) {
        workload.host_number = number;
        if !has_taken_address(allocation, workload)? {
            return Ok(());
        }
    }

    Err(PortError::NoFreeAddress)
}

fn has_taken_address(allocation: &Allocation, workload: &Workload) -> Result<bool, PortError> {
    for exposed in workload.offered_ports() {
        let addr = allocation.loopback_addr(workload, exposed.port)?;
        if is_in_use(addr) {
            return Ok(true);
        }
    }

    Ok(false)
}

fn is_in_use(addr: SocketAddr) -> bool {
    TcpListener::bind(addr).is_err_and(|error| error.kind() == ErrorKind::AddrInUse)
}

impl From<PortError> for Error {
    fn from(error: PortError) -> Self {
        Self::new(ErrorCode::FailedPrecondition, format_error_chain(&error))
    }
}
