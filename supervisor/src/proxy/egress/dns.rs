//! DNS queries of guests. The cluster's zone is answered from memory, and other SRV and TXT records are looked up. The
//! relay answers the remaining address queries itself.
//!
//! ```text
//! query -> decide(connect, dns) -> name checks and rate limit -> new upstream query -> records of the queried type
//! ```
//!
//! A denied name has no records. Many clients probe for optional records, and would retry or fail on an error code.

use std::io;
use std::rc::Rc;
use std::time::Duration;

use hickory_resolver::proto::op::ResponseCode;
use hickory_resolver::proto::rr::{Name, Record as DnsRecord, RecordType};
use nova_audit::{PublicReason, Reason};
use nova_engine::input::Input;
use tokio::io::AsyncReadExt;
use tokio::time::timeout;
use tracing::Instrument;

use super::GuestConnection;
use crate::audit::Record;
use crate::authz::{Answer, Zone};
use crate::net::stream::{Stream, write_and_flush};
use crate::protocol::dns::{AddressQuestion, GuestQuery, MAX_QUERY_LEN, Question};

/// Timeout for reading the query, and for writing the response.
const IO_TIMEOUT: Duration = Duration::from_secs(5);
/// TTL of the records in the cluster's zone in seconds, as in CoreDNS.
const ZONE_TTL: u32 = 5;

/// Answers one query.
pub(super) async fn serve(guest: Rc<GuestConnection>, mut stream: Stream) {
    let bytes = timeout(IO_TIMEOUT, read_query(&mut stream)).await.ok().and_then(Result::ok);
    let Some(query) = bytes.as_deref().and_then(GuestQuery::parse) else {
        guest.open_record().deny(Reason::Malformed);
        guest.set_close_reason(Reason::Malformed);
        return guest.throttle_denial().await;
    };

    guest.wait_for_audit_budget().await;
    if query.address_question().is_some() {
        // Only the pods of a cluster ask for addresses, and any name could be a Service's.
        guest.egress.dialer.endpoints().addresses().wait_for_table().await;
    }

    if let Some(answer) = query_zone(&guest, &query) {
        guest.mark_active();
        return respond(&guest, stream, &zone_response(&query, answer), Reason::Done).await;
    }

    let mut record = guest.open_record();
    let span = record.span();
    let result = match query.question() {
        Some(question) => lookup(&guest, &question, &mut record).instrument(span).await,
        None => {
            record.deny(Reason::Unsupported);
            Err(Reason::Unsupported)
        }
    };

    let reason = result.as_ref().err().copied().unwrap_or(Reason::Done);
    let code = match reason.public() {
        PublicReason::Ok | PublicReason::Denied | PublicReason::Unsupported => ResponseCode::NoError,
        _ => ResponseCode::ServFail,
    };

    let response = query.response(code, result.unwrap_or_default()).unwrap_or_default();
    record.add_bytes(bytes.map_or(0, |bytes| bytes.len() as u64), response.len().saturating_sub(2) as u64);
    drop(record);

    if reason != Reason::Done {
        guest.throttle_denial().await;
    }

    respond(&guest, stream, &response, reason).await;
}

/// Returns `None` outside a cluster, before its Services are known, and for a query that must be passed on.
fn query_zone(guest: &GuestConnection, query: &GuestQuery) -> Option<Answer> {
    if guest.awaits_addresses() {
        return None;
    }

    guest.with_router(false, |router| {
        router.addresses.domain()?;

        let zone = Zone { router, decider: &guest.egress.decider, caller: &guest.spec };
        match query.address_question() {
            Some(AddressQuestion::Forward(name)) => Some(zone.addresses(&name).unwrap_or(Answer::Records(Vec::new()))),
            Some(AddressQuestion::Reverse(address)) => Some(zone.names(address)),
            None => zone.locations(&query.question().filter(|question| question.record_type == RecordType::SRV)?),
        }
    })
}

fn zone_response(query: &GuestQuery, answer: Answer) -> Vec<u8> {
    let response = match answer {
        Answer::NoSuchName => query.response(ResponseCode::NXDomain, Vec::new()),
        Answer::Records(records) => {
            let records = records.into_iter().map(|data| DnsRecord::from_rdata(Name::root(), ZONE_TTL, data));
            query.response(ResponseCode::NoError, records.collect())
        }
    };
    response.unwrap_or_default()
}

async fn respond(guest: &GuestConnection, mut stream: Stream, response: &[u8], reason: Reason) {
    let sent = timeout(IO_TIMEOUT, write_and_flush(&mut stream, response)).await;
    guest.set_close_reason(if matches!(sent, Ok(Ok(()))) { reason } else { Reason::Reset });
}

async fn read_query(stream: &mut Stream) -> io::Result<Vec<u8>> {
    let len = usize::from(stream.read_u16().await?);
    if len > MAX_QUERY_LEN {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let mut bytes = vec![0; len];
    stream.read_exact(&mut bytes).await?;
    Ok(bytes)
}

async fn lookup(guest: &GuestConnection, question: &Question, record: &mut Record) -> Result<Vec<DnsRecord>, Reason> {
    let decider = &guest.egress.decider;
    let input_for = |host| Input::egress_lookup(guest.spec.workload.key().to_string(), host);
    let is_granted = |host| decider.would_allow(guest.spec.pod_uid.as_str(), input_for(host));

    // A rule may also cover the whole name, as `*.example.com` does for `_ldap._tcp.example.com`.
    let host = if !is_granted(&question.host) && is_granted(&question.name) { &question.name } else { &question.host };
    record.set_dest(host.as_str(), 0);
    record.set_query(format!("{} {}", question.record_type, question.name));
    let permit = decider.decide(input_for(host), record)?;
    guest.mark_active();

    guest.egress.dialer.lookup_records(&permit, question, &guest.endpoint).await.map_err(|failure| {
        record.set_dial_failure(None, failure.detail);
        record.fail(failure.reason);
        failure.reason
    })
}
