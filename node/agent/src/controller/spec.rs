//! Placed pods as rows of a placements file: one parser checks both, and says the same of the same mistake.

use nova_daemon::report::Problem;
use nova_proto::node::{ContainerSpec, Dependency, PodAssignment, Port, SocketPolicy, Volume};
use serde_json::{Value, json};

use crate::load;
use crate::placement::Placement;

/// What the text is called in a mistake that nobody can assign to a pod.
const SOURCE: &str = "assignments";
/// Line of the first pod; each has one line.
const FIRST_LINE: usize = 2;

/// Mistakes of one pod.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Mistaken {
    pub(super) pod_uid: String,
    /// All of them, each with the field and what to do.
    pub(super) mistakes: String,
}

/// The pods that can be placed, and what is wrong with the others. Of two that exclude each other the first one stays.
pub(super) fn check(
    trust_domain: &str,
    policies: &[SocketPolicy],
    pods: &[PodAssignment],
) -> (Vec<Placement>, Vec<Mistaken>) {
    let above = above(trust_domain, policies);
    let mut rows: Vec<(String, String)> = pods.iter().map(|pod| (pod.pod_uid.clone(), row(pod).to_string())).collect();
    let mut mistaken = Vec::new();
    while !rows.is_empty() {
        let problems = match load::placements(SOURCE, &text(&above, &rows), None, None) {
            Ok(placements) => return (placements, mistaken),
            Err(problems) => problems,
        };
        let lines = FIRST_LINE..FIRST_LINE + rows.len();
        let about_all: Vec<String> =
            problems.iter().filter(|problem| !lines.contains(&problem.line)).map(words).collect();
        let mut kept = Vec::new();
        for (index, (pod_uid, row)) in rows.into_iter().enumerate() {
            let own = problems.iter().filter(|problem| problem.line == index + FIRST_LINE);
            let own = own.map(|problem| with_field(problem, &row));
            let mistakes: Vec<String> = about_all.iter().cloned().chain(own).collect();
            if mistakes.is_empty() {
                kept.push((pod_uid, row));
            } else {
                mistaken.push(Mistaken { pod_uid, mistakes: mistakes.join("; ") });
            }
        }
        rows = kept;
    }
    (Vec::new(), mistaken)
}

/// The whole table. JSON is YAML too.
fn text(above: &str, rows: &[(String, String)]) -> String {
    let rows: Vec<&str> = rows.iter().map(|(_, row)| row.as_str()).collect();
    format!("{{{above}\"endpoints\": [\n{}\n]}}\n", rows.join(",\n"))
}

/// What stands above the pods, in their first line. A policy with a mistake is left out, since no pod is to fail for it.
fn above(trust_domain: &str, policies: &[SocketPolicy]) -> String {
    let policies = policies.iter().map(|SocketPolicy { name, workload_id, uds_socket }| {
        json!({ "name": name, "workload_id": workload_id, "uds_socket": uds_socket })
    });
    let good: Vec<Value> = policies.filter(is_policy).collect();
    let policies = format!("\"socket_policies\": {}, ", Value::from(good));
    if trust_domain.is_empty() { policies } else { format!("\"trust_domain\": {}, {policies}", json!(trust_domain)) }
}

fn is_policy(policy: &Value) -> bool {
    let alone = json!({ "socket_policies": [policy], "endpoints": [] }).to_string();
    match load::placements(SOURCE, &alone, None, None) {
        Ok(_) => true,
        Err(problems) => {
            let why = problems.iter().map(words).collect::<Vec<_>>().join("; ");
            tracing::warn!(%policy, why, "a policy of the controller counts for no pod");
            false
        }
    }
}

/// Every field is taken apart, so that one that is added to the message does not compile until somebody decides what it means here.
fn row(pod: &PodAssignment) -> Value {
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
    set(&mut guest, "image", image.into(), "");
    set(&mut guest, "memory_mib", memory_mib.into(), 0);
    let mut row = json!({
        "workload_id": workload_id, "tenant": tenant, "labels": labels, "pod_uid": pod_uid, "workload_ip": workload_ip,
        "ports": ports.iter().map(port).collect::<Vec<_>>(), "credentials": credentials,
        "dependencies": dependencies.iter().map(dependency).collect::<Vec<_>>(), "guest": guest,
    });
    set(&mut row, "generation", (*generation).into(), 0);
    set(&mut row, "image", image_digest.into(), "");
    set(&mut row, "isolation", isolation.into(), "");
    set(&mut row, "uds_socket", uds_socket.into(), "");
    if !volumes.is_empty() {
        row["volumes"] = volumes.iter().map(|Volume { name, csi }| json!({ "name": name, "csi": csi })).collect();
    }
    set(&mut row, "drain_timeout_ms", drain_timeout_ms.into(), Value::Null);
    row
}

