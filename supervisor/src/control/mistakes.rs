//! What is wrong with one endpoint of a source.

use nova_daemon::report::Mistake;
use nova_proto::ids::WorkloadId;

use super::order::{Rejection, Row};
use super::why::Why;
use crate::endpoint::EndpointSpec;

/// The mistakes of one endpoint, each with its reason.
#[derive(Default)]
pub(super) struct Mistakes(Vec<(Why, String)>);

impl Mistakes {
    pub(super) fn add(&mut self, why: Why, message: impl Into<String>) {
        self.0.push((why, message.into()));
    }

    pub(super) fn keep<T>(&mut self, why: Why, result: Result<T, impl ToString>) -> Option<T> {
        result.map_err(|error| self.add(why, error.to_string())).ok()
    }

    /// Notes a mistake in the value of a known key; `place` says where it is.
    pub(super) fn note(&mut self, why: Why, place: &str, mistake: &Mistake) {
        self.add(why, format!("{place}{mistake}"));
    }

    /// Notes it if another instance is for this endpoint. `only` is the one workload that this instance serves, if it is dedicated
    /// itself. Nothing is asked of anybody for what is refused here, its SVID least of all.
    pub(super) fn check_instance(&mut self, only: Option<&WorkloadId>, workload: &str, is_dedicated: bool) {
        match only {
            None if is_dedicated => {
                let message = "this is the shared supervisor; a dedicated pod needs an instance of its own";
                self.add(Why::DedicatedNotHere, message);
            }
            Some(only) if !is_dedicated || workload != only.as_str() => {
                let message = format!("this supervisor serves the dedicated pods of {only} and nothing else");
                self.add(Why::OnlyOneWorkload, message);
            }
            None | Some(_) => {}
        }
    }

    /// The endpoint, or why it is refused: the first mistake as reason, all of them as message.
    pub(super) fn verdict(self, endpoint: Option<EndpointSpec>, pod: String, generation: u64) -> Row {
        // A missing backend is the weakest mistake: it cures itself, so it must not hide one that does not.
        let worst =
            self.0.iter().find(|(why, _)| *why != Why::WaitingForBackend).or(self.0.first()).map(|(why, _)| *why);
        match (worst, endpoint) {
            (None, Some(endpoint)) => Ok(endpoint),
            (why, _) => {
                let messages: Vec<_> = self.0.into_iter().map(|(_, message)| message).collect();
                let message = messages.join("; ");
                Err(Rejection { pod, generation, why: why.unwrap_or(Why::Internal), message })
            }
        }
    }
}
