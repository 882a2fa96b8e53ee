//! The built-in functions that a bundle may not call, and why.

use thiserror::Error;

/// The built-ins that regorus provides in every build, but whose result does not follow from their arguments alone.
const IMPURE: [&str; 2] = ["print", "rand.intn"];
/// The built-ins for which a short argument can ask for gigabytes, in a single step of the evaluation.
const UNBOUNDED: [&str; 5] =
    ["bits.lsh", "graph.reachable_paths", "net.cidr_expand", "numbers.range", "numbers.range_step"];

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

/// Returns whether a site module may not call the built-in `name`, although other Rego may.
pub(crate) fn is_refused_in_site(name: &str) -> bool {
    UNBOUNDED.contains(&name) || name == "regex.template_match"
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
        ("json.match_schema" | "json.verify_schema", _) | (_, "time" | "uuid" | "yaml") => {
            "it would add a large parser to the process that holds the keys; use regex.match, or write the parsed \
             value into the policy"
        }
        (_, "crypto" | "io") => "regorus has no cryptography; read the verified input.peer and input.jwt instead",
        ("regex.template_match", _) => "it matches less in regorus than in OPA; use regex.match",
        _ if UNBOUNDED.contains(&name) => {
            "its result can exhaust the supervisor's memory; use a comparison, net.cidr_contains or graph.reachable"
        }
        _ => "regorus has no such built-in; check the spelling, or define the function in the same file",
    }
}
