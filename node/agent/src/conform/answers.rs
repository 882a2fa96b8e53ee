//! What a supervisor says about an endpoint, and when.

use std::time::Duration;

use nova_proto::control::{Endpoint, EndpointKey, EndpointStatus, Phase, State};

use super::options::Play;

/// How long SVID, health check and drain take here: an agent that does not wait for the answer is found out.
const PAUSE: Duration = Duration::from_millis(300);

/// An answer, and how long after the order it comes.
type Answer = (Duration, EndpointStatus);

/// The answers to an endpoint that is new or has changed.
pub(super) fn to_endpoint(endpoint: &Endpoint, plays: &[Play]) -> Vec<Answer> {
    let answer = |after, phase, reason| (after, status(&endpoint.pod_uid, endpoint.generation, phase, reason));
    let now = Duration::ZERO;
    if endpoint.state() == State::Draining {
        let mut answers = vec![answer(now, Phase::DrainingNow, "ordered")];
        if !plays.contains(&Play::NeverDrained) {
            answers.push(answer(PAUSE, Phase::Drained, "ordered"));
        }
        return answers;
    }
    if plays.contains(&Play::NoSvid) {
        let waits = answer(now, Phase::Waiting, "waiting_for_svid");
        return vec![waits, answer(PAUSE, Phase::Waiting, "svid_timeout")];
    }
    if plays.contains(&Play::NeverHealthy) {
        return vec![answer(now, Phase::SvidReady, "guest_refused")];
    }
    match endpoint.state() {
        State::Ready => vec![answer(now, Phase::Serving, "")],
        _ => vec![answer(now, Phase::SvidReady, "guest_refused"), answer(PAUSE, Phase::Healthy, "waiting_for_order")],
    }
}

/// The answer to a removal.
pub(super) fn to_removal(key: &EndpointKey) -> Answer {
    (Duration::ZERO, status(&key.pod_uid, key.generation, Phase::Drained, "ordered"))
}

fn status(pod_uid: &str, generation: u64, phase: Phase, reason: &str) -> EndpointStatus {
    EndpointStatus {
        pod_uid: pod_uid.to_owned(),
        generation,
        phase: phase as i32,
        reason: reason.to_owned(),
        ..EndpointStatus::default()
    }
}
