//! Maps pod phases and supervisor statuses to the pod states reported to the controller.
//!
//! A pod is CREATING until a supervisor confirms that it is serving. FAILED always carries a reason from a closed set.

use std::collections::BTreeMap;
use std::time::Duration;

use nova_proto::control::{EndpointStatus, Phase as EndpointPhase};
use nova_proto::node::{PodState, PodStatus as PodReport};
use nova_proto::phase::PhaseReason;
use tokio::time::Instant;

use super::assigned::RejectedPod;
use crate::control::table::SlotEndpointStatus;
use crate::pods::{FailureReason, Phase, PodStatus, SocketStatus};

/// A failure reason with a human-readable message.
type FailureDetail = (FailureReason, String);

/// Builds the report for `pod` from the supervisors' statuses in `slots`. `is_late` means that its start timeout has
/// expired.
pub(super) fn report(pod: &PodStatus, slots: &[SlotEndpointStatus], is_late: bool) -> PodReport {
    let (state, problem) = match pod.phase {
        // Generation 0 has never started.
        Phase::Stopped if pod.generation > 0 => (PodState::Stopped, None),
        Phase::Exited if pod.exit_code == Some(0) => (PodState::Stopped, None),
        Phase::Exited => (PodState::Failed, Some((FailureReason::GuestEnded, pod.reason.clone()))),
        Phase::Stopped | Phase::WaitingForIp | Phase::Starting | Phase::Restarting => (PodState::Creating, None),
        Phase::Pending | Phase::Ready => match startup_failure(slots, is_late) {
            Some(problem) => (PodState::Failed, Some(problem)),
            None => (PodState::Creating, None),
        },
        Phase::Running => (PodState::Running, running_failure(slots)),
        Phase::Draining => (PodState::Terminating, None),
        Phase::Failed => {
            (PodState::Failed, Some((pod.failure.unwrap_or(FailureReason::VmBootFailed), pod.reason.clone())))
        }
    };

    let (reason, message) = match problem {
        Some((failure, message)) => (failure.as_str().to_owned(), message),
        None => (String::new(), info_message(pod)),
    };
    PodReport { pod_uid: pod.pod_uid.clone(), generation: pod.generation, state: state as i32, reason, message }
}

/// Returns the informational message for a pod that has not failed.
fn info_message(pod: &PodStatus) -> String {
    if !pod.reason.is_empty() {
        return pod.reason.clone();
    }
    pod.socket.as_ref().and_then(SocketStatus::rejection_message).unwrap_or_default()
}

/// Merges rejected assignments into `reports`. An existing pod keeps its state, and any other is reported as failed.
pub(super) fn add_rejected(reports: &mut Vec<PodReport>, rejected: &[RejectedPod]) {
    for RejectedPod { pod_uid, failure, message } in rejected {
        let reason = failure.as_str().to_owned();
        let message = message.clone();
        match reports.iter_mut().find(|report| report.pod_uid == *pod_uid) {
            Some(report) => {
                report.reason = reason;
                report.message = message;
            }
            None => {
                let state = PodState::Failed as i32;
                reports.push(PodReport { pod_uid: pod_uid.clone(), generation: 0, state, reason, message });
            }
        }
    }
}

/// Returns the failure of a starting pod. Permanent errors count immediately, and others only after the start timeout.
fn startup_failure(slots: &[SlotEndpointStatus], is_late: bool) -> Option<FailureDetail> {
    let statuses = live_statuses(slots);
    let Some(first) = statuses.first() else {
        return if is_late { Some(no_supervisor()) } else { None };
    };

    if statuses.iter().any(|status| is_progressing(status)) {
        return None;
    }
    if !is_late && !statuses.iter().all(|status| is_permanent(status)) {
        return None;
    }

    Some((failure_of(first), status_message(first)))
}

/// Returns the problem of a running pod, if any.
fn running_failure(slots: &[SlotEndpointStatus]) -> Option<FailureDetail> {
    let statuses = live_statuses(slots);
    if statuses.is_empty() && !slots.iter().any(|slot| slot.live) {
        return Some(no_supervisor());
    }

    if statuses.iter().any(|status| status.phase() == EndpointPhase::Serving) {
        return None;
    }

    let unhealthy = statuses.iter().find(|status| status.phase() == EndpointPhase::Unhealthy)?;
    Some((failure_of(unhealthy), status_message(unhealthy)))
}

fn live_statuses(slots: &[SlotEndpointStatus]) -> Vec<&EndpointStatus> {
    slots.iter().filter(|slot| slot.live).filter_map(|slot| slot.status.as_ref()).collect()
}

