//! The endpoint statuses that the simulated supervisor reports, and their timing.

use std::time::Duration;

use nova_proto::control::{Endpoint, EndpointKey, EndpointStatus, Phase, State};

use crate::Scenario;

/// Simulated duration of SVID issuance, health checks and drains. It exposes agents that do not wait for the status.
const STEP_DELAY: Duration = Duration::from_millis(300);

/// A status, with its delay after the update that triggered it.
type DelayedStatus = (Duration, EndpointStatus);

/// Returns the statuses to report for a new or changed endpoint.
pub(crate) fn for_endpoint(endpoint: &Endpoint, scenarios: &[Scenario]) -> Vec<DelayedStatus> {
    let delayed = |delay, phase, reason| (delay, status(&endpoint.pod_uid, endpoint.generation, phase, reason));
    let now = Duration::ZERO;
    if endpoint.state() == State::Draining {
        let mut statuses = vec![delayed(now, Phase::DrainingNow, "ordered")];
        if !scenarios.contains(&Scenario::NeverDrained) {
            statuses.push(delayed(STEP_DELAY, Phase::Drained, "ordered"));
        }
        return statuses;
    }

    if scenarios.contains(&Scenario::NoSvid) {
        let waiting = delayed(now, Phase::Waiting, "waiting_for_svid");
        return vec![waiting, delayed(STEP_DELAY, Phase::Waiting, "svid_timeout")];
    }

    if scenarios.contains(&Scenario::NeverHealthy) {
        return vec![delayed(now, Phase::SvidReady, "guest_refused")];
    }

    match endpoint.state() {
        State::Ready => vec![delayed(now, Phase::Serving, "")],
        _ => vec![
            delayed(now, Phase::SvidReady, "guest_refused"),
            delayed(STEP_DELAY, Phase::Healthy, "waiting_for_ready"),
        ],
    }
}

/// Returns the status to report for a removed endpoint.
pub(crate) fn for_removal(key: &EndpointKey) -> DelayedStatus {
    (Duration::ZERO, status(&key.pod_uid, key.generation, Phase::Drained, "ordered"))
}

fn status(pod_uid: &str, generation: u64, phase: Phase, reason: &str) -> EndpointStatus {
    let pod_uid = pod_uid.to_owned();
    let reason = reason.to_owned();
    EndpointStatus { pod_uid, generation, phase: phase as i32, reason, ..EndpointStatus::default() }
}
