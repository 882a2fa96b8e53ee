use std::time::Duration;

use crate::{HealthCheck, HealthPlan, Placement, parse, parse_all};

fn file(protocol: &str, health_yaml: &str) -> String {
    format!(
        "endpoints:\n  - workload_id: a\n    tenant: t\n    pod_uid: pod-a\n    workload_ip: 10.0.0.1\n    ports:\n      \
         - {{name: p, port: 443, mode: mtls, protocol: {protocol}, health: {health_yaml}}}\n"
    )
}

fn health(protocol: &str, health: &str) -> (HealthCheck, HealthPlan) {
    let mut table = parse("endpoints.yaml", &file(protocol, health)).unwrap();
    let endpoint = table.endpoints.remove(0).endpoint;
    (endpoint.workload.ports[0].health.clone(), endpoint.health)
}

#[test]
fn parses_health_settings() {
    let all = "{http_path: /live, interval_ms: 500, timeout_ms: 100, unhealthy_after: 5}";
    let interval = Duration::from_millis(500);
    let timeout = Duration::from_millis(100);
    let expected = (HealthCheck::Http("/live".to_owned()), HealthPlan { interval, timeout, unhealthy_after: 5 });
    assert_eq!(health("http", all), expected);
    assert_eq!(health("grpc", "{grpc: true}"), (HealthCheck::Grpc, HealthPlan::default()));

    let frequent = HealthPlan { interval: Duration::from_millis(50), ..HealthPlan::default() };
    assert_eq!(health("tcp", "{interval_ms: 50}"), (HealthCheck::Connect, frequent));
}

#[test]
fn reports_position_of_misplaced_key() {
    for (protocol, key) in
        [("http", "proxy_protocol_v2: true"), ("tcp", "strip_token: true"), ("tcp", "trusted_proxies: [10.0.0.0/8]")]
    {
        let text = file(protocol, &format!("{{}}, {key}"));
        let (name, value) = key.split_once(": ").unwrap();
        let column = text.lines().last().and_then(|line| line.find(value)).unwrap() + 1;
        let expected = format!("e.yaml:7:{column}: endpoint a: {name} has no effect on this port (remedy: remove it");
        let report = parse("e.yaml", &text).expect_err(key).to_string();
        assert!(report.starts_with(&expected), "{report}");
    }
}

#[test]
fn rejects_invalid_health_settings() {
    for (protocol, health, message) in [
        ("http", "{http_path: live}", "http_path"),
        ("http", "{http_path: '/a?b'}", "http_path"),
        ("http", "{http_path: '/a b'}", "http_path"),
        ("tcp", "{http_path: /live, grpc: true}", "both http_path and grpc"),
        ("grpc", "{http_path: /live}", "HTTP/1.1"),
        ("http", "{grpc: true}", "HTTP/2"),
        ("http", "{interval_ms: 49}", "interval_ms"),
        ("http", "{timeout_ms: 60001}", "timeout_ms"),
        ("http", "{unhealthy_after: 0}", "unhealthy_after"),
        ("http", "{path: /live}", "path"),
        ("http", "/live", "health"),
    ] {
        let report = parse("endpoints.yaml", &file(protocol, health)).expect_err(health).to_string();
        assert!(report.contains(message) && report.contains("remedy"), "{health}: {report}");
    }
}

const CONTAINER: &str = "\
endpoints:
  - workload_id: a
    tenant: t
    pod_uid: 0d3c7b1e-9f52-4c1b-a5c0-6f0e4a1d2b3c
    workload_ip: 10.0.0.1
    ports: [{name: p, port: 443, target_port: 8080, mode: mtls, protocol: http}]
    guest: {runtime_class: external}
    volumes: [{name: uds, csi: true}, {name: tmp}]
    uds_socket: uds/app.sock
";

fn parse_placement(text: &str) -> Placement {
    parse("e.yaml", text).unwrap().endpoints.remove(0)
}

