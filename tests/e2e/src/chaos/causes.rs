//! Finds the injected fault that explains a failed call.
//!
//! A fault explains a failure only if it lay on the call's route, overlapped the call in time, and can produce that
//! outcome. A slow link, a new bundle and the start or removal of another pod explain nothing.

use nova_programs::load::Outcome;
use serde::{Deserialize, Serialize};

use super::clients::Route;
use super::history::{Fault, FaultKind, TimeSpan};
use crate::lab::files::Workload;

/// Time after the end of a fault in which it still explains a failure. It covers the supervisors' polls of the bundle
/// and the SVIDs, and one health check.
const RECOVERY_MS: u64 = 2_000;
/// Time after which a supervisor retries a bundle that it could not store.
const BUNDLE_RETRY_MS: u64 = 5_000;
/// A fault that ended longer ago than this explains nothing.
pub(super) const LOOKBACK_MS: u64 = 30_000;
/// Time that a client's process may take to read its files.
const START_MS: u64 = 500;

/// `PERMISSION_DENIED`.
pub(super) const GRPC_DENIED: u16 = 7;
/// `UNAVAILABLE`.
pub(super) const GRPC_UNAVAILABLE: u16 = 14;

/// The reason why a call failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Cause {
    /// The rule that allows it was revoked.
    RevokedRule,
    /// The CA of a certificate on its route was no longer trusted.
    RevokedCa,
    /// Its caller or callee was restarted.
    PodRestart,
    /// The link of its caller or callee was stalled.
    StalledLink,
    /// The external client could not reach the node.
    LinkDown,
    /// A supervisor could not write its audit log.
    FullDisk,
}

/// A call, as its client saw it.
#[derive(Clone, Copy)]
pub(super) struct Call {
    pub(super) route: Route,
    pub(super) span: TimeSpan,
    /// The start of the client's process. An external client reads its certificate and its roots only then.
    pub(super) client_started_ms: u64,
    pub(super) outcome: Outcome,
}

impl Call {
    /// Returns the cause of the call's outcome among `faults`.
    pub(super) fn cause(&self, faults: &[Fault]) -> Option<Cause> {
        let causes = faults.iter().filter_map(|fault| self.effect_of(fault, faults));
        causes.filter(|cause| cause.can_produce(self.outcome)).min()
    }

    fn effect_of(&self, fault: &Fault, all: &[Fault]) -> Option<Cause> {
        let Route { caller, callee, rule, is_tls } = self.route;
        let is_external = caller.is_none();
        let is_on_route = |pod| [caller, callee].iter().flatten().any(|workload: &Workload| workload.pod == pod);

        let is_current = effective_span(fault, all).overlaps(self.span);
        let depends_on_files = is_external && is_tls && self.followed_client_start(fault, all);

        match fault.kind {
            FaultKind::ClientRotation if depends_on_files => Some(Cause::RevokedCa),
            // The client's roots include the next CA, so they survive one rotation.
            FaultKind::SvidRotation if depends_on_files && self.count_rotations(all) > 1 => Some(Cause::RevokedCa),
            _ if !is_current => None,

            // The client has read roots without the previous CA, while a supervisor may still present an SVID from it.
            FaultKind::SvidRotation if depends_on_files && fault.span.start_ms <= self.client_started_ms + START_MS => {
                Some(Cause::RevokedCa)
            }
            FaultKind::Revocation(revoked) if revoked == rule => Some(Cause::RevokedRule),
            FaultKind::SvidRotation if caller.is_some() && callee.is_some() => Some(Cause::RevokedCa),
            FaultKind::Restart(pod) if is_on_route(pod) => Some(Cause::PodRestart),
            FaultKind::StalledLink(pod) if is_on_route(pod) => Some(Cause::StalledLink),
            FaultKind::LinkDown if is_external => Some(Cause::LinkDown),
            FaultKind::FullDisk => Some(Cause::FullDisk),
            _ => None,
        }
    }

    /// Returns whether `fault` took effect between the start of the client and the end of the call.
    fn followed_client_start(&self, fault: &Fault, all: &[Fault]) -> bool {
        let client_span = TimeSpan { start_ms: self.client_started_ms, ..self.span };
        effective_span(fault, all).overlaps(client_span)
    }

    fn count_rotations(&self, faults: &[Fault]) -> usize {
        let rotations = faults.iter().filter(|fault| fault.kind == FaultKind::SvidRotation);
        rotations.filter(|fault| self.followed_client_start(fault, faults)).count()
    }
}

