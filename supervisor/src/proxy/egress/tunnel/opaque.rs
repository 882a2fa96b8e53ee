//! Opaque tunnels: the opening bytes are checked for TLS and its SNI, then everything is copied under one permit.

use nova_audit::{DetailCode, Reason, Verdict};
use nova_engine::data::EgressTarget;
use nova_model::host::Host;

use super::reject::close_with_error;
use super::sni_check::{OpeningError, TunnelOpening};
use crate::audit::{Entry, Record};
use crate::authz::{Permit, explain_tls_required, until_revoked};
use crate::conn::CloseWatcher;
use crate::limits::flow::Flow;
use crate::net::stream::{PrefixedStream, Stream};
use crate::protocol::client_hello::{ExpectedTls, SniError, SniTracker};
use crate::proxy::copy::{CopyLimits, copy_bidirectional};
use crate::proxy::egress::GuestConnection;
use crate::tls::{Callee, until_distrusted};

pub(super) async fn run(
    guest: &GuestConnection,
    mut permit: Permit,
    upstream: Stream,
    client: PrefixedStream,
    mut record: Record,
) {
    let mut close_watcher = CloseWatcher::new(&guest.endpoint, &guest.egress.policy);
    if let Some(certificate) = permit.certificate() {
        record.mark_injected(certificate.name());
    }

    record.write_open();
    let limits =
        CopyLimits::new(&guest.endpoint, &guest.spec, Flow::FromGuest, None).with_destination(upstream.destination());

    let callee = upstream.callee().cloned();
    let until_terminated = async |close_watcher: &mut CloseWatcher, permit: &Permit| {
        tokio::select! {
            biased;
            reason = until_revoked(close_watcher, &guest.egress.decider, permit, &guest.endpoint) => reason,
            () = until_distrusted(callee.as_deref()) => Reason::UpstreamIdentity,
        }
    };

    let mut tracker = SniTracker::new(expected_tls(guest, &permit));
    if permit.requires_app_tls() {
        tracker = tracker.require_tls();
    }

    let mut opening = TunnelOpening::new(client, upstream);
    let checked = tokio::select! {
        biased;
        reason = until_terminated(&mut close_watcher, &permit) => Err(OpeningError::Closed(reason)),
        checked = opening.check(tracker, &limits) => checked,
    };

    record.add_bytes(opening.from_caller, opening.to_caller);
    match checked {
        Ok(()) => {}
        Err(OpeningError::Rejected(violation)) => return reject(guest, &permit, opening, violation, record).await,
        Err(OpeningError::Closed(reason)) => {
            record_close(guest, reason, callee.as_deref(), &mut record);
            tokio::join!(opening.caller.stream.abort(), opening.callee.stream.abort());
            return;
        }
    }

    if opening.has_client_hello {
        permit.mark_app_tls();
    } else if permit.would_deny_plaintext() && (opening.from_caller > 0 || !opening.caller.prefix.is_empty()) {
        record.verdict(Verdict::WouldDeny, Reason::TlsRequired);
    }

    let mut record = record.into_sent();
    let outcome =
        copy_bidirectional(opening.caller, opening.callee, limits, until_terminated(&mut close_watcher, &permit)).await;
    record.add_bytes(outcome.from_caller, outcome.to_caller);
    record_close(guest, outcome.close, callee.as_deref(), &mut record);
}

fn record_close(guest: &GuestConnection, reason: Reason, callee: Option<&Callee>, record: &mut Entry) {
    guest.set_close_reason(reason);
    record.set_close_reason(reason);

    // In TLS 1.3, a server rejects the client's certificate when the tunnel is already open.
    if reason == Reason::UpstreamIdentity && !callee.is_some_and(Callee::is_distrusted) {
        record.fail(reason);
        record.set_detail(DetailCode::RefusedByPeer);
    }
}

fn expected_tls<'p>(guest: &GuestConnection, permit: &'p Permit) -> ExpectedTls<'p> {
    let host = permit.input().host().map_or("", Host::as_str);
    let is_address = permit.input().host().is_some_and(|host| host.address().is_some());
    match permit.target() {
        _ if permit.certificate().is_some() => ExpectedTls::NoTls,
        Some(EgressTarget::Workload { port, .. }) if has_opaque_replica(guest, permit, *port) => ExpectedTls::Any,
        Some(EgressTarget::Workload { .. }) => ExpectedTls::NoTls,
        Some(EgressTarget::Cidr { .. }) => ExpectedTls::Any,
        Some(EgressTarget::External { sni_optional, .. }) if let Some(route) = permit.route() => {
            let service = route.service.full_name.as_str();
            let is_optional = *sni_optional;
            if route.is_external_name() {
                ExpectedTls::NameOrService { host, service, is_optional }
            } else {
                ExpectedTls::Any
            }
        }
        // A client that dials an address sends no server name.
        Some(EgressTarget::External { .. }) if is_address => ExpectedTls::NameIfPresent(host),
        Some(EgressTarget::External { sni_optional: true, .. }) => ExpectedTls::NameIfPresent(host),
        Some(EgressTarget::External { .. }) | None => ExpectedTls::Name(host),
    }
}

/// Returns whether some replica of the callee gives `port` the protocol `tcp`. Apps that share a workload can differ,
/// and the permit has only the first target.
fn has_opaque_replica(guest: &GuestConnection, permit: &Permit, port: u16) -> bool {
    let Some(policy) = guest.egress.decider.current_policy() else { return false };
    let Some(host) = permit.input().host() else { return false };
    let others = policy.egress_targets(&guest.subject, host, port).map(|(_, target)| target);
    permit.target().into_iter().chain(others).any(EgressTarget::is_opaque_port)
}

/// Records the violation, sends the client an error, and closes both sides.
async fn reject(guest: &GuestConnection, permit: &Permit, opening: TunnelOpening, violation: SniError, record: Record) {
    let reason = match violation {
        SniError::UnexpectedTls if permit.certificate().is_some() => Reason::NeedsOpaqueGrant,
        SniError::UnexpectedTls => Reason::AppTlsToWorkload,
        SniError::NotTls => Reason::TlsRequired,
        _ => Reason::SniMismatch,
    };
    guest.set_close_reason(reason);
    let mut record = record.after_attempt(opening.from_caller > 0);
    record.reject(reason);

    match violation {
        SniError::UnexpectedTls => {}
        SniError::NotTls => explain_tls_required(&mut record),
        SniError::WrongName(name) => {
            record.set_detail(DetailCode::DifferentSni);
            record.set_sni(&name);
        }
        SniError::NoName => {
            record.set_detail(DetailCode::NoName);
            let fault = "the ClientHello has no server name; send SNI, or add `sni: optional` to the rule";
            record.set_fault(fault.to_owned());
        }
        SniError::Malformed => record.set_detail(DetailCode::HelloMalformed),
        SniError::TooLong => record.set_detail(DetailCode::HelloTooLong),
    }

    record.set_close_reason(reason);
    tokio::join!(close_with_error(opening.caller.stream, reason, &mut record), opening.callee.stream.abort());
}
