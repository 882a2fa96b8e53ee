//! Runs one health check of an app and, if the app is unreachable, probes whether its guest has exited.

use std::sync::Arc;

use tokio::time::timeout;

use crate::control::plane::DataPlane;
use crate::control::state_machine::{Event, PortCheckError};
use crate::endpoint::{Endpoint, EndpointSpec};
use crate::net::guest::HealthError;
use crate::reason::Reason;

/// Checks every port. An endpoint without ports is always healthy.
pub(super) async fn check(plane: Arc<dyn DataPlane>, endpoint: Arc<Endpoint>, spec: Arc<EndpointSpec>) -> Event {
    let result = check_ports(plane.as_ref(), &endpoint, &spec).await;
    let is_unreachable = spec.workload.ports.is_empty()
        || result.is_err_and(|failure: PortCheckError| failure.reason == Reason::GuestUnreachable);
    let is_gone = is_unreachable && timeout(spec.health.timeout, plane.is_gone(&endpoint)).await.unwrap_or(false);
    Event::Checked { result, is_gone }
}

async fn check_ports(
    plane: &dyn DataPlane,
    endpoint: &Arc<Endpoint>,
    spec: &EndpointSpec,
) -> Result<(), PortCheckError> {
    let check_timeout = spec.health.timeout;
    let check_port = async |port| {
        let check = timeout(check_timeout, plane.check_health(endpoint, port));
        check.await.unwrap_or(Err(Reason::GuestUnreachable.into()))
    };
    for (index, port) in spec.workload.ports.iter().enumerate() {
        let Err(HealthError { reason, remedy }) = check_port(port).await else { continue };
        let others = async {
            for other in &spec.workload.ports[index + 1..] {
                if check_port(other).await.is_ok() {
                    return true;
                }
            }
            false
        };
        let others_healthy = index > 0 || timeout(check_timeout, others).await.unwrap_or(false);
        return Err(PortCheckError { port: port.port, reason, others_healthy, remedy });
    }
    Ok(())
}