fn no_supervisor() -> FailureDetail {
    (FailureReason::SupervisorUnavailable, "no supervisor for this pod is connected".to_owned())
}

fn is_progressing(status: &EndpointStatus) -> bool {
    matches!(status.phase(), EndpointPhase::Healthy | EndpointPhase::Listening | EndpointPhase::Serving)
}

fn is_permanent(status: &EndpointStatus) -> bool {
    match PhaseReason::from_code(&status.reason) {
        PhaseReason::SvidTimeout => true,
        // These clear once the conflicting endpoint is removed.
        PhaseReason::IpInUse | PhaseReason::CidInUse => false,
        _ => status.phase() == EndpointPhase::Rejected,
    }
}

fn failure_of(status: &EndpointStatus) -> FailureReason {
    match (PhaseReason::from_code(&status.reason), status.phase()) {
        (PhaseReason::WaitingForSvid | PhaseReason::SvidTimeout | PhaseReason::SvidExpired, _) => {
            FailureReason::SvidTimeout
        }
        (PhaseReason::WaitingForPolicy, _) => FailureReason::PolicyMissing,
        (PhaseReason::RouteMissing, _) => FailureReason::SupervisorRefused,
        (PhaseReason::AuditUnavailable | PhaseReason::WaitingForAddresses, _) => FailureReason::SupervisorUnavailable,
        (_, EndpointPhase::SvidReady | EndpointPhase::Unhealthy) | (PhaseReason::PresenceLost, _) => {
            FailureReason::HealthCheckFailed
        }
        _ => FailureReason::SupervisorRefused,
    }
}

fn status_message(status: &EndpointStatus) -> String {
    let parts = [status.reason.as_str(), status.message.as_str()].into_iter().filter(|text| !text.is_empty());
    parts.collect::<Vec<_>>().join(": ")
}

/// The reports last sent to the controller, used to send only changes.
#[derive(Debug, Default)]
pub(super) struct ReportTracker {
    reports: BTreeMap<String, PodReport>,
    starts: BTreeMap<String, PodStart>,
}

/// The generation and start time of a starting pod.
#[derive(Clone, Copy, Debug)]
struct PodStart {
    generation: u64,
    at: Instant,
}

impl ReportTracker {
    /// Invalidates all reports, so that they are resent on a new stream.
    pub(super) fn reset_stream(&mut self) {
        for report in self.reports.values_mut() {
            report.state = PodState::Unspecified as i32;
        }
    }

    /// Returns whether the pod's current generation has been starting for at least `start_timeout`.
    pub(super) fn is_late(&mut self, pod: &PodStatus, now: Instant, start_timeout: Duration) -> bool {
        if !matches!(pod.phase, Phase::Pending | Phase::Ready) {
            self.starts.remove(&pod.pod_uid);
            return false;
        }

        let current = PodStart { generation: pod.generation, at: now };
        let start = self.starts.entry(pod.pod_uid.clone()).or_insert(current);
        if start.generation != pod.generation {
            *start = current;
        }

        now.duration_since(start.at) >= start_timeout
    }

