//! One check of an app, and a look for its guest if the app was not heard.

use std::sync::Arc;

use tokio::time::timeout;

use crate::control::plane::DataPlane;
use crate::control::state_machine::{Event, Sick};
use crate::endpoint::{Endpoint, EndpointSpec};
use crate::net::guest::Unwell;
use crate::reason::Reason;

/// Checks all ports; an endpoint without ports has nothing to check.
pub(super) async fn check(plane: Arc<dyn DataPlane>, endpoint: Arc<Endpoint>, order: Arc<EndpointSpec>) -> Event {
    let result = first_sick(plane.as_ref(), &endpoint, &order).await;
    let is_silent =
        order.workload.ports.is_empty() || result.is_err_and(|sick: Sick| sick.reason == Reason::GuestUnreachable);
    let is_gone = is_silent && timeout(order.health.timeout, plane.is_gone(&endpoint)).await.unwrap_or(false);
    Event::Checked { result, is_gone }
}

async fn first_sick(plane: &dyn DataPlane, endpoint: &Arc<Endpoint>, order: &EndpointSpec) -> Result<(), Sick> {
    let within = order.health.timeout;
    let ask = async |port| {
        let check = timeout(within, plane.health(endpoint, port));
        check.await.unwrap_or(Err(Reason::GuestUnreachable.into()))
    };
    for (at, port) in order.workload.ports.iter().enumerate() {
        let Err(Unwell { reason, remedy }) = ask(port).await else { continue };
        let others = async {
            for other in &order.workload.ports[at + 1..] {
                if ask(other).await.is_ok() {
                    return true;
                }
            }
            false
        };
        let others_answer = at > 0 || timeout(within, others).await.unwrap_or(false);
        return Err(Sick { port: port.port, reason, others_answer, remedy });
    }
    Ok(())
}
