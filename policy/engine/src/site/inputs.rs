//! The inputs that site modules see. A list of denials is only safe if a call has no other spelling, so each workload
//! gets one name, and each interpretation of a request is an input of its own.
//!
//! `supervisor/src/cli/check.rego` does the same for OPA.

use std::collections::BTreeSet;

use nova_audit::Phase;
use nova_model::host::HostKind;
use regorus::Value;
use serde_json::json;

use crate::data::{EgressTarget, NodeData};
use crate::decision::Decision;
use crate::input::Input;
use crate::transport;

/// Returns the inputs for a call that `decision` allows. There is at least one.
pub(super) fn interpretations(data: &NodeData, input: &Input, decision: &Decision) -> Vec<Value> {
    let mut fields = json!(input.clone().with_workload(input.workload()));
    if let Some(host) = callee_host(data, input, decision) {
        fields["dest_host"] = host.into();
    }

    let Some((method, path)) = input.method().zip(input.path()) else { return vec![fields.into()] };
    let methods: BTreeSet<_> = input.method_override().into_iter().chain([method]).collect();
    let readings = input.alternate_paths().chain([path]);
    let paths: BTreeSet<_> = readings.flat_map(|path| [path.to_owned(), lenient_reading(path)]).collect();

    let mut inputs = Vec::new();
    for method in methods {
        for path in &paths {
            fields["method"] = method.into();
            fields["path"] = path.as_str().into();
            inputs.push(fields.clone().into());
        }
    }

    inputs
}

/// Returns the path as seen by a server that decodes slashes, drops path parameters and merges slashes.
fn lenient_reading(path: &str) -> String {
    let decoded = path.replace("%2F", "/");
    let mut reading = String::with_capacity(decoded.len());

    for (index, segment) in decoded.split('/').enumerate() {
        if index > 0 && !reading.ends_with('/') {
            reading.push('/');
        }
        reading.extend(segment.split(';').next());
    }

    reading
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
