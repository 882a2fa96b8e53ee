//! Tunnels to a single destination, opened by CONNECT, SOCKS5 or a declared dependency.
//!
//! ```text
//! open  choose the port -> the most specific rule inspects: decide(connect), no dial  -> Inspected
//!                       \-> otherwise: decide(opaque), dial                           -> Opaque
//! run   Opaque:    check the first bytes, then copy everything under the one permit
//!       Inspected: authorize each HTTP request, also inside intercepted TLS; reopen as Opaque for other bytes
//!       Undecided: reopen as Opaque, with a client certificate unless the app starts its own TLS
//! ```

mod certificate;
mod inspected;
mod opaque;
mod reject;
mod sni_check;

use std::sync::Arc;

use nova_audit::{DetailCode, Reason};
use nova_engine::input::Input;
use nova_engine::transport::TunnelRules;
use nova_model::host::Host;
use tracing::Instrument;

pub(super) use self::inspected::is_intercepted;
use super::GuestConnection;
use super::route::authorized;
use crate::audit::Record;
use crate::authz::Permit;
use crate::net::stream::{PrefixedStream, Stream};

/// An authorized tunnel.
pub(super) enum OpenTunnel {
    /// Granted by a rule without an `http` block. Bytes are copied unchanged.
    Opaque { permit: Permit, upstream: Stream },
    /// Covered by a rule with an `http` block. Each request is authorized separately, and nothing has been dialed yet.
    Inspected { destination: TunnelTarget, to_workload: bool, intercept: bool },
    /// Covered by a TCP rule with a client certificate, and by a rule that passes the app's own TLS. The first bytes
    /// choose between them, so nothing has been dialed yet.
    Undecided(TunnelTarget),
}

/// The destination of a tunnel.
pub(super) struct TunnelTarget {
    pub(super) host: Host,
    /// The port that the app named.
    pub(super) dialed_port: u16,
    /// The port that was chosen for it when the tunnel opened.
    pub(super) port: u16,
}

impl TunnelTarget {
    fn new(guest: &GuestConnection, host: &Host, dialed_port: u16) -> Self {
        Self { host: host.clone(), dialed_port, port: guest.choose_port(host, dialed_port) }
    }

    fn is_upgraded(&self) -> bool {
        self.port != self.dialed_port
    }
}

/// Authorizes a tunnel and, if it is opaque, dials the upstream.
pub(super) async fn open(
    guest: &GuestConnection,
    host: &Host,
    dialed_port: u16,
    record: &mut Record,
) -> Result<OpenTunnel, Reason> {
    guest.wait_for_addresses(host, dialed_port, false).await;
    decide_and_dial(guest, host, dialed_port, record).await
}

async fn decide_and_dial(
    guest: &GuestConnection,
    host: &Host,
    dialed_port: u16,
    record: &mut Record,
) -> Result<OpenTunnel, Reason> {
    guest.require_addresses(host, dialed_port, false, record)?;
    guest.wait_for_pod(host, dialed_port).await;

    let destination = TunnelTarget::new(guest, host, dialed_port);
    record.set_upgraded(destination.is_upgraded());

    let route = guest.route(host, destination.port, false, record);
    let (callee, callee_port) = authorized(route.as_deref(), host, destination.port);
    let input = Input::egress_connect(Arc::clone(&guest.workload), callee, callee_port);
    if needs_inspection(guest, &input, &destination) {
        return open_inspected(guest, destination, input, record);
    }

    let decider = &guest.egress.decider;
    if !destination.is_upgraded() && certificate::competes_with_passthrough(guest, &input) {
        return decider.decide(input, record).map(|_| OpenTunnel::Undecided(destination));
    }

    match decider.decide(input.opaque(), record) {
        Ok(permit) => dial(guest, permit.with_route(route), &destination, record).await,
        Err(Reason::NeedsOpaqueGrant) => open_inspected(guest, destination, input, record),
        Err(reason) => {
            // Rules apply to pods, so a Service without any has no rules either.
            let is_idle = route.is_some_and(|route| route.is_outside() && !route.service.has_endpoints());
            if is_idle && reason == Reason::NoGrant {
                record.set_detail(DetailCode::NoEndpoints);
            }
            Err(reason)
        }
    }
}

