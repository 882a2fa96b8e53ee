//! Tunnels to a single destination, opened by CONNECT, SOCKS5 or a declared dependency.
//!
//! ```text
//! open  decide(opaque) -> granted, and the most specific rule does not inspect: dial  -> Opaque
//!                     \-> the most specific rule inspects: decide(connect), no dial   -> Inspected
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
use nova_engine::data::EgressTarget;
use nova_engine::input::Input;
use nova_engine::transport::{TunnelRules, workload_defaults_to_443};
use nova_model::Dependency;
use nova_model::host::Host;
use tracing::Instrument;

use self::certificate::CompetingRule;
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

/// The destination of the requests inside a tunnel.
pub(super) struct TunnelTarget {
    pub(super) host: Host,
    pub(super) port: u16,
    /// Whether the app dialed port 80 by name. Each request then goes to port 80 or 443, like a URL without a port.
    pub(super) may_upgrade: bool,
}

impl TunnelTarget {
    pub(super) fn dialed_port(&self) -> u16 {
        if self.may_upgrade { 80 } else { self.port }
    }

    pub(super) fn is_upgraded(&self) -> bool {
        self.port != self.dialed_port()
    }
}

/// Authorizes a tunnel and, if it is opaque, dials the upstream.
pub(super) async fn open(
    guest: &GuestConnection,
    host: &Host,
    port: u16,
    record: &mut Record,
) -> Result<OpenTunnel, Reason> {
    open_target(guest, TunnelTarget { host: host.clone(), port, may_upgrade: false }, record).await
}

async fn open_target(
    guest: &GuestConnection,
    destination: TunnelTarget,
    record: &mut Record,
) -> Result<OpenTunnel, Reason> {
    let host = &destination.host;
    let port = destination.port;
    guest.wait_for_pod(host, port).await;

    let route = guest.route(host, port, false, record);
    let (callee, callee_port) = authorized(route.as_deref(), host, port);
    let decider = &guest.egress.decider;

    let input = Input::egress_connect(Arc::clone(&guest.workload), callee, callee_port);
    match certificate::competing_rule(guest, &input) {
        Some(CompetingRule::Inspecting) => return open_inspected(guest, destination, input, false, record),
        Some(CompetingRule::Passthrough) if !destination.is_upgraded() => {
            return decider.decide(input, record).map(|_| OpenTunnel::Undecided(destination));
        }
        _ => {}
    }

    let to_workload = match decider.decide(input.opaque(), record) {
        Ok(permit) if needs_inspection(&permit, &destination) => {
            matches!(permit.target(), Some(EgressTarget::Workload { .. }))
        }
        Ok(permit) => return dial(guest, permit.with_route(route), record).await,
        Err(Reason::NeedsOpaqueGrant) => false,
        Err(reason) => {
            // Rules apply to pods, so a Service without any has no rules either.
            let is_idle = route.is_some_and(|route| route.is_outside() && !route.service.has_endpoints());
            if is_idle && reason == Reason::NoGrant {
                record.set_detail(DetailCode::NoEndpoints);
            }
            return Err(reason);
        }
    };

    open_inspected(guest, destination, input, to_workload, record)
}

fn open_inspected(
    guest: &GuestConnection,
    mut destination: TunnelTarget,
    input: Input,
    mut to_workload: bool,
    record: &mut Record,
) -> Result<OpenTunnel, Reason> {
    // This permit is never used to dial. Each inner request needs its own.
    let connect_permit = guest.egress.decider.decide(input, record)?;
    let policy = connect_permit.policy().ok_or(Reason::NoPolicy)?;

    let callee = connect_permit.input().host().ok_or(Reason::BadDestination)?;
    let callee_port = connect_permit.input().dest_port().ok_or(Reason::BadDestination)?;
    for (_, target) in policy.egress_targets(&guest.subject, callee, callee_port) {
        to_workload |= matches!(target, EgressTarget::Workload { .. });
    }
    let intercept = TunnelRules::new(policy.data(), connect_permit.input()).intercepts();

    // A workload's ports may be different services.
    destination.may_upgrade &= !to_workload;
    Ok(OpenTunnel::Inspected { destination, to_workload, intercept })
}

