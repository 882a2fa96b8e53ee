//! Renders admin responses for the terminal.

use std::fmt::Write;

use nova_daemon::admin::format_readiness;
use nova_daemon::terminal::{cell, table};
use nova_proto::admin::supervisor::{
    BudgetView, ConnectionView, DecisionView, DependenciesView, EndView, EndpointView, ExplanationView, IdentityView,
    MemoryView, PolicyView, ReadyView, ReplayView, ReplicasView, RuleView, SkippedDestination, SocketView, TestView,
};
use nova_proto::phase::Phase;
use serde::Deserialize;
use serde_json::{Error, Value};

type Rendered = Result<String, Error>;

pub(super) fn endpoints(response: &Value) -> Rendered {
    let views = Vec::<EndpointView>::deserialize(response)?;
    let header = ["workload", "pod", "ip", "backend", "state", "ports", "svid ttl", "open", "memory"];
    Ok(table(header, views.into_iter().map(endpoint_row).collect(), "no endpoints"))
}

fn endpoint_row(view: EndpointView) -> [String; 9] {
    // An unhealthy endpoint keeps its ports open, but does not serve.
    let state = if view.phase == Phase::Unhealthy { "unhealthy".to_owned() } else { view.stage };
    let state = match (view.reason.as_str(), view.message.as_str()) {
        ("", _) => state,
        (reason, "") => format!("{state} ({reason})"),
        (reason, message) => format!("{state} ({reason}: {message})"),
    };

    let open = format!("{}/{}", view.connections, view.max_connections);
    let pod = format!("{} #{}", view.pod_uid, view.generation);

    // A rejected update has no workload.
    let has_workload = !view.workload.is_empty();
    let workload = if has_workload { format!("{}.{}", view.workload, view.tenant) } else { String::new() };
    let svid = view.svid_ttl_seconds.map(format_duration).unwrap_or_default();
    [workload, pod, view.ip, view.backend, state, view.ports.join(" "), svid, open, format_mebibytes(view.memory)]
}

pub(super) fn replicas(response: &Value) -> Rendered {
    let mut rows = Vec::new();
    for ReplicasView { workload, addresses } in Vec::deserialize(response)? {
        let none = addresses.is_empty().then(|| "none ready".to_owned());
        rows.extend(addresses.iter().map(ToString::to_string).chain(none).map(|address| [workload.clone(), address]));
    }
    Ok(table(["workload", "address"], rows, "no replica addresses; workloads are resolved by DNS"))
}

pub(super) fn dependencies(response: &Value) -> Rendered {
    let DependenciesView { dependencies, skipped } = DependenciesView::deserialize(response)?;
    let rows = dependencies.into_iter().map(|it| [it.guest_ip.to_string(), it.host, it.port.to_string()]);
    let mut text = table(["guest ip", "host", "port"], rows.collect(), "no dependencies");

    if !skipped.is_empty() {
        text.push('\n');
        text += &table(["skipped", "port", "reason", "rule"], skipped.into_iter().map(skipped_row).collect(), "");
    }

    Ok(text)
}

fn skipped_row(SkippedDestination { rule, host, port, reason }: SkippedDestination) -> [String; 4] {
    [host, port.map(|port| port.to_string()).unwrap_or_default(), reason.to_string(), rule]
}

pub(super) fn connections(response: &Value) -> Rendered {
    let views = Vec::<ConnectionView>::deserialize(response)?;
    let row = |view: ConnectionView| {
        let age = format!("{}.{:03}s", view.age_ms / 1000, view.age_ms % 1000);
        [view.decision_id, view.direction, format!("{}.{}", view.workload, view.tenant), view.peer, view.target, age]
    };
    let header = ["id", "direction", "workload", "peer", "target", "age"];
    Ok(table(header, views.into_iter().map(row).collect(), "no open connections"))
}

pub(super) fn policy(response: &Value) -> Rendered {
    let view = PolicyView::deserialize(response)?;
    let mut fields = match view.serial {
        None => vec![("revision", Some("none: everything is denied".to_owned()))],
        Some(serial) => vec![
            ("revision", view.revision),
            ("serial", Some(serial.to_string())),
            ("engine", view.engine),
            ("activated", view.activated),
            ("expires", view.expires),
            ("denies_at", view.denies_at),
            ("stale", Some(view.stale.to_string())),
        ],
    };

    if let Some(error) = view.last_error {
        fields.push(("last error", Some(format!("{}: {}", error.reason, error.message))));
        fields.push(("since", Some(error.time)));
    }

    let mut rows: Vec<_> =
        fields.into_iter().map(|(name, value)| [name.to_owned(), value.unwrap_or_default()]).collect();
    for (reason, count) in view.failures {
        rows.push([format!("rejected: {reason}"), count.to_string()]);
    }

    Ok(table(["policy", ""], rows, ""))
}

pub(super) fn ready(response: &Value) -> Rendered {
    let view = ReadyView::deserialize(response)?;

    let BudgetView { budget, open, guaranteed, shared, shared_open } = view.connections;
    let mut text = format!(
        "connections: {open} of {budget}; {guaranteed} reserved per endpoint, {shared_open} of {shared} \
         shared in use\n"
    );

    let MemoryView { budget, held } = view.memory;
    text += &format!("memory: {} of {} in use\n", format_mebibytes(held), format_mebibytes(budget));
    let IdentityView { source, trust_domain, roots_age_seconds } = view.identity;
    let trust_domain = cell(trust_domain);
    text += &format!("identity: {source}, trust domain {trust_domain}, roots unconfirmed for {roots_age_seconds} s\n");

    Ok(format_readiness(&view.node, &view.readiness, &text))
}

