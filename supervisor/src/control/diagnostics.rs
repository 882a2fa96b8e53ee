//! Collects the validation errors of one endpoint.

use nova_model::DedicatedWorkload;
use nova_proto::ids::WorkloadKey;
use nova_proto::phase::PhaseReason;

use super::update::{EndpointError, EndpointResult};
use crate::endpoint::EndpointSpec;

/// Validation errors, each with its reason code.
#[derive(Default)]
pub(super) struct Diagnostics(Vec<(PhaseReason, String)>);

impl Diagnostics {
    pub(super) fn add(&mut self, reason: PhaseReason, message: impl Into<String>) {
        self.0.push((reason, message.into()));
    }

    pub(super) fn check<T>(&mut self, reason: PhaseReason, result: Result<T, impl ToString>) -> Option<T> {
        result.map_err(|error| self.add(reason, error.to_string())).ok()
    }

    /// Adds an error if the endpoint belongs to another instance. `own_workload` is set on a dedicated supervisor.
    /// Nothing is ever requested for a rejected endpoint, in particular no SVID. `workload` is `None` if it is
    /// malformed, which is an error of its own.
    pub(super) fn check_instance(
        &mut self,
        own_workload: Option<&DedicatedWorkload>,
        workload: Option<WorkloadKey>,
        is_dedicated: bool,
    ) {
        match own_workload {
            None if is_dedicated => {
                let message = "this is the shared supervisor; a dedicated pod needs its own instance";
                self.add(PhaseReason::DedicatedNotHere, message);
            }
            Some(own_workload) if !is_dedicated || workload.is_some_and(|workload| !own_workload.admits(&workload)) => {
                let message =
                    format!("this supervisor serves only the dedicated pods of {}, in one tenant", own_workload.name);
                self.add(PhaseReason::OnlyOneWorkload, message);
            }
            None | Some(_) => {}
        }
    }

    /// Returns the endpoint, or a rejection with the first error's reason code and all error messages.
    pub(super) fn finish(self, endpoint: Option<EndpointSpec>, pod: String, generation: u64) -> EndpointResult {
        // A missing backend is temporary, so it must not mask a permanent error.
        let permanent = self.0.iter().find(|(reason, _)| *reason != PhaseReason::WaitingForBackend);
        let primary = permanent.or(self.0.first()).map(|(reason, _)| *reason);
        match (primary, endpoint) {
            (None, Some(endpoint)) => Ok(endpoint),
            (reason, _) => {
                let messages: Vec<_> = self.0.into_iter().map(|(_, message)| message).collect();
                let message = messages.join("; ");
                Err(EndpointError { pod, generation, reason: reason.unwrap_or(PhaseReason::Internal), message })
            }
        }
    }
}
