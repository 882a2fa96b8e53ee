//! Reports denied and failed calls as Events of the pod, where its owners can read them under their own RBAC.
//!
//! Each Event carries the audit record in an annotation, for `nova observe`, `nova why` and `nova allow`. Pods choose
//! their calls, so Events are rate limited, and the audit logs remain the complete record.

use std::collections::{BTreeMap, HashMap};
use std::convert::Infallible;
use std::fs;
use std::io::{self, Write};
use std::path::PathBuf;
use std::time::Duration;

use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::api::events::v1::Event;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use k8s_openapi::jiff::Timestamp;
use kube::Api;
use kube::api::{ObjectMeta, PostParams};
use nova_audit::{Direction, Field, NetworkRecord, Outcome, RECORD_ANNOTATION, Reason, Record, Verdict};
use nova_daemon::audit::LogTail;
use tokio::time::Instant;

use crate::context::Context;
use crate::logs::{follow_from_end, follow_from_start};
use crate::paths::{self, INSTANCES};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Period of [`LIMITS`].
const WINDOW: Duration = Duration::from_secs(300);
/// Maximum number of Events per window for identical calls of a pod, for a pod, for a namespace and for the node.
const LIMITS: [u32; 4] = [5, 40, 200, 600];
/// Maximum length in characters of each value that a pod chose, in an Event's note.
const MAX_VALUE_LEN: usize = 200;
/// Bytes at the end of each log that `nova-kube-agent audit` prints.
const HISTORY_LEN: u64 = 4 << 20;

/// Counts the Events of the current window.
#[derive(Default)]
struct Budget(HashMap<String, u32>);

/// Publishes the records that are written from now on.
pub(crate) async fn run(context: Context) -> Infallible {
    let mut readers: BTreeMap<_, _> = audit_logs().map(|path| (path.clone(), follow_from_end(path))).collect();
    let mut budget = Budget::default();
    let mut window_end = Instant::now() + WINDOW;

    // The previous window's pods are kept too, because a Job's last call is read after its pod has finished.
    let mut pods = HashMap::new();
    let mut earlier_pods = HashMap::new();

    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        if Instant::now() >= window_end {
            budget = Budget::default();
            window_end = Instant::now() + WINDOW;
            earlier_pods = std::mem::take(&mut pods);
        }

        for (uid, pod) in &context.config.borrow().pods {
            pods.entry(uid.clone()).or_insert_with(|| (pod.endpoint.tenant.clone(), pod.name.clone()));
        }

        let mut known = std::mem::take(&mut readers);
        for path in audit_logs() {
            let reader = known.remove(&path).unwrap_or_else(|| follow_from_start(path.clone()));
            readers.insert(path, reader);
        }

        for reader in readers.values_mut() {
            while let Ok(Some(lines)) = reader.read_block() {
                for line in lines.lines() {
                    let Some(record) = parse_failure(line) else { continue };
                    let pod = pods.get(record.pod_uid()).or_else(|| earlier_pods.get(record.pod_uid()));
                    let Some((namespace, name)) = pod else { continue };

                    if *namespace == record.tenant() && budget.take(&record) {
                        let event = failure_event(&record, line, name, &context.options.node);
                        tokio::spawn(publish(context.client.clone(), event));
                    }
                }

                tokio::task::yield_now().await;
            }
        }
    }
}

/// Builds a warning about the pod with this namespace, name and UID.
pub(crate) fn pod_warning(node: &str, [namespace, name, uid]: [&str; 3], reason: &str, note: String) -> Event {
    let namespace = Some(namespace.to_owned());
    Event {
        metadata: ObjectMeta {
            generate_name: Some("nova-".to_owned()),
            namespace: namespace.clone(),
            ..ObjectMeta::default()
        },
        regarding: Some(ObjectReference {
            api_version: Some("v1".to_owned()),
            kind: Some("Pod".to_owned()),
            namespace,
            name: Some(name.to_owned()),
            uid: Some(uid.to_owned()),
            ..ObjectReference::default()
        }),
        event_time: Some(MicroTime(Timestamp::now())),
        type_: Some("Warning".to_owned()),
        action: Some("Authorize".to_owned()),
        reason: Some(reason.to_owned()),
        note: Some(note),
        reporting_controller: Some("nova.io/agent".to_owned()),
        reporting_instance: Some(node.to_owned()),
        ..Event::default()
    }
}