#[test]
fn rejects_unsatisfiable_socket_request() {
    assert_eq!(parse_placement(CONTAINER).socket.requested.as_deref(), Some("uds/app.sock"));
    let long = format!("uds/{}", "f".repeat(55));
    for (from, to, reason) in [
        ("uds/app.sock", "app.sock", "bad_request"),
        ("uds/app.sock", "uds/../app.sock", "bad_request"),
        ("uds/app.sock", "uds/..", "bad_file"),
        ("uds/app.sock", long.as_str(), "path_too_long"),
        ("uds/app.sock", "other/app.sock", "volume_not_declared"),
        ("uds/app.sock", "tmp/app.sock", "not_csi"),
        ("{name: tmp}", "{name: tmp, csi: true}", "multiple_csi_volumes"),
        ("class: external", "class: nova-runtime", "runtime_mismatch"),
    ] {
        let report = parse("e.yaml", &CONTAINER.replace(from, to)).expect_err(to).to_string();
        let expected = format!("e.yaml:9:17: endpoint a: uds_socket: {reason} (remedy: ");
        assert!(report.starts_with(&expected), "{to}: {report}");
    }

    let virtual_machine = CONTAINER.replace("class: external", "class: nova-runtime");
    let report = parse("e.yaml", &virtual_machine).unwrap_err().to_string();
    assert!(report.contains("target_unix"), "the remedy is missing: {report}");

    // Older pod records list no volumes. The undeclared volume is then reported at delivery
    // time.
    let without_volumes = CONTAINER.replace("    volumes: [{name: uds, csi: true}, {name: tmp}]\n", "");
    assert!(parse_placement(&without_volumes).socket.volumes.is_empty());
}

#[test]
fn requires_single_socket_for_container() {
    let with_target_unix =
        CONTAINER.replace("    uds_socket: uds/app.sock\n", "").replace("target_port: 8080", "target_unix: a");
    assert_eq!(parse_placement(&with_target_unix).socket.requested, None);

    let other = "ports: [{name: q, port: 80, target_unix: b, mode: tcp}, ";
    for invalid in [with_target_unix.replace("ports: [", other), format!("{with_target_unix}    uds_socket: uds/a\n")] {
        let report = parse("e.yaml", &invalid).unwrap_err().to_string();
        assert!(report.starts_with("e.yaml:6:12: endpoint a: a container serves on one socket"), "{report}");
    }

    // A virtual machine may have several.
    parse_placement(&with_target_unix.replace("ports: [", other).replace("class: external", "class: nova-runtime"));
}

#[test]
fn selects_policy_with_smallest_name() {
    let policies = "socket_policies:\n  - {name: b, workload_id: a, uds_socket: uds/b}\n  - {name: a, workload_id: a, uds_socket: \
                    uds/c}\n  - {name: '0', workload_id: other, uds_socket: uds/d}\n";
    assert_eq!(parse_placement(&format!("{policies}{CONTAINER}")).socket.policy, Some(("a".into(), "uds/c".into())));
    assert_eq!(parse_placement(CONTAINER).socket.policy, None);
    let invalid = format!("{policies}{CONTAINER}").replace("uds/c", "/c");
    let report = parse("e.yaml", &invalid).unwrap_err().to_string();
    assert!(report.starts_with("e.yaml:3:43: uds_socket: bad_request (remedy: "), "{report}");
}

fn placement_with(extra: &str) -> crate::Placement {
    parse_placement(&format!("endpoints: [{{workload_id: w, tenant: t, pod_uid: p, workload_ip: 10.0.0.1, {extra}}}]"))
}

#[test]
fn accepts_ordinary_docker_usage() {
    let script = "echo x\\n".repeat(5000);
    let env = r#"{POSTGRES_PASSWORD: hunter2, URL: "postgres://a:b@db", a.b: "", PEM: "x\ny"}"#;
    let mounts = "[{volume: v, target: /a/b}, {target: /a}]";
    let guest = format!("guest: {{image: a, command: [sh, -c, \"{script}\", ''], env: {env}, mounts: {mounts}}}");
    let launch = placement_with(&guest).launch.unwrap();
    assert_eq!((launch.memory_mib, launch.command.len(), launch.env["PEM"].as_str()), (2048, 4, "x\ny"));
    assert_eq!(launch.image.unwrap().mounts[0].target.to_str(), Some("/a/b"));
}

