//! The number of connections that a guest's relay is configured for, which depends on its link.

use nova_model::RESERVED_RELAY_CONNECTIONS;
use nova_proto::guest::DEFAULT_MAX_CONNECTIONS;

use crate::placement::Placement;

/// The capacity of a guest's link.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LinkCapacity {
    /// Kernel vsock, `vhost-device-vsock`, a direct link or the agent's muxer.
    Uncapped,
    /// The muxer of a Kata VMM, or an unknown one.
    Capped,
}

/// A pod sets a higher limit than its VMM can carry.
#[derive(Debug, thiserror::Error)]
#[error(
    "this VMM's hybrid vsock carries at most 1,023 connections: set the pod's connection limit to {} or less, remove \
     it, or use Kata with QEMU",
    DEFAULT_MAX_CONNECTIONS - RESERVED_RELAY_CONNECTIONS
)]
pub struct CappedLinkError;

impl LinkCapacity {
    /// Returns the capacity of the pod's relay, or `None` for the default.
    pub(crate) fn relay_connections(self, placement: &Placement) -> Option<usize> {
        let limits = &placement.endpoint.limits;
        match self {
            Self::Uncapped => Some(limits.wanted_relay_connections()),
            Self::Capped => limits.max_relay_connections,
        }
    }
}

/// Checks that the pod's own limits, if it has any, can take effect on a capped link.
pub(super) fn check_capped_link(placement: &Placement) -> Result<(), CappedLinkError> {
    let is_above_cap = placement.endpoint.limits.wanted_relay_connections() > DEFAULT_MAX_CONNECTIONS;
    if is_above_cap && placement.sets_connection_limit() { Err(CappedLinkError) } else { Ok(()) }
}