pub(super) fn socket(response: &Value) -> Rendered {
    let SocketView { pod_uid, workload, delivery, path, mount, dial, remedy, phase, reason, message } =
        SocketView::deserialize(response)?;
    let rows = [
        ("pod", pod_uid),
        ("workload", workload),
        ("requested", delivery),
        ("socket", path),
        ("file system", mount),
        ("connection test", if remedy.is_empty() { dial } else { remedy }),
        ("phase", phase.to_string()),
        ("reason", reason.to_string()),
        ("message", message),
    ];

    let rows = rows.into_iter().filter(|(_, text)| !text.is_empty()).map(|(name, text)| [name.to_owned(), text]);
    Ok(table(["uds", ""], rows.collect(), ""))
}

/// Formats a duration in the largest unit that gives a value of at least two.
fn format_duration(seconds: u64) -> String {
    match seconds {
        0..120 => format!("{seconds} s"),
        120..7_200 => format!("{} min", seconds / 60),
        7_200..172_800 => format!("{} h", seconds / 3_600),
        _ => format!("{} d", seconds / 86_400),
    }
}

fn format_mebibytes(bytes: usize) -> String {
    format!("{} MiB", bytes.div_ceil(1 << 20))
}

pub(super) fn explanation(response: &Value) -> Rendered {
    let view = ExplanationView::deserialize(response)?;
    Ok(format!("{}\n{}", format_verdict(&view.decision), format_checks(&view)))
}

/// Renders the explanation for each end of a call that is on this node.
pub(super) fn call_ends(response: &Value) -> Rendered {
    let views = Vec::<EndView>::deserialize(response)?;
    let render_end = |view: &EndView| {
        let EndView { input, explanation, .. } = view;
        let input_json = cell(input.to_string());
        format!("{}\ninput: {input_json}\n{}", format_verdict(&explanation.decision), format_checks(explanation))
    };
    let mut text = views.iter().map(render_end).collect::<Vec<_>>().join("\n");

    if let Some(unchecked) = views.first().and_then(|view| view.unchecked.as_ref()) {
        text +=
            &format!("note: {};\n  `nova-policy explain` with --rules checks both ends\n", cell(unchecked.to_string()));
    }
    Ok(text)
}

pub(super) fn replay(response: &Value) -> Rendered {
    let view = ReplayView::deserialize(response)?;
    let now = view.now.as_ref().map_or_else(|| "unknown".to_owned(), |now| format_verdict(&now.decision));
    let mut text = match &view.then {
        None => format!("then: {}; now: {now}\n", format_verdict(&view.recorded)),
        Some(then) if then.decision.verdict == view.recorded.verdict => {
            format!("then: {}; now: {now}\n", format_verdict(&then.decision))
        }
        // A stage other than the policy denied the call, and may do so again.
        Some(then) => {
            let recorded = &view.recorded;
            let then = format_verdict(&then.decision);
            cell(format!("then: {} ({})", recorded.verdict, recorded.reason))
                + &format!("; policy verdict then: {then}; now: {now}\n")
        }
    };

    let mut push_line = |line: &str| {
        // Writing to a string cannot fail.
        let _ = writeln!(text, "{}", line.trim_end());
    };

    if !view.cause.is_empty() {
        push_line(&format!("cause: {}", cell(&view.cause)));
    }
    for note in &view.notes {
        push_line(&format!("note: {}", cell(note)));
    }

    push_line(&format!("recorded {}: {}", cell(&view.time), cell(view.input.to_string())));
    let same_revision = match (&view.then, &view.now) {
        (Some(then), Some(now)) => then.decision.revision == now.decision.revision,
        _ => false,
    };

    let original = if same_revision { None } else { view.then.as_ref() };
    for (when, explanation) in [("original", original), ("current", view.now.as_ref())] {
        if let Some(explanation) = explanation {
            let when = if same_revision { "original and current" } else { when };
            let revision = cell(&explanation.decision.revision);
            push_line(&format!("\n{when} revision {revision}:\n{}", format_checks(explanation)));
        }
    }

    Ok(text)
}

fn format_verdict(decision: &DecisionView) -> String {
    let cause = match (decision.rule.as_str(), decision.reason.as_str()) {
        ("", reason) => reason.to_owned(),
        (rule, "rule") => format!("rule {rule}"),
        (rule, reason) => format!("{reason}, rule {rule}"),
    };
    let revision = if decision.revision.is_empty() { "no policy" } else { &decision.revision };
    cell(format!("{} ({cause}) on {revision}", decision.verdict))
}

fn format_checks(view: &ExplanationView) -> String {
    let candidates: Vec<_> = view.rules.iter().filter(|rule| rule.candidate).map(|rule| rule.rule.as_str()).collect();
    let candidates =
        if candidates.is_empty() { "none for this source and destination".into() } else { candidates.join(", ") };
    let mut text = format!("candidate rules: {}\n", cell(candidates));

    let row = |rule: &RuleView, test: &TestView| {
        let name = if rule.audit { format!("{} (audit)", rule.rule) } else { rule.rule.clone() };
        [name, test.test.clone(), test.expected.clone(), test.actual.clone(), yes_no(test.ok)]
    };

    let rows = view.rules.iter().flat_map(|rule| rule.tests.iter().map(move |test| row(rule, test)));
    let header = ["rule", "check", "expected", "actual", "ok"];
    text += &table(header, rows.collect(), "the workload has no rules for this direction");

    if view.omitted > 0 {
        text += &format!("{} more rules are not shown\n", view.omitted);
    }
    if !view.hint.is_empty() {
        text += &format!("hint: {}\n", cell(&view.hint));
    }

    text
}

fn yes_no(ok: bool) -> String {
    if ok { "yes".to_owned() } else { "NO".to_owned() }
}
