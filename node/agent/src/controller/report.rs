//! What a pod is for whoever placed it: CREATING until a supervisor has proven that it serves, and FAILED with a reason of the closed set.

use std::collections::BTreeMap;
use std::time::Duration;

use nova_proto::control::{EndpointStatus, Phase as Said};
use nova_proto::node::{PodState, PodStatus as Report};
use tokio::time::Instant;

use super::assigned::Refused;
use crate::delivery::SocketStatus;
use crate::failure::Failure;
use crate::pods::{Phase, PodStatus};
use crate::table::SlotStatus;

/// Reasons of a refusal that ends by itself when another endpoint goes.
const PASSING: [&str; 3] = ["ip_in_use", "cid_in_use", "workload_in_use"];

/// A failure, and words for people.
type Trouble = (Failure, String);

/// The report on a pod. `slots` is what supervisors say of it; `is_late`: it should serve by now.
pub(super) fn report(pod: &PodStatus, slots: &[SlotStatus], is_late: bool) -> Report {
    let (state, trouble) = match pod.phase {
        // Before the first start nothing has stopped.
        Phase::Stopped if pod.generation > 0 => (PodState::Stopped, None),
        Phase::Stopped | Phase::WaitingForIp | Phase::Starting => (PodState::Creating, None),
        Phase::Pending | Phase::Ready => match trouble(slots, is_late) {
            Some(trouble) => (PodState::Failed, Some(trouble)),
            None => (PodState::Creating, None),
        },
        Phase::Running => (PodState::Running, unwell(slots)),
        Phase::Draining => (PodState::Terminating, None),
        Phase::Failed => (PodState::Failed, Some((pod.failure.unwrap_or(Failure::VmBootFailed), pod.reason.clone()))),
    };
    let (reason, message) = trouble
        .map_or_else(|| (String::new(), remark(pod)), |(failure, message)| (failure.as_str().to_owned(), message));
    Report { pod_uid: pod.pod_uid.clone(), generation: pod.generation, state: state as i32, reason, message }
}

/// What there is to say of a pod that is well.
fn remark(pod: &PodStatus) -> String {
    let trouble = pod.socket.as_ref().and_then(SocketStatus::trouble).filter(|_| pod.reason.is_empty());
    trouble.unwrap_or_else(|| pod.reason.clone())
}

/// Adds what is wrong with assignments to the reports: a pod that runs goes on as it was, others have failed.
pub(super) fn add_refused(reports: &mut Vec<Report>, refused: &[Refused]) {
    for Refused { pod_uid, failure, message } in refused {
        let (reason, message) = (failure.as_str().to_owned(), message.clone());
        match reports.iter_mut().find(|report| report.pod_uid == *pod_uid) {
            Some(report) => (report.reason, report.message) = (reason, message),
            None => {
                let state = PodState::Failed as i32;
                reports.push(Report { pod_uid: pod_uid.clone(), generation: 0, state, reason, message });
            }
        }
    }
}

/// Why a pod that starts has failed: what a supervisor is sure of counts at once, all else when it is late.
fn trouble(slots: &[SlotStatus], is_late: bool) -> Option<Trouble> {
    let said = answers(slots);
    let is_on_its_way =
        |status: &&EndpointStatus| matches!(status.phase(), Said::Healthy | Said::Listening | Said::Serving);
    let Some(first) = said.first() else { return is_late.then(nobody_there) };
    if said.iter().any(is_on_its_way) || !(is_late || said.iter().all(|status| is_final(status))) {
        return None;
    }
    Some((failure_of(first), words(first)))
}

/// What is wrong with a pod that runs.
fn unwell(slots: &[SlotStatus]) -> Option<Trouble> {
    let said = answers(slots);
    if said.is_empty() && !slots.iter().any(|slot| slot.live) {
        return Some(nobody_there());
    }
    let is_unwell = |status: &&&EndpointStatus| status.phase() == Said::Unhealthy;
    let serves = said.iter().any(|status| status.phase() == Said::Serving);
    said.iter().find(is_unwell).filter(|_| !serves).map(|status| (failure_of(status), words(status)))
}

fn answers(slots: &[SlotStatus]) -> Vec<&EndpointStatus> {
    slots.iter().filter(|slot| slot.live).filter_map(|slot| slot.status.as_ref()).collect()
}

