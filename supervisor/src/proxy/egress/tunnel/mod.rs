//! Tunnels to a single destination, opened by CONNECT, SOCKS5 or a declared dependency.
//!
//! ```text
//! open  decide(opaque) -> granted: dial                                               -> Opaque
//!                     \-> only rules with an `http` block: decide(connect), no dial   -> Inspected
//! run   Opaque:    check the first bytes, then copy everything under the one permit
//!       Inspected: terminate or reject the app's TLS, then authorize each inner HTTP request
//! ```

mod inspected;
mod opaque;
mod reject;
mod sni_check;

use std::sync::Arc;

use nova_engine::data::EgressTarget;
use nova_engine::input::Input;
use nova_model::host::Host;
use tracing::Instrument;

pub(super) use self::inspected::is_intercepted;
use super::GuestConnection;
use super::route::authorized;
use crate::audit::Record;
use crate::authz::Permit;
use crate::net::stream::{PrefixedStream, Stream};
use crate::reason::Reason;

/// Audit detail: the Service has no endpoints.
const NO_ENDPOINTS: &str = "no_endpoints";

/// An authorized tunnel.
pub(super) enum OpenTunnel {
    /// Granted by a rule without an `http` block. Bytes are copied unchanged.
    Opaque { permit: Permit, upstream: Stream },
    /// Covered only by rules with an `http` block. Each request is authorized separately, and nothing has been dialed
    /// yet.
    Inspected { host: Host, port: u16, to_workload: bool, intercept: bool },
}

/// The destination of the requests inside a tunnel.
pub(super) struct TunnelTarget {
    pub(super) host: Host,
    pub(super) port: u16,
}

/// Authorizes a tunnel and, if it is opaque, dials the upstream.
pub(super) async fn open(
    guest: &GuestConnection,
    host: &Host,
    port: u16,
    record: &mut Record,
) -> Result<OpenTunnel, Reason> {
    guest.wait_for_pod(host, port).await;

    let route = guest.route(host, port, false, record);
    let (callee, callee_port) = authorized(route.as_deref(), host, port);
    let decider = &guest.egress.decider;

    let input = Input::egress_connect(Arc::clone(&guest.workload), callee, callee_port);
    let mut to_workload = match decider.decide(input.opaque(), record) {
        Ok(permit) if is_audited_per_request(guest, &permit) => {
            matches!(permit.target(), Some(EgressTarget::Workload { .. }))
        }
        Ok(permit) => return dial(guest, permit.with_route(route), record).await,
        Err(Reason::NeedsOpaqueGrant) => false,
        Err(reason) => {
            // Rules apply to pods, so a Service without any has no rules either.
            let is_idle = route.is_some_and(|route| route.is_outside() && !route.service.has_endpoints());
            if is_idle && reason == Reason::NoGrant {
                record.set_detail(NO_ENDPOINTS);
            }
            return Err(reason);
        }
    };

    // This permit is never used to dial. Each inner request needs its own.
    let connect_permit = decider.decide(input, record)?;
    let policy = connect_permit.policy().ok_or(Reason::NoPolicy)?;

    let mut intercept = false;
    for (_, target) in policy.egress_targets(&guest.subject, callee, callee_port) {
        to_workload |= matches!(target, EgressTarget::Workload { .. });
        intercept |= target.intercepts();
    }

    Ok(OpenTunnel::Inspected { host: host.clone(), port, to_workload, intercept })
}

/// Returns whether a tunnel that only audit mode allows as opaque carries HTTP. It is then inspected, so that its
/// requests are logged, and so that it survives the rules which are written for them.
fn is_audited_per_request(guest: &GuestConnection, permit: &Permit) -> bool {
    if !permit.is_audit_only() {
        return false;
    }

    let is_http_port =
        |target: &EgressTarget| matches!(target, EgressTarget::Workload { .. }) && !target.is_opaque_port();
    permit.target().is_some_and(is_http_port)
        || guest.egress.decider.has_grant(guest.spec.pod_uid.as_str(), permit.input().connect())
}

/// Opens an inspected tunnel again as an opaque one, which audit mode allows.
async fn reopen(guest: &GuestConnection, target: &TunnelTarget, record: &mut Record) -> Result<OpenTunnel, Reason> {
    let route = guest.route(&target.host, target.port, false, record);
    let (callee, port) = authorized(route.as_deref(), &target.host, target.port);

    let permit =
        guest.egress.decider.decide(Input::egress_opaque(Arc::clone(&guest.workload), callee, port), record)?;
    dial(guest, permit.with_route(route), record).await
}

async fn dial(guest: &GuestConnection, permit: Permit, record: &mut Record) -> Result<OpenTunnel, Reason> {
    guest.mark_active();
    let span = record.span();
    let upstream = guest.egress.dialer.connect_upstream(&permit, &guest.endpoint, record).instrument(span).await;
    let upstream = upstream.inspect_err(|reason| record.fail(*reason))?;
    Ok(OpenTunnel::Opaque { permit, upstream })
}

/// Like [`open`], but parses the host name first, removes a search domain, and upgrades port 80.
pub(super) async fn open_by_name(
    guest: &GuestConnection,
    name: &str,
    port: u16,
    record: &mut Record,
) -> Result<OpenTunnel, Reason> {
    let Ok(host) = Host::parse(name) else {
        record.deny(Reason::BadDestination);
        return Err(Reason::BadDestination);
    };

    let host = guest.without_search_domain(host);
    if port == 80 && guest.upgrades_port_80(&host) {
        record.mark_upgraded();
        return open(guest, &host, 443, record).await;
    }

    open(guest, &host, port, record).await
}

/// Runs an opaque tunnel to completion and returns `None`.
///
/// For an inspected tunnel, returns the app's stream with at least one byte of plaintext buffered, or `None` if the
/// tunnel closed first. The audit record then holds the reason.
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
            let client = inspected::read_first_bytes(guest, client, &mut record).await?;

            if inspected::is_tls(&client) && !intercept && !to_workload && guest.is_in_audit_mode() {
                match Box::pin(reopen(guest, &destination, &mut record)).await {
                    Ok(opened) => return Box::pin(run(guest, opened, client, record)).await,
                    Err(reason) => reject::close_with_error(client.into_parts().1, reason, &mut record).await,
                }
                return None;
            }

            let client =
                inspected::into_plaintext(guest, client, &destination, to_workload, intercept, &mut record).await?;
            Some((client, destination))
        }
    }
}
