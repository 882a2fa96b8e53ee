//! The end of a boot: records the outcome, and decides whether and when the pod starts again.

use std::time::Duration;

use nova_model::RestartPolicy;
use serde_json::json;
use tokio::time::Instant;

use super::PodActor;
use crate::children::EndRecord;
use crate::guest::Outcome;
use crate::history::Step;
use crate::placement::Placement;
use crate::pods::{DesiredState, FailureReason, Goal, Node, Phase};

/// Docker's delays between restarts, which double from the first to the second.
const MIN_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(60);
/// A boot that lasts this long resets the delay.
const STABLE_UPTIME: Duration = Duration::from_secs(10);

/// A boot that has ended. The pod does not start again while this applies to its desired state.
pub(super) struct EndedBoot {
    pub(super) placement: Placement,
    pub(super) restarts: u64,
    pub(super) generation: u64,
    pub(super) outcome: Outcome,
    pub(super) failure: FailureReason,
    /// Whether the pod was drained, so that only the desired state keeps it from running.
    pub(super) was_drained: bool,
    /// When a restart policy may start the pod. `None` after a start error.
    pub(super) restart_at: Option<Instant>,
}

impl EndedBoot {
    fn applies_to(&self, desired: &DesiredState) -> bool {
        let is_unchanged = if is_final(&self.placement, &self.outcome) {
            !self.placement.needs_restart(&desired.placement)
                && desired.placement.endpoint.generation <= self.generation
        } else {
            self.placement == desired.placement
        };
        is_unchanged && self.restarts == desired.restarts && !self.was_drained
    }
}

/// Returns whether the app must not simply run again. A bare app whose guest failed is retried after any change, and by
/// the next agent.
fn is_final(placement: &Placement, outcome: &Outcome) -> bool {
    placement.runs_containers() || outcome.exit_code.is_some()
}

fn should_restart(policy: RestartPolicy, exit_code: Option<u8>, restart_count: u32) -> bool {
    match policy {
        RestartPolicy::No => false,
        RestartPolicy::OnFailure(max) => exit_code != Some(0) && max.is_none_or(|max| restart_count < max),
        RestartPolicy::Always | RestartPolicy::UnlessStopped => true,
    }
}

fn next_backoff(previous: Duration, uptime: Duration) -> Duration {
    if uptime >= STABLE_UPTIME { MIN_BACKOFF } else { (previous * 2).clamp(MIN_BACKOFF, MAX_BACKOFF) }
}

impl PodActor {
    /// Returns whether the pod may run, in which case the previous outcome is forgotten. Otherwise reports why not.
    pub(super) fn may_start(&mut self, desired: &DesiredState) -> bool {
        let Some(ended) = &self.ended else { return true };
        let mut restart_count = 0;
        if ended.applies_to(desired) {
            let restart_at = self.restart_time();
            if restart_at.is_none_or(|time| time > Instant::now()) {
                self.report_end(restart_at.is_some());
                return false;
            }
            restart_count = self.status.borrow().restart_count.saturating_add(1);
            tracing::debug!(pod = self.uid(), restart_count, delay = ?self.backoff, "applying restart policy");
        } else {
            self.backoff = Duration::ZERO;
        }

        self.forget_end(restart_count);
        true
    }

    pub(super) fn forget_end(&mut self, restart_count: u32) {
        self.ended = None;
        self.node.children.pods.update(&self.uid(), |pod| {
            pod.ended = None;
            pod.restart_count = restart_count;
        });
        self.status.send_modify(|status| {
            status.exit_code = None;
            status.restart_count = restart_count;
        });
    }

    /// Returns when the restart policy starts the pod, if it does.
    pub(super) fn restart_time(&self) -> Option<Instant> {
        let ended = self.ended.as_ref()?;
        let desired = self.desired_rx.borrow();
        let policy = desired.placement.guest.restart;
        let count = self.status.borrow().restart_count;
        if desired.is_up() && should_restart(policy, ended.outcome.exit_code, count) { ended.restart_at } else { None }
    }

    /// Handles a guest that has ended by itself.
    pub(super) async fn on_guest_exit(&mut self) {
        let Some(instance) = &mut self.instance else { return };
        let cause = instance.guest.describe_exit().await;
        instance.guest.stop_container().await;
        self.record_end(&cause, false);

        let goal = self.desired_rx.borrow().goal;
        self.stop_instance(goal, true).await;
    }

    /// Records the end of a guest that the agent has stopped, unless it had ended before. A bare app that is stopped
    /// with the agent starts with the next one.
    pub(super) fn on_guest_stopped(&mut self, goal: Goal) {
        let is_agent_exiting = matches!(goal, Goal::Removed | Goal::Killed);
        let has_image = self.instance.as_ref().is_some_and(|instance| instance.placement.guest.image.is_some());
        // The previous agent may have been exiting, in which case only a restart policy may run the image again.
        let was_stopping = has_image && self.instance.as_ref().is_some_and(|instance| instance.was_stopping);
        if self.ended.is_none() && (has_image || !is_agent_exiting) {
            self.record_end("the guest was stopped before its app exited", !is_agent_exiting && !was_stopping);
        }
    }