fn nobody_there() -> Trouble {
    (Failure::SupervisorUnavailable, "no supervisor that serves the pod is connected".to_owned())
}

fn is_final(status: &EndpointStatus) -> bool {
    status.reason == "svid_timeout" || (status.phase() == Said::Rejected && !PASSING.contains(&status.reason.as_str()))
}

fn failure_of(status: &EndpointStatus) -> Failure {
    match (status.reason.as_str(), status.phase()) {
        ("waiting_for_svid" | "svid_timeout" | "svid_expired", _) => Failure::SvidTimeout,
        ("waiting_for_policy", _) => Failure::PolicyMissing,
        ("route_missing", _) => Failure::SupervisorRefused,
        ("audit_unavailable", _) => Failure::SupervisorUnavailable,
        (_, Said::SvidReady | Said::Unhealthy) | ("presence_lost", _) => Failure::HealthCheckFailed,
        _ => Failure::SupervisorRefused,
    }
}

fn words(status: &EndpointStatus) -> String {
    let words = [status.reason.as_str(), status.message.as_str()].into_iter().filter(|text| !text.is_empty());
    words.collect::<Vec<_>>().join(": ")
}

/// What the controller was told, so that it hears of changes only.
#[derive(Debug, Default)]
pub(super) struct Told {
    reports: BTreeMap<String, Report>,
    /// Since when each pod starts, in which generation.
    starts: BTreeMap<String, (u64, Instant)>,
}

impl Told {
    /// Another stream has begun: whoever reads it has heard nothing.
    pub(super) fn begin(&mut self) {
        self.reports.values_mut().for_each(|report| report.state = PodState::Unspecified as i32);
    }

    /// Whether a pod should serve by now: its guest has run for `longest`.
    pub(super) fn is_late(&mut self, pod: &PodStatus, now: Instant, longest: Duration) -> bool {
        if !matches!(pod.phase, Phase::Pending | Phase::Ready) {
            self.starts.remove(&pod.pod_uid);
            return false;
        }
        let start = self.starts.entry(pod.pod_uid.clone()).or_insert((pod.generation, now));
        if start.0 != pod.generation {
            *start = (pod.generation, now);
        }
        now.duration_since(start.1) >= longest
    }

