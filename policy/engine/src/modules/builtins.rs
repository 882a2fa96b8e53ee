//! Explains why a built-in function is [not available](super::subset::BUILT_INS).

use thiserror::Error;

/// The built-ins that regorus provides in every build, but whose result does not follow from their arguments alone.
const IMPURE: [&str; 2] = ["print", "rand.intn"];

/// A call of a function that a node does not run.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("{name} is not available: {}", explain(.name))]
pub struct RefusedFunctionError {
    pub(crate) name: String,
}

/// Returns whether no policy may call the built-in `name`, although regorus has it.
pub(crate) fn is_impure(name: &str) -> bool {
    IMPURE.contains(&name)
}

/// Returns the cause and the remedy.
fn explain(name: &str) -> &'static str {
    let family = name.split('.').next().unwrap_or(name);

    match (name, family) {
        ("print", _) => "it would write request data outside the audit log; use it only in tests",
        ("rand.intn" | "uuid.rfc4122" | "opa.runtime", _) => {
            "decisions are cached and replayed, so they must not vary; decide from the input alone"
        }
        ("time.now_ns", _) => {
            "decisions are cached and replayed, so they cannot read the clock; publish a new bundle at the time of the \
             change"
        }
        ("http.send" | "net.lookup_ip_addr", _) => {
            "a decision cannot wait for the network; fetch the values beforehand, and write them into the policy"
        }
        (_, "crypto" | "io") => "regorus has no cryptography; read the verified input.peer and input.jwt instead",
        (_, "glob" | "regex") => "it matches other strings in regorus than in OPA; use regex.match",
        ("to_number", _) | (_, "units") => {
            "regorus parses numbers unlike OPA, and a short one can take seconds; match the digits with regex.match"
        }
        _ => {
            "it is not among the built-ins that nova tests against OPA; check the spelling, use one from the reference \
             page \"Rego\", or define the function yourself"
        }
    }
}
