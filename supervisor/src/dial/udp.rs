//! Opens UDP flows for permits.

use std::net::SocketAddr;
use std::sync::Arc;

use nova_audit::{DetailCode, Reason};

use super::{Dialer, UpstreamDialError, destination, destination_key, reserve_destination};
use crate::audit::Record;
use crate::authz::Permit;
use crate::endpoint::Endpoint;
use crate::limits::circuit_breaker::DestinationPermit;
use crate::limits::dial_queue::Ticket;
use crate::net::udp::PeerSocket;

/// A UDP socket, with its reservation against the endpoint's limit for the destination.
pub(crate) type UdpUpstream = (PeerSocket, DestinationPermit);

impl Dialer {
    /// Like [`Dialer::connect_upstream`], for a permit of a UDP rule.
    pub(crate) async fn connect_udp(
        &self,
        permit: &Permit,
        caller: &Endpoint,
        record: &mut Record,
    ) -> Result<UdpUpstream, Reason> {
        let dial = async |record: &mut Record| {
            let mut canonical = None;
            let result = self.dial_udp(permit, caller, &mut canonical).await;
            record.set_canonical_name(canonical.as_deref().unwrap_or_default());

            let (upstream, addr) = result?;
            record.set_dialed_addr(addr);
            Ok(upstream)
        };
        super::record_dial(record, dial).await
    }

    async fn dial_udp(
        &self,
        permit: &Permit,
        caller: &Endpoint,
        canonical: &mut Option<Arc<str>>,
    ) -> Result<(UdpUpstream, SocketAddr), UpstreamDialError> {
        let (host, _) = destination(permit)?;
        let target = permit.target().filter(|target| target.is_udp()).ok_or(UpstreamDialError::new(Reason::NoGrant))?;
        if self.parents.next_hop(target, host).parent()?.is_some() {
            return Err(UpstreamDialError::from_detail(Reason::UpstreamProxy, DetailCode::ProxyNoUdp));
        }

        let sources = self.source_addrs(caller);
        let mut addresses = self.resolve_direct(permit, target, caller, canonical).await?.allowed;

        // No handshake shows which family works, so prefer the one that usually does.
        addresses.sort_by_key(SocketAddr::is_ipv6);
        let state = caller.circuit_breakers.get(&destination_key(permit));
        let capacity = reserve_destination(&state, caller, Ticket::default()).await?;
        let mut attempt = state.begin_attempt().await?;
        let mut failure = UpstreamDialError::new(Reason::ResolveFailed);
        for addr in addresses {
            let Some(from) = sources.for_destination(addr.ip()) else { continue };
            match PeerSocket::connect(from, addr) {
                Ok(socket) => {
                    attempt.record_success();
                    return Ok(((socket, capacity), addr));
                }
                Err(error) => failure = UpstreamDialError::from_connect_error(&error, addr),
            }
        }

        Err(failure)
    }
}
