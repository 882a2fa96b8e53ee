//! An opaque tunnel: its begin is checked, then all bytes are copied under one permit.

use nova_engine::data::EgressTarget;
use nova_model::host::Host;

use super::begin::{Opening, Stopped};
use super::farewell::farewell;
use crate::audit::Record;
use crate::authz::{Permit, until_revoked};
use crate::conn::Cut;
use crate::endpoint::bandwidth::Pace;
use crate::limits::flow::Flow;
use crate::net::stream::{Prefixed, Stream};
use crate::protocol::client_hello;
use crate::protocol::client_hello::{Expected, Violation};
use crate::proxy::copy;
use crate::proxy::copy::Bounds;
use crate::proxy::egress::Guest;
use crate::reason::Reason;
use crate::tls::until_distrusted;

/// Carries the tunnel to its end.
pub(super) async fn carry(guest: &Guest, permit: Permit, upstream: Stream, caller: Prefixed, mut record: Record) {
    let mut cut = Cut::watch(&guest.endpoint, &guest.egress.policy);
    record.write_open();
    let bounds = Bounds {
        up: Pace::new(&guest.endpoint, Flow::FromGuest),
        down: Pace::new(&guest.endpoint, Flow::ToGuest),
        idle: guest.spec.limits.stream_idle,
    };
    let callee = upstream.callee().cloned();
    let until_over = async |cut: &mut Cut| {
        tokio::select! {
            biased;
            reason = until_revoked(cut, &guest.egress.decider, &permit) => reason,
            () = until_distrusted(callee.as_deref()) => Reason::UpstreamIdentity,
        }
    };
    let mut opening = Opening::new(caller, upstream);
    let checked = tokio::select! {
        biased;
        reason = until_over(&mut cut) => Err(Stopped::Closed(reason)),
        checked = opening.check(expected_tls(&permit), &bounds) => checked,
    };
    record.bytes(opening.from_caller, opening.to_caller);
    match checked {
        Ok(()) => {}
        Err(Stopped::Refused(violation)) => return refuse(guest, opening, violation, record).await,
        Err(Stopped::Closed(reason)) => {
            guest.ended(reason);
            record.close(reason);
            tokio::join!(opening.caller.stream.abort(), opening.callee.stream.abort());
            return;
        }
    }
    let mut record = record.sent();
    let outcome = copy::both_ways(opening.caller, opening.callee, bounds, until_over(&mut cut)).await;
    record.bytes(outcome.from_caller, outcome.to_caller);
    record.close(outcome.close);
    guest.ended(outcome.close);
}

fn expected_tls(permit: &Permit) -> Expected<'_> {
    let host = permit.input().host().map_or("", Host::as_str);
    match permit.target() {
        Some(EgressTarget::Workload { .. }) => Expected::NoTls,
        Some(EgressTarget::Cidr { .. }) => Expected::Any,
        Some(EgressTarget::External { sni_optional: true, .. }) => Expected::NameIfPresent(host),
        Some(EgressTarget::External { .. }) | None => Expected::Name(host),
    }
}

/// Records the violation, tells the client, and closes both sides.
async fn refuse(guest: &Guest, opening: Opening, violation: Violation, record: Record) {
    let reason = if violation == Violation::UnexpectedTls { Reason::AppTlsToWorkload } else { Reason::SniMismatch };
    guest.ended(reason);
    let mut record = record.tried(opening.from_caller > 0);
    record.refuse(reason);
    match violation {
        Violation::UnexpectedTls => {}
        Violation::WrongName(name) => {
            record.detail(client_hello::ANOTHER_NAME);
            record.sni(&name);
        }
        Violation::NoName => {
            record.detail(client_hello::NO_NAME);
            record.fault("the ClientHello has no server name; send SNI, or add `sni: optional` to the rule".to_owned());
        }
        Violation::Malformed => record.detail(client_hello::MALFORMED),
        Violation::TooLong => record.detail(client_hello::TOO_LONG),
    }
    record.close(reason);
    tokio::join!(farewell(opening.caller.stream, reason, &mut record), opening.callee.stream.abort());
}