/// Creates an Event. It repeats a refused request once, because the webhook's cache of pods may lag.
pub(crate) async fn publish(client: kube::Client, event: Event) {
    let events = Api::namespaced(client, event.metadata.namespace.as_deref().unwrap_or_default());
    let params = PostParams::default();
    let create = || tokio::time::timeout(REQUEST_TIMEOUT, events.create(&params, &event));

    let mut result = create().await;
    if matches!(result, Ok(Err(kube::Error::Api(_)))) {
        tokio::time::sleep(RETRY_INTERVAL).await;
        result = create().await;
    }

    match result {
        Ok(Ok(_)) => {}
        Ok(Err(error)) => tracing::info!(%error, "failed to create an Event"),
        Err(_) => tracing::info!("timed out creating an Event"),
    }
}

/// `nova-kube-agent audit`: prints the latest records of all supervisors, optionally only those of one namespace.
pub(crate) fn print_history(namespace: Option<&str>) -> anyhow::Result<()> {
    let mut stdout = io::BufWriter::new(io::stdout().lock());
    let is_selected = |record: Record| namespace.is_none_or(|namespace| record.tenant() == namespace);
    for tail in audit_logs().flat_map(|path| LogTail::open_with_rotations(&path, HISTORY_LEN)) {
        let mut selected = Vec::new();
        tail.for_each_line(|line| {
            if Record::parse(line).is_ok_and(is_selected) {
                selected.extend(line.trim_ascii_end().iter().chain(b"\n"));
            }
        })?;
        stdout.write_all(&selected)?;
    }

    Ok(stdout.flush()?)
}

fn audit_logs() -> impl Iterator<Item = PathBuf> {
    let dedicated = fs::read_dir(paths::DEDICATED_STATE).into_iter().flatten().flatten();
    let dedicated = dedicated.map(|entry| paths::dedicated_state(&entry.file_name().to_string_lossy()));
    let dirs = INSTANCES.into_iter().map(paths::instance_state).chain(dedicated);
    dirs.map(|dir| dir.join("audit.jsonl")).chain([paths::syscall_audit_file()])
}

/// Parses a line if it reports a call that was denied or that failed.
fn parse_failure(line: &str) -> Option<Record> {
    // Most lines are allowed calls.
    if Field::Verdict.peek_code(line) == Some(Verdict::Allow) {
        return None;
    }

    let record = Record::parse(line).ok()?;
    let is_failure = matches!(record.verdict().known(), Some(Verdict::Deny | Verdict::WouldDeny | Verdict::Error));
    if is_failure && !is_routine(&record) && !record.id().is_empty() { Some(record) } else { None }
}

/// Returns whether the record means only that a connection ended or went unused, or that a request is slow.
fn is_routine(record: &Record) -> bool {
    let Record::Network(record) = record else { return record.outcome() == Some(Outcome::Unused) };
    match record.reason.known() {
        _ if record.is_in_progress() => true,
        Some(Reason::BadHello | Reason::IdleTimeout) => true,
        // The guest's own services connect while it starts and stops.
        Some(Reason::EndpointNotReady) => record.is_guest_link(),
        reason => reason.is_some_and(Reason::is_hangup),
    }
}

fn describe_call(record: &Record) -> String {
    match record {
        Record::Network(record) => describe_network_call(record),
        Record::Syscall(record) if record.event.program().is_empty() => format!("syscall {}", record.event.call),
        Record::Syscall(record) => format!("exec of {}", sanitize(record.event.program())),
        Record::Log(_) => String::new(),
    }
}