/// Like [`open`], but parses the host name first, and removes a search domain.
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

    guest.wait_for_addresses(&host, port, false).await;
    decide_and_dial(guest, &guest.without_search_domain(host), port, record).await
}

/// Returns whether the tunnel `connect` is inspected, whether or not opaque bytes would be allowed.
fn needs_inspection(guest: &GuestConnection, connect: &Input, destination: &TunnelTarget) -> bool {
    let decider = &guest.egress.decider;
    let Some(policy) = decider.current_policy() else { return false };
    if TunnelRules::new(policy.data(), &connect.clone().with_workload(&guest.subject)).inspects() {
        return true;
    }

    // The app expects port 80, so under passthrough the supervisor must add TLS to each request.
    destination.is_upgraded() && !decider.would_originate_tls(guest.spec.pod_uid.as_str(), &connect.opaque())
}

fn open_inspected(
    guest: &GuestConnection,
    destination: TunnelTarget,
    input: Input,
    record: &mut Record,
) -> Result<OpenTunnel, Reason> {
    // This permit is never used to dial. Each inner request needs its own.
    let connect_permit = guest.egress.decider.decide(input, record)?;
    let policy = connect_permit.policy().ok_or(Reason::NoPolicy)?;

    let rules = TunnelRules::new(policy.data(), connect_permit.input());
    Ok(OpenTunnel::Inspected { destination, to_workload: rules.leads_to_workload(), intercept: rules.intercepts() })
}

/// Returns whether a wider rule or audit mode allows copying the bytes of an inspected tunnel unread.
fn allows_opaque(guest: &GuestConnection, target: &TunnelTarget, first_bytes: &[u8]) -> bool {
    let route = guest.with_router(false, |router| router.route(&target.host, target.port));
    let (callee, callee_port) = authorized(route.as_ref(), &target.host, target.port);

    let input = certificate::opaque_input(guest, callee, callee_port, first_bytes);
    guest.egress.decider.would_allow(guest.spec.pod_uid.as_str(), input)
}

/// Authorizes, dials and runs a tunnel whose first bytes have shown that it is opaque.
async fn reopen_as_opaque(guest: &GuestConnection, target: &TunnelTarget, client: PrefixedStream, mut record: Record) {
    let route = guest.route(&target.host, target.port, false, &mut record);
    let (callee, callee_port) = authorized(route.as_deref(), &target.host, target.port);

    let input = certificate::opaque_input(guest, callee, callee_port, client.prefix());
    let opened = match guest.egress.decider.decide(input, &mut record) {
        Ok(permit) => dial(guest, permit.with_route(route), target, &mut record).await,
        Err(reason) => {
            guest.throttle_denial().await;
            Err(reason)
        }
    };

    match opened {
        Ok(opened) => drop(Box::pin(run(guest, opened, client, record)).await),
        Err(reason) => reject::close_with_error(client.into_parts().1, reason, &mut record).await,
    }
}

async fn dial(
    guest: &GuestConnection,
    permit: Permit,
    target: &TunnelTarget,
    record: &mut Record,
) -> Result<OpenTunnel, Reason> {
    let permit = if target.is_upgraded() { permit.require_tls() } else { permit };

    guest.mark_active();
    let span = record.span();
    let upstream = guest.egress.dialer.connect_upstream(&permit, &guest.endpoint, record).instrument(span).await;
    let upstream = upstream.inspect_err(|reason| record.fail(*reason))?;
    Ok(OpenTunnel::Opaque { permit, upstream })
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
        OpenTunnel::Undecided(destination) => {
            let client = certificate::wait_for_client_hello(client, &mut record).await?;
            Box::pin(reopen_as_opaque(guest, &destination, client, record)).await;
            None
        }
        OpenTunnel::Inspected { destination, to_workload, intercept } => {
            let client = inspected::read_first_bytes(guest, client, &mut record).await?;

            let is_readable = if inspected::is_tls(&client) { intercept } else { inspected::may_be_http(&client) };
            if !is_readable && !to_workload && allows_opaque(guest, &destination, client.prefix()) {
                Box::pin(reopen_as_opaque(guest, &destination, client, record)).await;
                return None;
            }

            let client =
                inspected::into_plaintext(guest, client, &destination, to_workload, intercept, &mut record).await?;
            Some((client, destination))
        }
    }
}