#[test]
fn allocates_one_guest_ip_per_host() {
    let list = "[{host: a, port: 1}, {host: b, port: 1, guest_ip: 127.0.1.1}, {host: a, port: 2}, {host: c, port: 1}]";
    let dependencies = placement_with(&format!("dependencies: {list}")).endpoint.dependencies;
    let ips: Vec<String> = dependencies.iter().map(|dependency| dependency.guest_ip.unwrap().to_string()).collect();
    assert_eq!(ips, ["127.0.1.2", "127.0.1.1", "127.0.1.2", "127.0.1.3"]);
}

/// Returns the diagnostics for a valid pod followed by a pod with the `extra` keys.
fn diagnostics(extra: &str) -> Vec<String> {
    let pod = |n: u8| format!("workload_id: w{n}, tenant: t, pod_uid: p{n}, workload_ip: 10.0.0.{n}");
    let text = format!("endpoints:\n- {{{}, additional_ips: ['fd00::1']}}\n- {{{}, {extra}}}\n", pod(1), pod(2));
    parse("e.yaml", &text).expect_err(extra).problems.iter().map(ToString::to_string).collect()
}

#[test]
fn reports_each_error_once() {
    for (extra, expected) in [
        ("guest: {tty: true}", "tty requires guest.image"),
        ("guest: {read_only: true}", "read_only requires guest.image"),
        ("guest: {image: a, readonly: true}", "unknown key \"readonly\""),
        ("guest: {image: a, millicpus: half}", "write a whole number"),
        ("guest: {restart: sometimes}", "on-failure[:RETRIES]"),
        ("guest: {image: a, runtime_class: external}", "image has no effect"),
        ("guest: {image: a, pids_limit: 5000000}", "from 0 to 4194304"),
        ("guest: {image: a, env: {K: nova_credential_x}}", "which the pod may not use"),
        ("guest: {image: a, env: {'A=B': c}}", "name or value is not valid"),
        ("guest: {image: a, runtime: kata}", "write one of: microvm, container"),
        ("guest: {image: a, workdir: app}", "an absolute path"),
        ("guest: {image: a, stop_signal: HALT}", "name or number of a signal"),
        ("guest: {image: a, healthcheck: {test: [curl]}}", "not a health check"),
        ("guest: {image: a, mounts: [{volume: ../x, target: /a}]}", "a letter or digit"),
        ("guest: {image: a, mounts: [{host_path: x, target: /a}]}", "an absolute path"),
        ("guest: {image: a, mounts: [{target: /a/..}]}", "cannot be / or contain .."),
        ("guest: {image: a, mounts: [{target: /a}, {target: /a/}]}", "two mounts have the target"),
        ("guest: nginx", "guest is a value, not a map"),
        ("guest: {memory_mib: lots}", "memory_mib \"lots\" is not in range"),
        ("guest: {memory_mib: 1}", "from 64 to 1048576"),
        ("guest: {command: [[a]]}", "an item of command is a list"),
        ("backend: vsock", "backend is a value, not a map"),
        ("backend: {}", "exactly one kind"),
        ("backend: {hybrid: {file: ../x}}", "without a path"),
        ("backend: {direct: {}}", "relay_uid is missing"),
        ("ports: [https]", "an item of ports is a value, not a map"),
        ("ports: [{name: a, mode: tcp}]", "key \"port\" is missing"),
        ("ports: [{name: a, port: 1}]", "mode is missing"),
        ("ports: [{name: a, port: 1, mode: tcp, prot: x}]", "unknown key \"prot\""),
        ("labels: {a: [b]}", "a value in labels is a list"),
        ("labels: {a: 'b c'}", "label \"a\" is not valid"),
        ("limits: {max_pods: 1}", "unknown key \"max_pods\""),
        ("limits: {close_at_max_lifetime: true}", "requires max_lifetime_ms"),
        ("additional_ips: ['fd00::1']", "fd00::1 is already used by w1 (line 2)"),
        ("state: ", "has no value"),
    ] {
        let actual = diagnostics(extra);
        let is_expected = |text: &str| text.starts_with("e.yaml:3:") && text.contains(expected);
        assert!(
            matches!(&actual[..], [only] if is_expected(only) && only.contains(" endpoint w2: ")),
            "{extra}: {actual:?}"
        );
    }
}

