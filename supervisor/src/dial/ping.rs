//! Sends ICMP echo requests for permits.

use std::io;
use std::net::{IpAddr, SocketAddr};

use nova_audit::Reason;

use super::service::any_address;
use super::{Dialer, UpstreamDialError};
use crate::authz::Permit;
use crate::cause::log_cause;
use crate::endpoint::Endpoint;
use crate::net::ping::{self, Ping, PingError};

impl Dialer {
    /// Pings the address in an ICMP permit from the caller's own address. Fails if the permit is not for ICMP, the
    /// address is blocked, the caller has no IPv4 address, or sending fails.
    pub(crate) async fn ping(&self, permit: &Permit, caller: &Endpoint) -> Result<PendingPing, UpstreamDialError> {
        let to = permit.ping().ok_or(UpstreamDialError::new(Reason::NoGrant))?.address;
        self.check_ping_target(IpAddr::V4(to))
            .map_err(|reason| UpstreamDialError::forbidden(reason, IpAddr::V4(to), 0))?;
        self.wait_for_owners(&[SocketAddr::from((to, 0))], &any_address(0)).await?;
        self.check_ceilings(permit, IpAddr::V4(to), None)?;
        self.ensure_not_workload(SocketAddr::from((to, 0)))?;

        let spec = caller.spec();
        let Some(IpAddr::V4(from)) = spec.ips().find(IpAddr::is_ipv4) else {
            return Err(UpstreamDialError::new(Reason::Unsupported));
        };

        let sequence = self.next_sequence.get();
        self.next_sequence.set(sequence.wrapping_add(1));

        let from = self.addressing.external_source(from);
        ping::send(from, to, sequence).await.map(PendingPing).map_err(|error| match error {
            PingError::NotAllowed(_) => {
                tracing::warn!(%error, "failed to send a permitted ping");
                UpstreamDialError::new(Reason::PingUnavailable)
            }
            PingError::Io(error) => UpstreamDialError::new(failure_reason(&error)),
        })
    }
}

/// An echo request that has been sent.
pub struct PendingPing(Ping);

impl PendingPing {
    /// Waits for the echo reply.
    ///
    /// # Errors
    /// [`Reason::UpstreamTimeout`] on timeout, or [`Reason::UpstreamRefused`] on any other I/O error.
    pub(crate) async fn wait_for_reply(self) -> Result<(), Reason> {
        self.0.wait_for_reply().await.map_err(|error| failure_reason(&error))
    }
}

fn failure_reason(error: &io::Error) -> Reason {
    log_cause!(error, "ping failed");
    if error.kind() == io::ErrorKind::TimedOut { Reason::UpstreamTimeout } else { Reason::UpstreamRefused }
}