fn describe_network_call(record: &NetworkRecord) -> String {
    let method = sanitize(&record.method);
    let path = sanitize(&record.path);
    let request = if path.starts_with('/') { format!(" ({method} {path})") } else { String::new() };

    if record.direction == Direction::Ingress {
        let peer = sanitize(&record.peer);
        let address = record.src.rsplit_once(':').map_or("", |(address, _)| address);
        let caller = if peer.is_empty() { address } else { &peer };
        return format!("call from {caller} to port {}{request}", record.dest_port.unwrap_or_default());
    }

    let destination = match record.dest_port {
        _ if !record.dest_dialed.is_empty() => sanitize(&record.dest_dialed),
        Some(port) => format!("{}:{port}", sanitize(&record.dest_host)),
        None => sanitize(&record.dest_host),
    };
    format!("call to {destination}{request}")
}

fn failure_event(record: &Record, line: &str, pod: &str, node: &str) -> Event {
    let (event_reason, summary) = match record.verdict().known() {
        Some(Verdict::Deny) => ("CallDenied", "Denied"),
        Some(Verdict::WouldDeny) => ("CallWouldBeDenied", "Would deny"),
        _ => ("CallFailed", "Failed"),
    };

    let tenant = record.tenant();
    let call = describe_call(record);
    let reason = record.reason_label();
    let note = format!("{summary} {call}: {reason}; see `nova why --namespace={tenant} {}`", record.id());

    let mut event = pod_warning(node, [tenant, pod, record.pod_uid()], event_reason, note);
    event.metadata.annotations = Some([(RECORD_ANNOTATION.to_owned(), line.to_owned())].into());
    event
}

impl Budget {
    /// Counts an Event for `record`, unless that would exceed a limit. The limits also bound the size of the map.
    fn take(&mut self, record: &Record) -> bool {
        let pod_uid = record.pod_uid();
        let tenant = record.tenant();
        let call = format!("{pod_uid} {} {}", record.reason_label(), describe_call(record));
        let keys = [call, format!("pod {pod_uid}"), format!("namespace {tenant}"), String::new()];

        let has_room = keys.iter().zip(LIMITS).all(|(key, limit)| self.0.get(key).is_none_or(|count| *count < limit));
        if !has_room {
            return false;
        }

        for key in keys {
            *self.0.entry(key).or_default() += 1;
        }
        true
    }
}

/// Escapes and truncates a value that a pod chose.
fn sanitize(value: &str) -> String {
    value.escape_default().take(MAX_VALUE_LEN).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn denial(pod: &str, verdict: &str, path: &str) -> Option<Record> {
        let record = json!({
            "decision_id": "abc-1", "pod_uid": pod, "tenant": "shop", "direction": "egress", "verdict": verdict,
            "reason": "no_grant", "dest_host": "a.test", "dest_port": 80, "method": "GET", "path": path,
        });
        parse_failure(&record.to_string())
    }

    #[test]
    fn event_note_is_escaped_and_bounded() {
        assert!(denial("a", "allow", "/").is_none());
        let note = |path: &str| failure_event(&denial("a", "deny", path).unwrap(), "", "web", "node").note.unwrap();
        let expected = "Denied call to a.test:80 (GET /\\u{1b}): no_grant; see `nova why --namespace=shop abc-1`";
        assert_eq!(note("/\x1b"), expected);
        assert!(note(&format!("/{}", r#""verdict":"allow""#.repeat(400))).len() < 1024);
    }

    #[test]
    fn reports_slow_request_once() {
        let is_reported = |kind: &str| {
            let record = json!({
                "kind": kind, "decision_id": "abc-1", "direction": "egress", "phase": "request", "verdict": "would_deny",
            });
            parse_failure(&record.to_string()).is_some()
        };
        assert_eq!(["open", "request", "lost"].map(is_reported), [false, true, true]);
    }

    #[test]
    fn flooding_pod_leaves_events_for_others() {
        let mut budget = Budget::default();
        let mut reported = |pod, path: fn(u32) -> String| {
            (0..1000).filter(|index| budget.take(&denial(pod, "deny", &path(*index)).unwrap())).count()
        };
        assert_eq!(reported("a", |_| "/same".to_owned()), 5);
        assert_eq!(reported("a", |index| format!("/{index}")), 35);
        assert_eq!(reported("b", |index| format!("/{index}")), 40);
    }
}
