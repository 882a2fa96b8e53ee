//! What is wrong with one endpoint of a source.

use nova_daemon::report::InvalidFieldError;
use nova_proto::ids::WorkloadId;

use super::order::{Rejection, EndpointResult};
use super::why::PhaseReason;
use crate::endpoint::EndpointSpec;

/// The mistakes of one endpoint, each with its reason.
#[derive(Default)]
pub(super) struct Diagnostics(Vec<(PhaseReason, String)>);

impl Diagnostics {
    pub(super) fn add(&mut self, reason: PhaseReason, message: impl Into<String>) {
        self.0.push((reason, message.into()));
    }

    pub(super) fn check<T>(&mut self, reason: PhaseReason, result: Result<T, impl ToString>) -> Option<T> {
        result.map_err(|error| self.add(reason, error.to_string())).ok()
    }

    /// Notes a mistake in the value of a known key; `place` says where it is.
    pub(super) fn add_diagnostic(&mut self, reason: PhaseReason, prefix: &str, diagnostic: &InvalidFieldError) {
        self.add(reason, format!("{prefix}{diagnostic}"));
    }

    /// Notes it if another instance is for this endpoint. `only` is the one workload that this instance serves, if it is dedicated
    /// itself. Nothing is asked of anybody for what is refused here, its SVID least of all.
    pub(super) fn check_instance(&mut self, own_workload: Option<&WorkloadId>, workload: &str, is_dedicated: bool) {
        match own_workload {
            None if is_dedicated => {
                let message = "this is the shared supervisor; a dedicated pod needs an instance of its own";
                self.add(PhaseReason::DedicatedNotHere, message);
            }
            Some(own_workload) if !is_dedicated || workload != own_workload.as_str() => {
                let message = format!("this supervisor serves the dedicated pods of {own_workload} and nothing else");
                self.add(PhaseReason::OnlyOneWorkload, message);
            }
            None | Some(_) => {}
        }
    }

    /// The endpoint, or why it is refused: the first mistake as reason, all of them as message.
    pub(super) fn finish(self, endpoint: Option<EndpointSpec>, pod: String, generation: u64) -> EndpointResult {
        // A missing backend is the weakest mistake: it cures itself, so it must not hide one that does not.
        let primary =
            self.0.iter().find(|(reason, _)| *reason != PhaseReason::WaitingForBackend).or(self.0.first()).map(|(reason, _)| *reason);
        match (primary, endpoint) {
            (None, Some(endpoint)) => Ok(endpoint),
            (reason, _) => {
                let messages: Vec<_> = self.0.into_iter().map(|(_, message)| message).collect();
                let message = messages.join("; ");
                Err(Rejection { pod, generation, reason: reason.unwrap_or(PhaseReason::Internal), message })
            }
        }
    }
}