    fn record_end(&mut self, cause: &str, was_drained: bool) {
        let Some(instance) = &self.instance else { return };
        let outcome = self.node.outcome(&instance.placement, cause);
        self.backoff = next_backoff(self.backoff, instance.started.elapsed());
        let restart_at = if outcome.is_start_error { None } else { Some(Instant::now() + self.backoff) };

        self.set_ended(EndedBoot {
            placement: instance.placement.clone(),
            restarts: instance.restarts,
            generation: instance.generation,
            restart_at,
            outcome,
            failure: FailureReason::GuestEnded,
            was_drained,
        });
    }

    /// Handles a guest that could not be started.
    pub(super) fn fail(&mut self, desired: &DesiredState, generation: u64, failure: FailureReason, cause: &str) {
        let placement = desired.placement.clone();
        let restarts = desired.restarts;
        let outcome = Outcome::start_error(cause.to_owned());
        self.set_ended(EndedBoot {
            placement,
            restarts,
            generation,
            outcome,
            failure,
            was_drained: false,
            restart_at: None,
        });

        self.report_end(false);
    }

    fn set_ended(&mut self, ended: EndedBoot) {
        self.node.persist_end(&ended.placement, &ended.outcome, ended.failure, ended.was_drained);
        if !ended.was_drained {
            let step = if ended.outcome.exit_code.is_some() { Step::Exited } else { Step::Failed };
            self.node.history.record(&self.uid(), ended.generation, step, ended.outcome.message.as_str());
        }

        self.status.send_modify(|status| status.exit_code = ended.outcome.exit_code);
        self.ended = Some(ended);
    }

    fn report_end(&self, will_restart: bool) {
        let Some(EndedBoot { placement, outcome, generation, failure, .. }) = &self.ended else { return };
        if will_restart || outcome.exit_code.is_some() {
            let phase = if will_restart { Phase::Restarting } else { Phase::Exited };
            return self.set_status(phase, *generation, &outcome.message);
        }

        // Users of images and of Kubernetes restart pods through their own tools.
        let has_tools = placement.runs_containers();
        let remedy = if has_tools { String::new() } else { format!("; then run `nova-agent restart {}`", self.uid()) };
        self.set_status(Phase::Failed, *generation, &format!("{}{remedy}", outcome.message));
        self.status.send_modify(|status| status.failure = Some(*failure));
    }

    /// Restores the outcome that a previous agent process recorded.
    pub(super) fn resume_ended(&mut self) {
        let Some(record) = self.node.children.pods.get(&self.uid()) else { return };
        self.status.send_modify(|status| status.restart_count = record.restart_count);

        let Some(EndRecord { placement, outcome, failure, was_drained }) = record.ended else { return };
        let Ok(placement) = serde_json::from_value(placement) else { return };
        let Ok(outcome) = serde_json::from_value::<Outcome>(outcome) else { return };

        let generation = record.generation;
        let restart_at = Some(Instant::now());
        let failure = serde_json::from_value(failure).unwrap_or(FailureReason::GuestEnded);
        self.status.send_modify(|status| {
            status.exit_code = outcome.exit_code;
            status.generation = generation;
        });
        self.ended = Some(EndedBoot { placement, restarts: 0, generation, outcome, failure, was_drained, restart_at });
    }
}

impl Node {
    /// Persists the end of a boot, so that the next agent process does not run the app again.
    pub(in crate::pods) fn persist_end(
        &self,
        placement: &Placement,
        outcome: &Outcome,
        failure: FailureReason,
        was_drained: bool,
    ) {
        if is_final(placement, outcome) {
            let record = EndRecord {
                placement: json!(placement),
                outcome: json!(outcome),
                failure: json!(failure),
                was_drained,
            };
            self.children.pods.update(placement.pod_uid(), |pod| pod.ended = Some(record));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn on_failure_covers_dead_guests_up_to_its_limit() {
        let policy = RestartPolicy::OnFailure(Some(2));
        assert!(should_restart(policy, Some(1), 1) && should_restart(policy, None, 0));
        assert!(!should_restart(policy, Some(1), 2) && !should_restart(policy, Some(0), 0));
    }

    #[test]
    fn backoff_doubles_until_a_stable_boot() {
        let delays = std::iter::successors(Some(Duration::ZERO), |delay| Some(next_backoff(*delay, Duration::ZERO)));
        let delays: Vec<u128> = delays.skip(1).take(12).map(|delay| delay.as_millis()).collect();
        assert_eq!((&delays[..3], delays[11]), (&[100, 200, 400][..], 60_000));
        assert_eq!(next_backoff(MAX_BACKOFF, STABLE_UPTIME), MIN_BACKOFF);
    }
}