    /// Returns the reports that have changed, plus a STOPPED report for each pod that has disappeared.
    pub(super) fn changes(&mut self, reports: Vec<PodReport>) -> Vec<PodReport> {
        let mut previous = std::mem::take(&mut self.reports);
        let mut changes = Vec::new();
        for report in reports {
            if previous.remove(&report.pod_uid).as_ref() != Some(&report) {
                changes.push(report.clone());
            }
            self.reports.insert(report.pod_uid.clone(), report);
        }

        for (pod_uid, last) in previous {
            self.starts.remove(&pod_uid);
            let state = PodState::Stopped as i32;
            if last.state != state {
                changes.push(PodReport { pod_uid, generation: last.generation, state, ..PodReport::default() });
            }
        }

        changes
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::table::SlotKey;

    fn pod(phase: Phase) -> PodStatus {
        PodStatus { pod_uid: "a".into(), generation: 1, phase, ..PodStatus::default() }
    }

    fn slot(number: u32, live: bool, phase: EndpointPhase, reason: &str) -> SlotEndpointStatus {
        let status = EndpointStatus { phase: phase as i32, reason: reason.into(), ..EndpointStatus::default() };
        SlotEndpointStatus { slot: SlotKey { dedicated: String::new(), slot: number }, live, status: Some(status) }
    }

    #[track_caller]
    fn assert_reports(phase: Phase, slots: &[SlotEndpointStatus], is_late: bool, expected: (PodState, &str)) {
        let report = report(&pod(phase), slots, is_late);
        assert_eq!((report.state(), report.reason.as_str()), expected, "{phase:?}, late: {is_late}, {slots:?}");
    }

    #[test]
    fn maps_phases_to_pod_states() {
        for (phase, state) in [
            (Phase::Starting, PodState::Creating),
            (Phase::Pending, PodState::Creating),
            (Phase::Ready, PodState::Creating),
            (Phase::Running, PodState::Running),
            (Phase::Draining, PodState::Terminating),
            (Phase::Stopped, PodState::Stopped),
        ] {
            assert_reports(phase, &[slot(0, true, EndpointPhase::Serving, "")], false, (state, ""));
        }

        let mut new = pod(Phase::Stopped);
        new.generation = 0;
        assert_eq!(report(&new, &[], false).state(), PodState::Creating, "never started");
    }

    #[test]
    fn derives_failure_from_supervisor_status() {
        for (phase, reason, early, late) in [
            (EndpointPhase::Waiting, "waiting_for_svid", None, "svid_timeout"),
            (EndpointPhase::Waiting, "svid_timeout", Some("svid_timeout"), "svid_timeout"),
            (EndpointPhase::SvidReady, "guest_refused", None, "health_check_failed"),
            (EndpointPhase::SvidReady, "waiting_for_policy", None, "policy_missing"),
            (EndpointPhase::Rejected, "bad_ip", Some("supervisor_refused"), "supervisor_refused"),
            (EndpointPhase::Rejected, "ip_in_use", None, "supervisor_refused"),
        ] {
            let slots = [slot(0, true, phase, reason)];
            let expected = early.map_or((PodState::Creating, ""), |reason| (PodState::Failed, reason));
            assert_reports(Phase::Pending, &slots, false, expected);
            assert_reports(Phase::Pending, &slots, true, (PodState::Failed, late));
        }

        let disconnected = [slot(0, false, EndpointPhase::Healthy, "")];
        assert_reports(Phase::Pending, &disconnected, true, (PodState::Failed, "supervisor_unavailable"));

        let other_slot =
            [slot(0, true, EndpointPhase::Waiting, "svid_timeout"), slot(1, true, EndpointPhase::Healthy, "")];
        assert_reports(Phase::Pending, &other_slot, true, (PodState::Creating, ""));
    }

    #[test]
    fn reports_unhealthy_pod_as_running() {
        let unhealthy = slot(0, true, EndpointPhase::Unhealthy, "upstream_timeout");
        let one = std::slice::from_ref(&unhealthy);
        assert_reports(Phase::Running, one, false, (PodState::Running, "health_check_failed"));

        let other = [unhealthy.clone(), slot(1, true, EndpointPhase::Serving, "")];
        assert_reports(Phase::Running, &other, false, (PodState::Running, ""));

        let full = [slot(0, true, EndpointPhase::Unhealthy, "audit_unavailable")];
        assert_reports(Phase::Running, &full, false, (PodState::Running, "supervisor_unavailable"));

        let disconnected = [slot(0, false, EndpointPhase::Serving, "")];
        assert_reports(Phase::Running, &disconnected, false, (PodState::Running, "supervisor_unavailable"));
    }

    #[test]
    fn reports_each_change_once() {
        let mut tracker = ReportTracker::default();
        let running = report(&pod(Phase::Running), &[slot(0, true, EndpointPhase::Serving, "")], false);
        assert_eq!(tracker.changes(vec![running.clone()]).len(), 1);
        assert!(tracker.changes(vec![running.clone()]).is_empty());

        tracker.reset_stream();
        assert_eq!(tracker.changes(vec![running]).len(), 1, "a new stream gets all reports again");

        let end = tracker.changes(Vec::new());
        assert_eq!((end[0].pod_uid.as_str(), end[0].state(), end[0].generation), ("a", PodState::Stopped, 1));
        assert!(tracker.changes(Vec::new()).is_empty());
    }

    #[test]
    fn tracks_start_timeout_per_generation() {
        let mut tracker = ReportTracker::default();
        let start = Instant::now();
        let start_timeout = Duration::from_secs(10);
        let mut pod = pod(Phase::Pending);
        assert!(!tracker.is_late(&pod, start, start_timeout));
        assert!(tracker.is_late(&pod, start + start_timeout, start_timeout));

        pod.generation = 2;
        assert!(!tracker.is_late(&pod, start + start_timeout, start_timeout), "a new generation restarts the timer");

        pod.phase = Phase::Running;
        assert!(!tracker.is_late(&pod, start + start_timeout * 3, start_timeout));
    }
}
