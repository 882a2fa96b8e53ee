//! Keeps a microVM's clock in step with the host's. It starts up to two seconds behind, because it is read from the
//! RTC, and it stops while the host is suspended.

use std::convert::Infallible;
use std::future::pending;
use std::io;
use std::time::Duration;

use nova_daemon::clock::ClockSteps;
use nova_daemon::guest::GuestStream;
use nova_proto::container::{Message, MessageReader};
use tokio::time::{sleep, timeout};
use tracing::{debug, warn};

use super::config::MonitorConfig;
use crate::history::now_ms;

/// A guest that takes longer has received an outdated time.
const SET_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Sends the time on a new console session, and waits until the guest has taken it.
pub(super) async fn send(mut guest: GuestStream) -> io::Result<()> {
    Message::Clock(now_ms()).write(&mut guest).await?;

    // The guest responds by closing the session.
    let _ = MessageReader::new(guest).next().await;
    Ok(())
}

/// Sets the guest's clock after each of the `steps`, if there are any.
pub(super) async fn follow(config: &MonitorConfig, steps: Option<ClockSteps>) -> Infallible {
    let Some(steps) = steps else { return pending().await };
    loop {
        if let Err(error) = steps.next().await {
            warn!(%error, "failed to watch the host's clock: restart the pod after a suspend");
            return pending().await;
        }

        while let Err(error) = set(config).await {
            debug!(%error, "failed to set the guest's clock");
            sleep(RETRY_INTERVAL).await;
        }
    }
}

async fn set(config: &MonitorConfig) -> io::Result<()> {
    let guest = config.open_console().await.map_err(io::Error::other)?;
    timeout(SET_TIMEOUT, send(guest)).await?
}
