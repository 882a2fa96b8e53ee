//! Validates controller assignments by rendering them as a placements file, so that both sources
//! share one parser and its diagnostics.

use nova_daemon::report::Diagnostic;
use nova_proto::node::{ContainerSpec, Dependency, PodAssignment, Port, SocketPolicy, Volume};
use serde_json::{Value, json};

use crate::load;
use crate::placement::Placement;

/// File name used in diagnostics.
const SOURCE: &str = "assignments";
/// Line number of the first pod. Each pod occupies one line.
const FIRST_LINE: usize = 2;

/// A pod whose assignment failed validation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct InvalidPod {
    pub(super) pod_uid: String,
    /// All diagnostics, each with its field and remedy.
    pub(super) diagnostics: String,
}

/// Splits `pods` into valid placements and invalid pods. If two pods conflict, the first wins.
pub(super) fn check(
    trust_domain: &str,
    policies: &[SocketPolicy],
    pods: &[PodAssignment],
) -> (Vec<Placement>, Vec<InvalidPod>) {
    let header = render_header(trust_domain, policies);
    let mut rows: Vec<(String, String)> =
        pods.iter().map(|pod| (pod.pod_uid.clone(), pod_to_json(pod).to_string())).collect();
    let mut invalid = Vec::new();
    while !rows.is_empty() {
        let errors = match load::parse_placements(SOURCE, &render_document(&header, &rows), None, None) {
            Ok(placements) => return (placements, invalid),
            Err(errors) => errors,
        };
        let lines = FIRST_LINE..FIRST_LINE + rows.len();
        let global: Vec<String> =
            errors.iter().filter(|error| !lines.contains(&error.line)).map(format_diagnostic).collect();
        let mut remaining = Vec::new();
        for (index, (pod_uid, row)) in rows.into_iter().enumerate() {
            let pod_errors = errors.iter().filter(|error| error.line == index + FIRST_LINE);
            let pod_errors = pod_errors.map(|error| with_field(error, &row));
            let diagnostics: Vec<String> = global.iter().cloned().chain(pod_errors).collect();
            if diagnostics.is_empty() {
                remaining.push((pod_uid, row));
            } else {
                invalid.push(InvalidPod { pod_uid, diagnostics: diagnostics.join("; ") });
            }
        }
        rows = remaining;
    }
    (Vec::new(), invalid)
}

/// Renders the whole document as JSON, which is also valid YAML.
fn render_document(header: &str, rows: &[(String, String)]) -> String {
    let rows: Vec<&str> = rows.iter().map(|(_, row)| row.as_str()).collect();
    format!("{{{header}\"endpoints\": [\n{}\n]}}\n", rows.join(",\n"))
}

/// Renders the top-level fields that precede the pods on line 1. Invalid policies are omitted so
/// that they fail no pod.
fn render_header(trust_domain: &str, policies: &[SocketPolicy]) -> String {
    let policies = policies.iter().map(|SocketPolicy { name, workload_id, uds_socket }| {
        json!({ "name": name, "workload_id": workload_id, "uds_socket": uds_socket })
    });
    let valid: Vec<Value> = policies.filter(is_valid_policy).collect();
    let policies = format!("\"socket_policies\": {}, ", Value::from(valid));
    if trust_domain.is_empty() { policies } else { format!("\"trust_domain\": {}, {policies}", json!(trust_domain)) }
}

fn is_valid_policy(policy: &Value) -> bool {
    let document = json!({ "socket_policies": [policy], "endpoints": [] }).to_string();
    match load::parse_placements(SOURCE, &document, None, None) {
        Ok(_) => true,
        Err(errors) => {
            let reason = errors.iter().map(format_diagnostic).collect::<Vec<_>>().join("; ");
            tracing::warn!(%policy, reason, "ignoring invalid socket policy from the controller");
            false
        }
    }
}

/// Converts an assignment to JSON. The exhaustive destructuring makes a new protobuf field a
/// compile error until it is handled.
fn pod_to_json(pod: &PodAssignment) -> Value {
    let PodAssignment { pod_uid, workload_id, tenant, labels, workload_ip, generation, spec } = pod;
    let ContainerSpec {
        runtime_class,
        image,
        image_digest,
        command,
        memory_mib,
        env,
        ports,
        isolation,
        credentials,
        dependencies,
        drain_timeout_ms,
        identity_front,
        uds_socket,
        volumes,
    } = spec.clone().unwrap_or_default();
    let mut guest = json!({
        "runtime_class": runtime_class, "identity_front": identity_front, "command": command, "env": env,
    });
    set_if_present(&mut guest, "image", image.into(), "");
    set_if_present(&mut guest, "memory_mib", memory_mib.into(), 0);
    let mut row = json!({
        "workload_id": workload_id, "tenant": tenant, "labels": labels, "pod_uid": pod_uid, "workload_ip": workload_ip,
        "ports": ports.iter().map(port).collect::<Vec<_>>(), "credentials": credentials,
        "dependencies": dependencies.iter().map(dependency).collect::<Vec<_>>(), "guest": guest,
    });
    set_if_present(&mut row, "generation", (*generation).into(), 0);
    set_if_present(&mut row, "image", image_digest.into(), "");
    set_if_present(&mut row, "isolation", isolation.into(), "");
    set_if_present(&mut row, "uds_socket", uds_socket.into(), "");
    if !volumes.is_empty() {
        row["volumes"] = volumes.iter().map(|Volume { name, csi }| json!({ "name": name, "csi": csi })).collect();
    }
    set_if_present(&mut row, "drain_timeout_ms", drain_timeout_ms.into(), Value::Null);
    row
}