impl Cause {
    fn can_produce(self, outcome: Outcome) -> bool {
        match outcome {
            Outcome::Unanswered => true,
            Outcome::Status(403) | Outcome::GrpcStatus(GRPC_DENIED) => self == Self::RevokedRule,
            // The node itself answers these, so a client that cannot reach it gets none.
            Outcome::Status(502 | 503) | Outcome::GrpcStatus(GRPC_UNAVAILABLE) => self != Self::LinkDown,
            _ => false,
        }
    }
}

/// Returns the time in which `fault` can make calls fail.
fn effective_span(fault: &Fault, all: &[Fault]) -> TimeSpan {
    let span = fault.span.extended_by(RECOVERY_MS);
    if !matches!(fault.kind, FaultKind::Revocation(_) | FaultKind::ClientRotation) {
        return span;
    }

    // These end with a bundle, which a supervisor activates only once it can store it.
    let loading = TimeSpan { start_ms: fault.span.end_ms, ..span };
    match all.iter().find(|other| other.kind == FaultKind::FullDisk && other.span.overlaps(loading)) {
        Some(disk) => TimeSpan { end_ms: disk.span.extended_by(BUNDLE_RETRY_MS + RECOVERY_MS).end_ms, ..span },
        None => span,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lab::files::{A, B, X};

    const FROM_APP: Route = Route { caller: Some(X), callee: Some(A), rule: "x-to-a", is_tls: true };
    const FROM_OUTSIDE: Route = Route { caller: None, rule: "partner-to-a", ..FROM_APP };

    fn fault(kind: FaultKind, start_ms: u64) -> Fault {
        Fault { kind, span: TimeSpan { start_ms, end_ms: start_ms + 100 } }
    }

    /// Returns a call at 10 s, from a client that started at 5 s.
    fn call(route: Route, outcome: Outcome) -> Call {
        Call { route, span: TimeSpan { start_ms: 10_000, end_ms: 10_010 }, client_started_ms: 5_000, outcome }
    }

    #[test]
    fn fault_must_be_on_route() {
        for (kind, expected) in [
            (FaultKind::Restart(A.pod), Some(Cause::PodRestart)),
            (FaultKind::Restart(B.pod), None),
            (FaultKind::Revocation("x-to-a"), Some(Cause::RevokedRule)),
            (FaultKind::Revocation("x-to-db"), None),
            (FaultKind::LinkDown, None),
            (FaultKind::ClientRotation, None),
            (FaultKind::NewPod, None),
            (FaultKind::Other, None),
        ] {
            assert_eq!(call(FROM_APP, Outcome::Unanswered).cause(&[fault(kind, 10_000)]), expected, "{kind:?}");
        }
    }

    #[test]
    fn fault_must_overlap_call() {
        for (start_ms, expected) in [(7_800, None), (8_000, Some(Cause::FullDisk)), (10_020, None)] {
            let faults = [fault(FaultKind::FullDisk, start_ms)];
            assert_eq!(call(FROM_APP, Outcome::Status(503)).cause(&faults), expected, "{start_ms}");
        }
    }

    #[test]
    fn fault_must_fit_outcome() {
        let faults = [fault(FaultKind::Restart(A.pod), 10_000)];

        for outcome in [Outcome::Status(403), Outcome::Status(400), Outcome::Corrupt, Outcome::TimedOut] {
            assert_eq!(call(FROM_APP, outcome).cause(&faults), None, "{outcome:?}");
        }
    }

    #[test]
    fn full_disk_prolongs_revocation() {
        let call = call(FROM_APP, Outcome::Status(403));
        let revocation = fault(FaultKind::Revocation("x-to-a"), 5_000);

        for (disk_ms, expected) in [(5_050, Some(Cause::RevokedRule)), (4_000, None), (9_000, None)] {
            assert_eq!(call.cause(&[revocation, fault(FaultKind::FullDisk, disk_ms)]), expected, "{disk_ms}");
        }
    }

    #[test]
    fn external_client_survives_one_svid_rotation() {
        let call = call(FROM_OUTSIDE, Outcome::Unanswered);
        let rotations = [fault(FaultKind::SvidRotation, 6_000), fault(FaultKind::SvidRotation, 10_000)];

        assert_eq!(call.cause(&rotations[1..]), None);
        assert_eq!(call.cause(&rotations), Some(Cause::RevokedCa));

        let just_started = Call { client_started_ms: 10_000, ..call };
        assert_eq!(just_started.cause(&rotations[1..]), Some(Cause::RevokedCa));
    }
}