#[test]
fn reports_type_and_value_errors_together() {
    assert_eq!(diagnostics("color: red, generation: x, state: redy, guest: {identity_front: true}").len(), 4);
}

fn row(tenant: &str, n: usize, extra: &str) -> String {
    let ip = format!("10.0.{}.{}", n / 250, n % 250 + 1);
    format!("- {{workload_id: w, tenant: {tenant}, pod_uid: p{n}, workload_ip: {ip}, {extra}}}\n")
}

/// Returns the pod UIDs of the rows that `parse_all` keeps, and the number of diagnostics.
fn kept(header: &str, rows: &[String]) -> (Vec<String>, usize) {
    let (table, report) = parse_all("e.yaml", &format!("{header}endpoints:\n{}", rows.concat()), "td");
    (table.endpoints.iter().map(|row| row.endpoint.pod_uid.to_string()).collect(), report.problems.len())
}

#[test]
fn accepts_shared_names_and_differing_replicas() {
    let rollout = "labels: {v: '2'}, ports: [{name: p, port: 1, mode: tcp}]";
    let (pods, errors) = kept("", &[row("a", 1, "labels: {v: '1'}"), row("a", 2, rollout), row("b", 3, "")]);
    assert_eq!((pods.len(), errors), (3, 0));
}

#[test]
fn drops_only_invalid_rows() {
    // More errors than a report holds.
    let errors = ["color: red", "labels: {a: [b]}", "state: redy", "generation: x"];
    let mut rows: Vec<_> = (1..300).map(|n| row("a", n, errors[n % errors.len()])).collect();
    rows.extend([row("b", 300, ""), "- not a map\n".to_owned()]);
    assert_eq!(kept("", &rows).0, ["p300"]);
}

#[test]
fn conflicting_row_displaces_no_other() {
    let squatter = row("a", 1, "").replace("p1", "p9");
    assert_eq!(kept("", &[squatter, row("b", 1, "")]), (vec!["p9".into(), "p1".into()], 1));
    assert_eq!(kept("", &[row("a", 1, "state: redy"), row("b", 1, "")]).0, ["p1"]);
}

#[test]
fn invalid_trust_domain_keeps_no_row() {
    assert_eq!(kept("trust_domain: A_\n", &[row("a", 1, "")]), (vec![], 1));
}

#[test]
fn socket_policy_applies_to_one_tenant() {
    let rows = format!("endpoints:\n{}{}", row("a", 1, ""), row("b", 2, ""));
    let file = |workload| format!("socket_policies: [{{name: s, workload_id: {workload}, uds_socket: u/s}}]\n{rows}");
    let table = parse("e.yaml", &file("b/w")).unwrap();
    assert_eq!(table.endpoints.iter().map(|row| row.socket.policy.is_some()).collect::<Vec<_>>(), [false, true]);
    assert!(parse("e.yaml", &file("w")).unwrap_err().to_string().contains("socket policy s is ambiguous"));
}

#[test]
fn locates_errors_in_container_options() {
    let text = "\
endpoints:
  - workload_id: a
    tenant: t
    pod_uid: a
    workload_ip: 10.64.3.21
    guest:
      image: a
      read_only: maybe
      millicpus: 1
";
    let report = crate::parse("p", text).err().unwrap();
    let positions: Vec<_> = report.problems.iter().map(|problem| (problem.line, problem.column)).collect();
    assert_eq!(positions, [(8, 18), (9, 18)]);

    let valid = text.replace("maybe", "true").replace("millicpus: 1", "millicpus: 500");
    let launch = crate::parse("p", &valid).unwrap().endpoints.remove(0).launch.unwrap();
    let options = launch.image.unwrap().options;
    assert_eq!((options.read_only, options.millicpus), (true, Some(500)));
}

#[test]
fn rejects_unknown_guest_key_in_json() {
    let parse = serde_json::from_str::<crate::spec::GuestSpec>;
    assert!(parse(r#"{"read_only": true}"#).unwrap().options.read_only);
    assert!(parse(r#"{"readonly": true}"#).is_err());
}