    /// Those of `reports` that say something new. A pod that is not among them any more has stopped.
    pub(super) fn changes(&mut self, reports: Vec<Report>) -> Vec<Report> {
        let mut before = std::mem::take(&mut self.reports);
        let mut changes = Vec::new();
        for report in reports {
            if before.remove(&report.pod_uid).as_ref() != Some(&report) {
                changes.push(report.clone());
            }
            self.reports.insert(report.pod_uid.clone(), report);
        }
        for (pod_uid, last) in before {
            self.starts.remove(&pod_uid);
            let state = PodState::Stopped as i32;
            if last.state == state {
                continue;
            }
            changes.push(Report { pod_uid, generation: last.generation, state, ..Report::default() });
        }
        changes
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::table::SlotKey;

    fn pod(phase: Phase) -> PodStatus {
        PodStatus {
            pod_uid: "a".into(),
            workload: "a".into(),
            tenant: "t".into(),
            workload_ip: "10.64.3.21".into(),
            generation: 1,
            phase,
            reason: String::new(),
            failure: None,
            socket: None,
            pids: Vec::new(),
            shared_folder: "/".into(),
            own_folder: "/".into(),
        }
    }

    fn slot(number: u32, live: bool, phase: Said, reason: &str) -> SlotStatus {
        let status = EndpointStatus { phase: phase as i32, reason: reason.into(), ..EndpointStatus::default() };
        SlotStatus { slot: SlotKey { dedicated: String::new(), slot: number }, live, status: Some(status) }
    }

    fn seen(phase: Phase, slots: &[SlotStatus], is_late: bool) -> (PodState, String) {
        let report = report(&pod(phase), slots, is_late);
        (report.state(), report.reason)
    }

    #[test]
    fn a_pod_runs_for_the_controller_only_when_a_supervisor_serves_it() {
        for (phase, state) in [
            (Phase::Starting, PodState::Creating),
            (Phase::Pending, PodState::Creating),
            (Phase::Ready, PodState::Creating),
            (Phase::Running, PodState::Running),
            (Phase::Draining, PodState::Terminating),
            (Phase::Stopped, PodState::Stopped),
        ] {
            assert_eq!(seen(phase, &[slot(0, true, Said::Serving, "")], false), (state, String::new()));
        }
        let mut new = pod(Phase::Stopped);
        new.generation = 0;
        assert_eq!(report(&new, &[], false).state(), PodState::Creating, "it has never started");
    }

    #[test]
    fn what_supervisors_say_gives_the_reason_of_a_failure() {
        for (phase, reason, at_once, late) in [
            (Said::Waiting, "waiting_for_svid", None, "svid_timeout"),
            (Said::Waiting, "svid_timeout", Some("svid_timeout"), "svid_timeout"),
            (Said::SvidReady, "guest_refused", None, "health_check_failed"),
            (Said::SvidReady, "waiting_for_policy", None, "policy_missing"),
            (Said::Rejected, "bad_ip", Some("supervisor_refused"), "supervisor_refused"),
            (Said::Rejected, "ip_in_use", None, "supervisor_refused"),
        ] {
            let slots = [slot(0, true, phase, reason)];
            let wanted = at_once.map_or((PodState::Creating, ""), |reason| (PodState::Failed, reason));
            assert_eq!(seen(Phase::Pending, &slots, false), (wanted.0, wanted.1.to_owned()), "{reason} at once");
            assert_eq!(seen(Phase::Pending, &slots, true), (PodState::Failed, late.to_owned()), "{reason} later");
        }
        let away = [slot(0, false, Said::Healthy, "")];
        assert_eq!(seen(Phase::Pending, &away, true), (PodState::Failed, "supervisor_unavailable".to_owned()));
        let other_slot = [slot(0, true, Said::Waiting, "svid_timeout"), slot(1, true, Said::Healthy, "")];
        assert_eq!(seen(Phase::Pending, &other_slot, true), (PodState::Creating, String::new()));
    }

    #[test]
    fn a_pod_that_runs_stays_running_and_says_what_is_wrong() {
        let unwell = slot(0, true, Said::Unhealthy, "upstream_timeout");
        let one = std::slice::from_ref(&unwell);
        assert_eq!(seen(Phase::Running, one, false), (PodState::Running, "health_check_failed".to_owned()));
        let other = [unwell.clone(), slot(1, true, Said::Serving, "")];
        assert_eq!(seen(Phase::Running, &other, false), (PodState::Running, String::new()));
        let full = [slot(0, true, Said::Unhealthy, "audit_unavailable")];
        assert_eq!(seen(Phase::Running, &full, false), (PodState::Running, "supervisor_unavailable".to_owned()));
        let away = [slot(0, false, Said::Serving, "")];
        assert_eq!(seen(Phase::Running, &away, false), (PodState::Running, "supervisor_unavailable".to_owned()));
    }

    #[test]
    fn the_controller_hears_of_each_change_once_and_of_the_end() {
        let mut told = Told::default();
        let running = report(&pod(Phase::Running), &[slot(0, true, Said::Serving, "")], false);
        assert_eq!(told.changes(vec![running.clone()]).len(), 1);
        assert!(told.changes(vec![running.clone()]).is_empty());
        told.begin();
        assert_eq!(told.changes(vec![running]).len(), 1, "another stream has heard nothing");
        let end = told.changes(Vec::new());
        assert_eq!((end[0].pod_uid.as_str(), end[0].state(), end[0].generation), ("a", PodState::Stopped, 1));
        assert!(told.changes(Vec::new()).is_empty());
    }

    #[test]
    fn a_pod_is_late_when_one_generation_of_it_has_not_served_in_time() {
        let (mut told, start, longest) = (Told::default(), Instant::now(), Duration::from_secs(10));
        let mut pod = pod(Phase::Pending);
        assert!(!told.is_late(&pod, start, longest));
        assert!(told.is_late(&pod, start + longest, longest));
        pod.generation = 2;
        assert!(!told.is_late(&pod, start + longest, longest), "it has only just started");
        pod.phase = Phase::Running;
        assert!(!told.is_late(&pod, start + longest * 3, longest));
    }
}
