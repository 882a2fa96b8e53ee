//! The inputs that site modules see. A list of denials is only safe if a call has no other spelling, so each workload
//! gets one name, and each interpretation of a request is an input of its own.
//!
//! `supervisor/src/cli/check.rego` does the same for OPA.

use std::collections::BTreeSet;

use nova_audit::{Direction, Phase};
use nova_model::host::HostKind;
use percent_encoding::percent_decode_str;
use regorus::Value;
use serde_json::json;

use crate::data::{EgressTarget, NodeData};
use crate::decision::Decision;
use crate::input::Input;
use crate::path::Ambiguity;
use crate::transport;

pub(super) struct Interpretation {
    pub(super) input: Value,
    /// Follows the message of a denial, which would otherwise seem to contradict the recorded input.
    pub(super) note: &'static str,
}

/// Returns the interpretations of a call that `decision` allows. The first is the call as it was sent.
pub(super) fn interpretations(data: &NodeData, input: &Input, decision: &Decision) -> Vec<Interpretation> {
    let callee = callee_host(data, input, decision);
    let fields = with_full_names(input, callee.as_deref());

    let mut all = vec![Interpretation { input: fields.clone().into(), note: "" }];
    all.extend(other_readings(input, fields));

    // The supervisor skips the connect phase for most outbound calls, because the rules imply it. A module need not.
    if input.direction() == Direction::Egress && input.phase() != Phase::Connect {
        let connect = with_full_names(&input.connect(), callee.as_deref());
        all.push(Interpretation { input: connect.into(), note: " (in the phase connect)" });
    }

    all
}

fn with_full_names(input: &Input, callee: Option<&str>) -> serde_json::Value {
    let mut fields = json!(input.clone().with_workload(input.workload()));
    if let Some(host) = callee {
        fields["dest_host"] = host.into();
    }

    fields
}

fn other_readings(input: &Input, mut fields: serde_json::Value) -> Vec<Interpretation> {
    let Some((sent_method, sent_path)) = input.method().zip(input.path()) else { return Vec::new() };
    let methods: BTreeSet<_> =
        input.method_override().into_iter().chain([sent_method]).map(str::to_uppercase).collect();
    let mut paths: BTreeSet<_> = input.alternate_paths().chain([sent_path]).flat_map(server_readings).collect();
    if Ambiguity::Literal.is_in(sent_path) {
        paths.extend(literal_readings(sent_path));
    }

    let mut readings = Vec::new();
    for method in &methods {
        for path in paths.iter().filter(|path| method != sent_method || *path != sent_path) {
            fields["method"] = method.as_str().into();
            fields["path"] = path.as_str().into();
            readings.push(Interpretation { input: fields.clone().into(), note: " (as a server may read the request)" });
        }
    }

    readings
}

/// Returns the path as servers see it. They may decode it, simplify it, or do both in either order.
fn server_readings(path: &str) -> [String; 5] {
    let decoded = decode(path);
    let simplified = simplify(path);
    [path.to_owned(), simplify(&decoded), decode(&simplified), decoded, simplified]
}

/// Returns the readings of a path that only `literal_paths` allows. A tenant can set that option for any server, also
/// for one that decodes twice, takes a backslash for a slash, or resolves dot segments between its other steps.
fn literal_readings(path: &str) -> BTreeSet<String> {
    let mut unresolved = BTreeSet::new();
    for reading in [path, &decode(path)].into_iter().flat_map(server_readings) {
        unresolved.insert(reading.replace('\\', "/"));
        unresolved.insert(reading);
    }

    let resolved: BTreeSet<_> = unresolved.iter().map(|reading| resolve(reading)).collect();
    unresolved.extend(resolved.iter().flat_map(|reading| server_readings(reading)));
    unresolved
}

/// Removes dot segments as in RFC 3986, section 5.2.4. Some servers also ignore spaces after the dots.
fn resolve(path: &str) -> String {
    let mut kept = Vec::new();
    let mut ends_with_dots = false;

    for segment in path.split('/').skip(1) {
        let name = segment.trim_end_matches(' ');
        ends_with_dots = matches!(name, "." | "..");
        if name == ".." {
            kept.pop();
        } else if name != "." {
            kept.push(segment);
        }
    }

    if ends_with_dots {
        kept.push("");
    }
    format!("/{}", kept.join("/"))
}

fn decode(path: &str) -> String {
    percent_decode_str(path).decode_utf8_lossy().into_owned()
}

/// Drops path parameters and merges slashes.
fn simplify(path: &str) -> String {
    let mut simplified = String::with_capacity(path.len());

    for (index, segment) in path.split('/').enumerate() {
        if index > 0 && !simplified.ends_with('/') {
            simplified.push('/');
        }
        simplified.extend(segment.split(';').next());
    }

    simplified
}

/// Returns `NAME.TENANT.nova` if the destination is a workload, which may have been dialed by a short name or an alias.
fn callee_host(data: &NodeData, input: &Input, decision: &Decision) -> Option<String> {
    let host = input.host()?;
    let target = if input.phase() == Phase::Connect {
        // No rule has been selected yet.
        let mut targets = data.targets_for(input.subject(), host).map(|(_, target)| target);
        targets.find(|target| matches!(target, EgressTarget::Workload { .. })).cloned()
    } else {
        transport::dial_target(data, input, decision)
    };

    match (target, host.kind()) {
        (Some(EgressTarget::Workload { host, .. }), _) => Some(host),
        (_, HostKind::Workload { name, tenant: None }) => {
            let (tenant, _) = input.workload().split_once('/')?;
            Some(format!("{name}.{tenant}.nova"))
        }
        _ => None,
    }
}
