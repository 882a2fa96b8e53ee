//! Hints for a call to a workload whose ports do not fit it. They never advise a port that the bundle does not know.

use nova_model::host::HostKind;

use crate::data::{NodeData, WorkloadEntry};
use crate::input::Input;

/// Returns the advice for an outbound call without a rule, if its destination is named like a workload.
pub(super) fn egress_hint(data: &NodeData, entry: &WorkloadEntry, caller: &str, input: &Input) -> Option<String> {
    let HostKind::Workload { name, tenant } = input.host()?.kind() else { return None };
    let callee = format!("{}/{name}", tenant.unwrap_or(&entry.tenant));
    let mismatch = mismatch_hint(entry, &callee);

    let port = input.dest_port().filter(|_| !input.is_udp())?;
    let missing = format!("no rule from workload {caller} to {name}:{port}");
    let known = data.known_ports(&callee);
    if known.is_empty() || known.iter().any(|(_, number)| *number == port) {
        return mismatch.map(|mismatch| format!("{missing}, and {mismatch}"));
    }

    // The rule that does not fit may be meant for another port, so it is only an aside.
    let known: Vec<_> = known.iter().map(|(name, number)| format!("{name} ({number})")).collect();
    let aside = mismatch.map(|mismatch| format!("; also, {mismatch}")).unwrap_or_default();
    Some(format!("{missing}, and this bundle knows no such port of {name}, only {}{aside}", known.join(", ")))
}

/// Returns whether the destination is named like a workload of which the bundle knows no port.
pub(super) fn is_unknown_callee(data: &NodeData, entry: &WorkloadEntry, input: &Input) -> bool {
    let Some(HostKind::Workload { name, tenant }) = input.host().map(|host| host.kind()) else { return false };
    data.known_ports(&format!("{}/{name}", tenant.unwrap_or(&entry.tenant))).is_empty()
}

/// Returns the advice for an inbound call without a rule, if a port's name may be the cause.
pub(super) fn ingress_hint(entry: &WorkloadEntry, callee: &str, input: &Input) -> Option<String> {
    let port = input.port()?;
    if entry.ports.is_empty() || entry.ports.contains_key(port) {
        return mismatch_hint(entry, callee)
            .map(|hint| format!("no rule admits this caller to port {port}, and {hint}"));
    }

    let names: Vec<_> = entry.ports.keys().map(String::as_str).collect();
    Some(format!("the workload table has no port {port} of {callee}, only {}", names.join(", ")))
}

fn mismatch_hint(entry: &WorkloadEntry, callee: &str) -> Option<String> {
    let mismatch = entry.mismatches.iter().find(|mismatch| mismatch.callee == callee)?;
    Some(format!(
        "rule {} does not fit the workload table ({}): correct the rule or the table",
        mismatch.rule, mismatch.warning
    ))
}
