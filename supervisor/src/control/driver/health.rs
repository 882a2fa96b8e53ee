//! Runs health checks so that their results do not depend on the supervisor's own load.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use nova_audit::Reason;
use nova_model::{HealthCheck, Port};
use tokio::sync::Semaphore;
use tokio::time::{Instant, MissedTickBehavior, interval_at};

use crate::control::plane::DataPlane;
use crate::control::state_machine::{Event, PortCheckError};
use crate::endpoint::{Endpoint, EndpointSpec};
use crate::net::guest::HealthError;

/// Checks that may start in one turn of the event loop.
const CHECKS_PER_TURN: usize = 32;
/// Turns of the event loop that every timeout lasts at least. A gRPC check needs about half as many.
const TIMEOUT_SLICES: u32 = 16;

/// Scheduling state shared by the health checks of all endpoints.
pub(crate) struct CheckScheduler {
    pub(super) epoch: Instant,
    starts: Semaphore,
}

impl CheckScheduler {
    pub(crate) fn new() -> Self {
        Self { epoch: Instant::now(), starts: Semaphore::new(CHECKS_PER_TURN) }
    }

    /// Lets running checks advance before more start, since a new bundle can make all of them due at once. No permit is
    /// held during a check, so a hung app delays no other.
    async fn wait_for_turn(&self) {
        let _permit = self.starts.acquire().await;
        tokio::task::yield_now().await;
    }
}

/// Checks every port and, if the app is unreachable, probes whether its guest has exited. An endpoint without ports to
/// check is healthy once its guest has connected.
pub(super) async fn check(
    scheduler: Arc<CheckScheduler>,
    plane: Arc<dyn DataPlane>,
    endpoint: Arc<Endpoint>,
    spec: Arc<EndpointSpec>,
) -> Event {
    scheduler.wait_for_turn().await;
    let ports: Vec<_> = spec.workload.ports.iter().filter(|port| port.health != HealthCheck::Disabled).collect();
    let result = if ports.is_empty() {
        let is_connected = app_timeout(spec.health.timeout, plane.is_connected(&endpoint)).await.unwrap_or(false);
        if is_connected { Ok(()) } else { Err(PortCheckError::NO_GUEST) }
    } else {
        check_ports(plane.as_ref(), &endpoint, &ports, spec.health.timeout).await
    };

    let is_unreachable =
        ports.is_empty() || result.is_err_and(|failure: PortCheckError| failure.reason == Reason::GuestUnreachable);
    let is_gone = is_unreachable && app_timeout(spec.health.timeout, plane.is_gone(&endpoint)).await.unwrap_or(false);
    Event::Checked { result, is_gone }
}

async fn check_ports(
    plane: &dyn DataPlane,
    endpoint: &Arc<Endpoint>,
    ports: &[&Port],
    check_timeout: Duration,
) -> Result<(), PortCheckError> {
    let check_port = async |port| {
        let check = app_timeout(check_timeout, plane.check_health(endpoint, port));
        check.await.unwrap_or(Err(Reason::GuestUnreachable.into()))
    };

    for (index, port) in ports.iter().copied().enumerate() {
        let Err(HealthError { reason, remedy }) = check_port(port).await else { continue };
        let others = async {
            for &other in &ports[index + 1..] {
                if check_port(other).await.is_ok() {
                    return true;
                }
            }
            false
        };

        let others_healthy = index > 0 || app_timeout(check_timeout, others).await.unwrap_or(false);
        return Err(PortCheckError { port: port.port, reason, others_healthy, remedy });
    }

    Ok(())
}

/// Awaits `future` for `limit`, not counting the time by which this thread runs late.
///
/// A stall of any length uses up one slice of the limit, and the runtime polls for I/O between two slices. The number
/// of slices is fixed, so a hung app times out under any load.
async fn app_timeout<T>(limit: Duration, future: impl Future<Output = T>) -> Option<T> {
    let slice = (limit / TIMEOUT_SLICES).max(Duration::from_micros(1));
    let mut slices = interval_at(Instant::now() + slice, slice);
    slices.set_missed_tick_behavior(MissedTickBehavior::Delay);

    let mut future = pin!(future);
    for _ in 0..TIMEOUT_SLICES {
        tokio::select! {
            biased;
            output = &mut future => return Some(output),
            _ = slices.tick() => {}
        }
    }

    None
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use futures_util::poll;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};
    use tokio::time::advance;

    use super::*;

    const LIMIT: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn stalls_do_not_fail_responsive_app() {
        let (mut app, mut link) = duplex(1);
        let mut check = pin!(app_timeout(LIMIT, link.read_u64()));
        for _ in 0..size_of::<u64>() {
            assert!(poll!(&mut check).is_pending());
            app.write_u8(0).await.unwrap();
            advance(LIMIT * 3).await;
        }

        assert!(check.await.is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn hung_app_times_out_despite_stalls() {
        let mut check = pin!(app_timeout(LIMIT, pending::<()>()));
        for _ in 0..TIMEOUT_SLICES {
            assert!(poll!(&mut check).is_pending());
            advance(LIMIT * 3).await;
        }
        assert!(poll!(check).is_ready());
    }

    #[tokio::test(start_paused = true)]
    async fn timeout_is_exact_without_stalls() {
        for limit in [Duration::from_millis(1), LIMIT, LIMIT * 60] {
            let start = Instant::now();
            assert_eq!(app_timeout(limit, pending::<()>()).await, None);
            assert_eq!(start.elapsed(), limit);
        }
    }

    #[tokio::test]
    async fn limits_starts_per_turn() {
        let scheduler = CheckScheduler::new();
        let mut waiting: Vec<_> = (0..=CHECKS_PER_TURN).map(|_| Box::pin(scheduler.wait_for_turn())).collect();
        let mut cx = std::task::Context::from_waker(std::task::Waker::noop());
        for remaining in [CHECKS_PER_TURN + 1, 1, 0] {
            waiting.retain_mut(|check| check.as_mut().poll(&mut cx).is_pending());
            assert_eq!(waiting.len(), remaining);
        }
    }
}