/// Returns whether a tunnel that `permit` allows as opaque is inspected anyway, so that a more specific rule can apply.
///
/// Audit mode also inspects a workload's HTTP port, so that its requests are logged, and so that the tunnel survives
/// the rules which are written for them.
fn needs_inspection(permit: &Permit, destination: &TunnelTarget) -> bool {
    // Passthrough would send the app's plaintext to port 443.
    if destination.is_upgraded() && !permit.originates_tls() {
        return true;
    }

    let Some(policy) = permit.policy() else { return false };
    let rules = TunnelRules::new(policy.data(), permit.input());
    match permit.target() {
        Some(EgressTarget::Workload { .. }) if !permit.is_audit_only() => rules.intercepts(),
        Some(target @ EgressTarget::Workload { .. }) if !target.is_opaque_port() => true,
        _ => rules.inspects(),
    }
}

/// Returns whether a wider rule or audit mode allows copying the bytes of an inspected tunnel unread.
fn allows_opaque(guest: &GuestConnection, target: &TunnelTarget, first_bytes: &[u8]) -> bool {
    let port = opaque_port(guest, target, first_bytes);
    let input = routed_input(guest, &target.host, port, first_bytes);
    guest.egress.decider.would_allow(guest.spec.pod_uid.as_str(), input)
}

/// Returns the port for opaque bytes. An upgraded tunnel returns to port 80, unless a rule adds TLS to those bytes too.
fn opaque_port(guest: &GuestConnection, target: &TunnelTarget, first_bytes: &[u8]) -> u16 {
    if !target.is_upgraded() {
        return target.port;
    }

    let input = routed_input(guest, &target.host, target.port, first_bytes);
    let adds_tls = guest.egress.decider.would_originate_tls(guest.spec.pod_uid.as_str(), &input);
    if adds_tls { target.port } else { target.dialed_port() }
}

fn routed_input(guest: &GuestConnection, host: &Host, port: u16, first_bytes: &[u8]) -> Input {
    let route = guest.with_router(false, |router| router.route(host, port));
    let (callee, callee_port) = authorized(route.as_ref(), host, port);
    certificate::opaque_input(guest, callee, callee_port, first_bytes)
}

/// Authorizes, dials and runs a tunnel whose first bytes have shown that it is opaque.
async fn reopen_as_opaque(guest: &GuestConnection, target: &TunnelTarget, client: PrefixedStream, mut record: Record) {
    let port = opaque_port(guest, target, client.prefix());
    record.set_upgraded(port != target.dialed_port());
    let route = guest.route(&target.host, port, false, &mut record);
    let (callee, callee_port) = authorized(route.as_deref(), &target.host, port);

    let input = certificate::opaque_input(guest, callee, callee_port, client.prefix());
    let opened = match guest.egress.decider.decide(input, &mut record) {
        Ok(permit) => dial(guest, permit.with_route(route), &mut record).await,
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
    let is_upgraded = port == 80 && guest.upgrades_port_80(&host);
    record.set_upgraded(is_upgraded);

    let destination = TunnelTarget { host, port: if is_upgraded { 443 } else { port }, may_upgrade: port == 80 };
    open_target(guest, destination, record).await
}

/// Like [`open_by_name`], but also upgrades port 80 of a workload.
pub(super) async fn open_dependency(
    guest: &GuestConnection,
    Dependency { host, port, .. }: &Dependency,
    record: &mut Record,
) -> Result<OpenTunnel, Reason> {
    let policy = guest.egress.decider.current_policy().filter(|_| *port == 80);
    if policy.is_some_and(|policy| workload_defaults_to_443(policy.data(), &guest.subject, host)) {
        record.set_upgraded(true);
        return open(guest, host, 443, record).await;
    }

    open_by_name(guest, host.as_str(), *port, record).await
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