/// A target that is not set stays 0, which is refused: in a message nobody can tell a port that was forgotten from one that is the same.
fn port(port: &Port) -> Value {
    let Port { name, port, target_port, mode, protocol, target_unix } = port;
    let mut row = json!({ "name": name, "port": port, "mode": mode });
    // Of two targets the parser says that there are two.
    if *target_port != 0 || target_unix.is_empty() {
        row["target_port"] = (*target_port).into();
    }
    set(&mut row, "target_unix", target_unix.as_str().into(), "");
    set(&mut row, "protocol", protocol.as_str().into(), "");
    row
}

fn dependency(dependency: &Dependency) -> Value {
    let Dependency { host, port, guest_ip } = dependency;
    json!({ "host": host, "port": port, "guest_ip": guest_ip })
}

/// Writes a field that is set. One that has the value of `absent` is not.
fn set(row: &mut Value, key: &str, value: Value, absent: impl Into<Value>) {
    if value != absent.into() {
        row[key] = value;
    }
}

fn with_field(problem: &Problem, row: &str) -> String {
    match field_at(row, problem.column) {
        field if field.is_empty() => words(problem),
        field => format!("{field}: {}", words(problem)),
    }
}

fn words(problem: &Problem) -> String {
    format!("{} (remedy: {})", problem.message, problem.remedy)
}

