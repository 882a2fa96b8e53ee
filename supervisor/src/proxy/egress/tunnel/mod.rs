//! A tunnel to one destination, however it was asked for: CONNECT, SOCKS5 or a fixed dependency.
//!
//! ```text
//! open   decide(opaque) -> granted: dial                                                        -> Opaque
//!                      \-> only rules with an `http` block: decide(connect), nothing is dialled -> Inspected
//! carry  Opaque:    `opaque`     the first bytes are checked, then all are copied under the one permit
//!        Inspected: `inspected`  the app's TLS is answered or refused, then `http` serves the requests inside, each decided
//! ```

mod begin;
mod farewell;
mod inspected;
mod opaque;

use nova_engine::data::EgressTarget;
use nova_engine::input::Input;
use nova_model::host::Host;

pub(super) use self::inspected::is_intercepted;
use super::GuestConnection;
use crate::audit::Record;
use crate::authz::Permit;
use crate::net::stream::{PrefixedStream, Stream};
use crate::reason::Reason;

/// What a tunnel turned out to be.
pub(super) enum OpenTunnel {
    /// A rule without an `http` block: bytes are copied.
    Opaque { permit: Permit, upstream: Stream },
    /// Only rules with an `http` block: requests are decided one by one, nothing is dialled yet.
    Inspected { host: Host, port: u16, to_workload: bool, intercept: bool },
}

/// Where the requests inside a tunnel go.
pub(super) struct TunnelTarget {
    /// Host of the tunnel.
    pub(super) host: Host,
    /// Port of the tunnel.
    pub(super) port: u16,
}

/// Decides and, for an opaque tunnel, dials.
pub(super) async fn open(guest: &GuestConnection, host: &Host, port: u16, record: &mut Record) -> Result<OpenTunnel, Reason> {
    record.set_dest(host.as_str(), port);
    let decider = &guest.egress.decider;
    let input = Input::egress_connect(guest.spec.workload.id.as_str(), host, port);
    let permit = match decider.decide(input.opaque(), record) {
        Ok(permit) => permit,
        Err(Reason::NeedsOpaqueGrant) => {
            // Opens nothing by itself: each request inside is decided before anything is dialled.
            let connect_permit = decider.decide(input, record)?;
            let targets = connect_permit.policy().egress_targets(guest.spec.workload.id.as_str(), host, port);
            let (mut to_workload, mut intercept) = (false, false);
            for (_, target) in targets {
                to_workload |= matches!(target, EgressTarget::Workload { .. });
                intercept |= target.intercepts();
            }
            return Ok(OpenTunnel::Inspected { host: host.clone(), port, to_workload, intercept });
        }
        Err(reason) => return Err(reason),
    };
    guest.mark_active();
    let upstream = guest.egress.dialer.connect_upstream(&permit, &guest.endpoint, record).await;
    let upstream = upstream.inspect_err(|reason| record.fail(*reason))?;
    Ok(OpenTunnel::Opaque { permit, upstream })
}

/// As [`open`], for a name that is not checked yet.
pub(super) async fn open_by_name(guest: &GuestConnection, name: &str, port: u16, record: &mut Record) -> Result<OpenTunnel, Reason> {
    let Ok(host) = Host::parse(name) else {
        record.deny(Reason::BadDestination);
        return Err(Reason::BadDestination);
    };
    open(guest, &host, port, record).await
}

/// Carries an opaque tunnel to its end. For an inspected tunnel, returns the app's side with at least one byte of
/// plaintext. `None`: the tunnel is over, and `record` says why.
pub(super) async fn run(
    guest: &GuestConnection,
    opened: OpenTunnel,
    client: PrefixedStream,
    mut record: Record,
) -> Option<(PrefixedStream, TunnelTarget)> {
    match opened {
        OpenTunnel::Opaque { permit, upstream } => {
            opaque::run(guest, permit, upstream, client, record).await;
            None
        }
        OpenTunnel::Inspected { host, port, to_workload, intercept } => {
            let destination = TunnelTarget { host, port };
            let client = inspected::into_plaintext(guest, client, &destination, to_workload, intercept, &mut record).await?;
            Some((client, destination))
        }
    }
}
