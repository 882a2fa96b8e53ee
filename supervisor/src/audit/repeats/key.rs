//! The definition of a repeated call.

use std::net::IpAddr;
use std::time::Duration;

use nova_audit::{Direction, Phase, Reason, RecordKind, Verdict};
use nova_engine::decision::DecisionReason;
use nova_engine::input::Input;

use crate::audit::event::{AuditEvent, Dest};

/// The values that all calls of one summary have in common, besides their pod.
#[derive(PartialEq, Eq, Hash)]
pub(super) struct RepeatKey<'a> {
    kind: RecordKind,
    direction: Direction,
    phase: Option<Phase>,
    workload: &'a str,
    generation: u64,
    delivery: Option<String>,
    /// The whole input, because a caller can find two inputs with the same 64-bit `input_hash`.
    input: Option<&'a Input>,
    peer: Option<&'a str>,
    src_ip: Option<IpAddr>,
    dest: &'a Dest,
    reason: Reason,
    policy_reason: Option<&'static str>,
    close: Option<Reason>,
    statuses: [Option<u16>; 2],
    texts: [&'a str; 9],
    flags: [bool; 3],
    /// The binary logarithms of the sizes and of the seconds taken, so that an outlier does not vanish in a total.
    magnitudes: [Option<u32>; 5],
}

impl<'a> RepeatKey<'a> {
    /// Returns `None` for a call that always has its own record.
    pub(super) fn new(event: &'a AuditEvent) -> Option<Self> {
        // Every field is named, so that a new one cannot be left out by accident.
        let AuditEvent {
            time: _,
            decision_id: _,
            trace_id: _,
            count: _,
            repeated: _,
            served: _,
            follows_open: _,
            sent_after_us: _,
            // A record that has one also has a detail.
            certificate: _,
            kind,
            call_id,
            revision,
            engine,
            direction,
            phase,
            endpoint,
            peer,
            peer_ca,
            src,
            dest,
            query,
            method,
            path,
            rule,
            verdict,
            reason,
            detail,
            fault,
            site_message,
            credential,
            credential_injected,
            additional_credentials,
            upgraded,
            sni,
            intercepted,
            status,
            grpc_status,
            header_bytes,
            query_bytes,
            bytes_in,
            bytes_out,
            duration_us,
            close,
            input,
            policy_reason,
        } = event;

        let input = input.as_deref();
        let is_routine = *verdict == Verdict::Allow && detail.is_none() && site_message.is_none();
        let has_credential = !credential.is_empty() || *credential_injected || !additional_credentials.is_empty();
        let has_content = input.is_some_and(|input| input.mcp_method().is_some() || input.carries().next().is_some());
        if !is_routine || has_credential || has_content {
            return None;
        }

        let seconds = Duration::from_micros(*duration_us).as_secs();
        let amounts = [*header_bytes as u64, *query_bytes as u64, *bytes_in, *bytes_out, seconds];
        Some(Self {
            kind: *kind,
            direction: *direction,
            phase: *phase,
            workload: endpoint.workload.spiffe_id.as_str(),
            generation: endpoint.generation,
            delivery: endpoint.delivery.as_ref().map(ToString::to_string),
            input,
            peer: peer.as_deref(),
            src_ip: src.map(|src| src.ip()),
            dest,
            reason: *reason,
            policy_reason: policy_reason.map(DecisionReason::as_str),
            close: *close,
            statuses: [*status, *grpc_status],
            texts: [revision, engine, peer_ca, query, method, path, rule, fault, sni],
            flags: [*upgraded, *intercepted, call_id.is_empty()],
            magnitudes: amounts.map(u64::checked_ilog2),
        })
    }
}