/// The field of a JSON text that has something at `column`, from 1: `ports[1].mode`.
fn field_at(json: &str, column: usize) -> String {
    /// An open object with the key that is read, or an open list with the place in it.
    enum Open {
        Object(String),
        List(usize),
    }
    let mut open: Vec<Open> = Vec::new();
    // The last text; `None` outside of one, `Some(true)` behind a backslash.
    let (mut text, mut inside) = (String::new(), None);
    for letter in json.chars().take(column.saturating_sub(1)) {
        match (inside, letter) {
            (None, '"') => (text, inside) = (String::new(), Some(false)),
            (Some(false), '"') => inside = None,
            (Some(escaped), _) => {
                inside = Some(!escaped && letter == '\\');
                text.push(letter);
            }
            (None, '{') => open.push(Open::Object(String::new())),
            (None, '[') => open.push(Open::List(0)),
            (None, '}' | ']') => drop(open.pop()),
            (None, ':' | ',') => match open.last_mut() {
                Some(Open::Object(key)) => *key = if letter == ':' { std::mem::take(&mut text) } else { String::new() },
                Some(Open::List(index)) => *index += 1,
                None => {}
            },
            (None, _) => {}
        }
    }
    open.iter().fold(String::new(), |path, part| match part {
        Open::Object(key) if key.is_empty() => path,
        Open::Object(key) if path.is_empty() => key.clone(),
        Open::Object(key) => format!("{path}.{key}"),
        Open::List(index) => format!("{path}[{index}]"),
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

    /// A pod whose spec is as `change` leaves it, and what is wrong with it.
    fn mistakes(change: impl FnOnce(&mut ContainerSpec)) -> String {
        let mut wrong = pod("a", "10.64.3.21");
        change(wrong.spec.as_mut().expect("a spec"));
        let (good, mut mistaken) = check("", &[], &[pod("b", "10.64.3.22"), wrong]);
        assert_eq!(good.len(), 1, "the other pod is not concerned");
        mistaken.remove(0).mistakes
    }

    #[test]
    fn a_placed_pod_is_the_same_as_one_of_a_file() {
        let mut sent = pod("a", "10.64.3.21");
        sent.generation = 7;
        let (good, mistaken) = check("prod.example", &[], &[sent]);
        assert!(mistaken.is_empty(), "{mistaken:?}");
        let file = "trust_domain: prod.example\nendpoints:\n  - workload_id: a\n    tenant: t\n    pod_uid: a\n    \
                    workload_ip: 10.64.3.21\n    generation: 7\n    drain_timeout_ms: 0\n    credentials: [stripe]\n    ports:\n      \
                    - {name: https, port: 443, target_port: 8080, mode: mtls, protocol: http}\n      \
                    - {name: admin, port: 8443, target_port: 8080, mode: mtls, protocol: http}\n    guest:\n      \
                    command: [/nova/nova-lab, 'a \"quoted\" word: [x, {y}]']\n      env: {GREETING: \"tab\\tand ü\"}\n";
        assert_eq!(good, load::parse("p.yaml", file, None).expect("good"));
    }

    #[test]
    fn every_mistake_of_a_spec_is_named_with_its_field_and_remedy() {
        let all = mistakes(|spec| {
            spec.ports[1].target_port = 0;
            spec.ports[0].mode = "none".into();
            spec.runtime_class = "runc".into();
            spec.identity_front = true;
        });
        for field in ["ports[1].target_port: ", "ports[0].mode: ", "guest.runtime_class: ", "guest.identity_front: "] {
            assert!(all.contains(field), "{field}: {all}");
        }
        assert_eq!(all.matches("(remedy: ").count(), 4, "{all}");
        let twice = mistakes(|spec| spec.ports[1].port = 443);
        assert!(twice.starts_with("ports[1]: port 443 is there twice"), "{twice}");
    }

    #[test]
    fn a_secret_in_the_environment_is_refused_and_said_by_name_only() {
        let text = mistakes(|spec| drop(spec.env.insert("DB_PASSWORD".into(), "hunter2".into())));
        assert!(text.starts_with("guest.env: variable DB_PASSWORD holds a secret"), "{text}");
        assert!(!text.contains("hunter2"), "{text}");
        let mut wrong = pod("a", "10.64.3.21");
        wrong.spec.as_mut().expect("a spec").env.insert("DB_PASSWORD".into(), "hunter2".into());
        assert!(!format!("{wrong:?}").contains("hunter2"), "it could get into a log");
    }

    #[test]
    fn of_two_pods_with_one_address_the_first_stays() {
        let (good, mistaken) =
            check("", &[], &[pod("a", "10.64.3.21"), pod("b", "10.64.3.21"), pod("c", "10.64.3.22")]);
        let good: Vec<&str> = good.iter().map(Placement::pod_uid).collect();
        assert_eq!(good, ["a", "c"]);
        assert!(mistaken[0].pod_uid == "b" && mistaken[0].mistakes.contains("already used by a"), "{mistaken:?}");
    }

    #[test]
    fn a_trust_domain_that_is_none_is_a_mistake_of_every_pod() {
        let (good, mistaken) = check("not a domain", &[], &[pod("a", "10.64.3.21"), pod("b", "10.64.3.22")]);
        assert!(good.is_empty());
        assert!(mistaken.len() == 2 && mistaken[1].mistakes.contains("trust_domain"), "{mistaken:?}");
    }

    #[test]
    fn a_container_is_called_on_the_socket_that_its_spec_or_a_policy_names() {
        let mut sent = pod("a", "10.64.3.21");
        let spec = sent.spec.as_mut().expect("a spec");
        spec.runtime_class = "container".into();
        spec.volumes = vec![Volume { name: "uds".into(), csi: true }];
        let policy = |name: &str, uds_socket: &str| SocketPolicy {
            name: name.into(),
            workload_id: "a".into(),
            uds_socket: uds_socket.into(),
        };
        let policies = [policy("a", "no/clean/name"), policy("b", "uds/policy.sock")];
        let asked = |pod: &PodAssignment| {
            let (good, mistaken) = check("", &policies, std::slice::from_ref(pod));
            assert!(mistaken.is_empty(), "a bad policy ends no pod: {mistaken:?}");
            good[0].asked_socket()
        };
        assert_eq!(asked(&sent), Some(("b".to_owned(), "uds/policy.sock".to_owned())));
        let mut own = sent.clone();
        own.spec.as_mut().expect("a spec").uds_socket = "uds/own.sock".into();
        assert_eq!(asked(&own), Some((String::new(), "uds/own.sock".to_owned())));
        for port in &mut sent.spec.as_mut().expect("a spec").ports {
            (port.target_port, port.target_unix) = (0, "app.sock".into());
        }
        assert_eq!(asked(&sent), Some((String::new(), "uds/app.sock".to_owned())));
    }

    #[test]
    fn a_virtual_machine_that_asks_for_a_socket_of_the_node_is_told_what_to_do() {
        let text = mistakes(|spec| spec.uds_socket = "uds/app.sock".into());
        assert!(text.starts_with("uds_socket: ") && text.contains("runtime_mismatch"), "{text}");
        assert!(text.contains("target_unix"), "{text}");
    }
}