/// Converts a port to JSON. An unset target stays 0 and is rejected, because protobuf cannot
/// distinguish an omitted target from one meant to equal the port.
fn port(port: &Port) -> Value {
    let Port { name, port, target_port, mode, protocol, target_unix } = port;
    let mut row = json!({ "name": name, "port": port, "mode": mode });
    // If both targets are set, pass both so that the parser reports the conflict.
    if *target_port != 0 || target_unix.is_empty() {
        row["target_port"] = (*target_port).into();
    }
    set_if_present(&mut row, "target_unix", target_unix.as_str().into(), "");
    set_if_present(&mut row, "protocol", protocol.as_str().into(), "");
    row
}

fn dependency(dependency: &Dependency) -> Value {
    let Dependency { host, port, guest_ip } = dependency;
    json!({ "host": host, "port": port, "guest_ip": guest_ip })
}

/// Sets `key` unless `value` equals `absent`.
fn set_if_present(row: &mut Value, key: &str, value: Value, absent: impl Into<Value>) {
    if value != absent.into() {
        row[key] = value;
    }
}

fn with_field(error: &Diagnostic, row: &str) -> String {
    match field_at(row, error.column) {
        field if field.is_empty() => format_diagnostic(error),
        field => format!("{field}: {}", format_diagnostic(error)),
    }
}

fn format_diagnostic(error: &Diagnostic) -> String {
    format!("{} (remedy: {})", error.message, error.remedy)
}

/// Returns the path of the JSON field at the 1-based `column`, such as `ports[1].mode`.
fn field_at(json: &str, column: usize) -> String {
    /// An enclosing object with its current key, or an enclosing array with its current index.
    enum Container {
        Object(String),
        Array(usize),
    }
    let mut stack: Vec<Container> = Vec::new();
    // `string` is the last string read. `in_string` is `None` outside a string and `Some(true)`
    // after a backslash.
    let (mut string, mut in_string) = (String::new(), None);
    for ch in json.chars().take(column.saturating_sub(1)) {
        match (in_string, ch) {
            (None, '"') => (string, in_string) = (String::new(), Some(false)),
            (Some(false), '"') => in_string = None,
            (Some(escaped), _) => {
                in_string = Some(!escaped && ch == '\\');
                string.push(ch);
            }
            (None, '{') => stack.push(Container::Object(String::new())),
            (None, '[') => stack.push(Container::Array(0)),
            (None, '}' | ']') => drop(stack.pop()),
            (None, ':' | ',') => match stack.last_mut() {
                Some(Container::Object(key)) => {
                    *key = if ch == ':' { std::mem::take(&mut string) } else { String::new() }
                }
                Some(Container::Array(index)) => *index += 1,
                None => {}
            },
            (None, _) => {}
        }
    }
    stack.iter().fold(String::new(), |path, part| match part {
        Container::Object(key) if key.is_empty() => path,
        Container::Object(key) if path.is_empty() => key.clone(),
        Container::Object(key) => format!("{path}.{key}"),
        Container::Array(index) => format!("{path}[{index}]"),
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    fn pod(uid: &str, ip: &str) -> PodAssignment {
        let port = |name: &str, port| Port {
            name: name.into(),
            port,
            target_port: 8080,
            mode: "mtls".into(),
            protocol: "http".into(),
            target_unix: String::new(),
        };
        let spec = ContainerSpec {
            runtime_class: "nova-runtime".into(),
            command: vec!["/nova/nova-lab".into(), "a \"quoted\" word: [x, {y}]".into()],
            env: BTreeMap::from([("GREETING".to_owned(), "tab\tand ü".to_owned())]),
            ports: vec![port("https", 443), port("admin", 8443)],
            credentials: vec!["stripe".into()],
            drain_timeout_ms: Some(0),
            ..ContainerSpec::default()
        };
        PodAssignment {
            pod_uid: uid.into(),
            workload_id: uid.into(),
            tenant: "t".into(),
            workload_ip: ip.into(),
            spec: Some(spec),
            ..PodAssignment::default()
        }
    }

    /// Returns the diagnostics of a pod whose spec was modified by `change`.
    fn diagnostics(change: impl FnOnce(&mut ContainerSpec)) -> String {
        let mut bad_pod = pod("a", "10.64.3.21");
        change(bad_pod.spec.as_mut().unwrap());
        let (valid, mut invalid) = check("", &[], &[pod("b", "10.64.3.22"), bad_pod]);
        assert_eq!(valid.len(), 1, "the other pod must be unaffected");
        invalid.remove(0).diagnostics
    }

    #[test]
    fn matches_placements_file() {
        let mut sent = pod("a", "10.64.3.21");
        sent.generation = 7;
        let (valid, invalid) = check("prod.example", &[], &[sent]);
        assert!(invalid.is_empty(), "{invalid:?}");
        let file = "trust_domain: prod.example\nendpoints:\n  - workload_id: a\n    tenant: t\n    pod_uid: a\n    \
                    workload_ip: 10.64.3.21\n    generation: 7\n    drain_timeout_ms: 0\n    credentials: [stripe]\n    ports:\n      \
                    - {name: https, port: 443, target_port: 8080, mode: mtls, protocol: http}\n      \
                    - {name: admin, port: 8443, target_port: 8080, mode: mtls, protocol: http}\n    guest:\n      \
                    command: [/nova/nova-lab, 'a \"quoted\" word: [x, {y}]']\n      env: {GREETING: \"tab\\tand ü\"}\n";
        assert_eq!(valid, load::parse("p.yaml", file, None).unwrap());
    }

    #[test]
    fn reports_field_and_remedy() {
        let all = diagnostics(|spec| {
            spec.ports[1].target_port = 0;
            spec.ports[0].mode = "none".into();
            spec.runtime_class = "runc".into();
            spec.identity_front = true;
        });
        for field in ["ports[1].target_port: ", "ports[0].mode: ", "guest.runtime_class: ", "guest.identity_front: "] {
            assert!(all.contains(field), "{field}: {all}");
        }
        assert_eq!(all.matches("(remedy: ").count(), 4, "{all}");
        let duplicate = diagnostics(|spec| spec.ports[1].port = 443);
        assert!(duplicate.starts_with("ports[1]: port 443 is there twice"), "{duplicate}");
    }

    #[test]
    fn rejects_env_secret_without_leaking_it() {
        let text = diagnostics(|spec| drop(spec.env.insert("DB_PASSWORD".into(), "hunter2".into())));
        assert!(text.starts_with("guest.env: variable DB_PASSWORD holds a secret"), "{text}");
        assert!(!text.contains("hunter2"), "{text}");
        let mut bad_pod = pod("a", "10.64.3.21");
        bad_pod.spec.as_mut().unwrap().env.insert("DB_PASSWORD".into(), "hunter2".into());
        assert!(
            !format!("{bad_pod:?}").contains("Debug output must not contain the secret"),
            "it could get into a log"
        );
    }

    #[test]
    fn keeps_first_pod_on_ip_conflict() {
        let (valid, invalid) =
            check("", &[], &[pod("a", "10.64.3.21"), pod("b", "10.64.3.21"), pod("c", "10.64.3.22")]);
        let valid: Vec<&str> = valid.iter().map(Placement::pod_uid).collect();
        assert_eq!(valid, ["a", "c"]);
        assert!(invalid[0].pod_uid == "b" && invalid[0].diagnostics.contains("already used by a"), "{invalid:?}");
    }

    #[test]
    fn invalid_trust_domain_fails_all_pods() {
        let (valid, invalid) = check("not a domain", &[], &[pod("a", "10.64.3.21"), pod("b", "10.64.3.22")]);
        assert!(valid.is_empty());
        assert!(invalid.len() == 2 && invalid[1].diagnostics.contains("trust_domain"), "{invalid:?}");
    }

    #[test]
    fn selects_socket_from_spec_or_policy() {
        let mut sent = pod("a", "10.64.3.21");
        let spec = sent.spec.as_mut().unwrap();
        spec.runtime_class = "container".into();
        spec.volumes = vec![Volume { name: "uds".into(), csi: true }];
        let policy = |name: &str, uds_socket: &str| SocketPolicy {
            name: name.into(),
            workload_id: "a".into(),
            uds_socket: uds_socket.into(),
        };
        let policies = [policy("a", "no/clean/name"), policy("b", "uds/policy.sock")];
        let requested = |pod: &PodAssignment| {
            let (valid, invalid) = check("", &policies, std::slice::from_ref(pod));
            assert!(invalid.is_empty(), "an invalid policy must not fail a pod: {invalid:?}");
            valid[0].requested_socket()
        };
        assert_eq!(requested(&sent), Some(("b".to_owned(), "uds/policy.sock".to_owned())));
        let mut explicit = sent.clone();
        explicit.spec.as_mut().unwrap().uds_socket = "uds/own.sock".into();
        assert_eq!(requested(&explicit), Some((String::new(), "uds/own.sock".to_owned())));
        for port in &mut sent.spec.as_mut().unwrap().ports {
            (port.target_port, port.target_unix) = (0, "app.sock".into());
        }
        assert_eq!(requested(&sent), Some((String::new(), "uds/app.sock".to_owned())));
    }

    #[test]
    fn rejects_uds_socket_on_vm() {
        let text = diagnostics(|spec| spec.uds_socket = "uds/app.sock".into());
        assert!(text.starts_with("uds_socket: ") && text.contains("runtime_mismatch"), "{text}");
        assert!(text.contains("target_unix"), "{text}");
    }
}
