//! Tests of the pod translation.

use serde_json::{Value, json};

use super::*;

/// Returns a scheduled nova pod in `shop`, with `patch` merged into its manifest.
pub(crate) fn pod(name: &str, patch: &Value) -> Option<PodInfo> {
    let mut manifest = json!({
        "metadata": {"name": name, "namespace": "shop", "uid": name, "labels": {"app": name}},
        "spec": {
            "nodeName": "n1", "runtimeClassName": "nova", "serviceAccountName": name,
            "containers": [{"name": "app", "ports": [{"name": "http", "containerPort": 8080}]}],
        },
    });

    json_patch::merge(&mut manifest, patch);
    PodInfo::trim(serde_json::from_value(manifest).unwrap())
}

fn translate(patch: &Value, service_specs: &[Value]) -> Result<Member, String> {
    let service = |spec| serde_json::from_value::<Service>(json!({"spec": spec})).unwrap();
    let services: Vec<_> = service_specs.iter().map(service).collect();
    let pod = Arc::new(pod("web", patch).unwrap());
    Member::new(&pod, &Vec::from_iter(&services), &mut SocketPolicies::default(), "example.org", &mut BTreeMap::new())
}

fn port_names(member: &Member) -> Vec<&str> {
    member.spec.ports.iter().map(|port| port.name.as_str()).collect()
}

fn with_ports(annotation: &str) -> Value {
    json!({"metadata": {"annotations": {"nova.io/ports": annotation}}})
}

#[test]
fn ports_come_from_sidecars_and_services() {
    let ports = json!([{"containerPort": 9000, "name": "grpc-api"}, {"containerPort": 53, "protocol": "UDP"}]);
    let patch = json!({"spec": {"initContainers": [{"name": "sidecar", "ports": ports}]}});

    let services = [
        json!({"selector": {"app": "web"}, "ports": [
            {"port": 80, "targetPort": 3000, "appProtocol": "http"}, {"port": 6379}, {"port": 1, "targetPort": "nope"},
            {"port": 81, "targetPort": "http", "appProtocol": "tcp"}, {"port": 5353, "protocol": "UDP"},
        ]}),
        json!({"selector": {"app": "other"}, "ports": [{"port": 2}]}),
        json!({"ports": [{"port": 3}]}),
    ];
    assert_eq!(port_names(&translate(&patch, &services).unwrap()), ["http-3000", "tcp-6379", "tcp-8080", "grpc-9000"]);
}

#[test]
fn https_ports_carry_app_tls() {
    let declared = json!([{"name": "https", "containerPort": 3}, {"name": "http", "containerPort": 4}]);
    let patch = json!({"spec": {"containers": [{"name": "app", "ports": declared}]}});
    let service = json!({"selector": {"app": "web"}, "ports": [
        {"name": "https", "port": 1},
        {"name": "http-both", "port": 80, "targetPort": 2}, {"name": "https-both", "port": 443, "targetPort": 2},
        {"name": "http", "port": 3},
        {"name": "https-offloaded", "port": 4},
    ]});
    assert_eq!(port_names(&translate(&patch, &[service]).unwrap()), ["tcp-1", "tcp-2", "tcp-3", "http-4"]);
}

#[test]
fn annotation_sets_mode_and_protocol() {
    let patch = with_ports(r#"[{"port": 8080, "mode": "tcp"}, {"port": 443, "mode": "tls", "protocol": "grpc"}]"#);
    assert_eq!(port_names(&translate(&patch, &[]).unwrap()), ["grpc-443-tls", "http-8080-plain"]);
}

#[test]
fn annotation_cannot_set_node_settings() {
    for item in [r#""listen": "0.0.0.0:22""#, r#""certificate": "node""#, r#""target_unix": "x""#, r#""mode": "x""#] {
        let error = translate(&with_ports(&format!(r#"[{{"port": 80, {item}}}]"#)), &[]).err().unwrap();
        assert!(error.contains("nova.io/ports is invalid"), "{error}");
    }
}

#[test]
fn rejects_contradictory_settings() {
    let isolation = json!({"metadata": {"annotations": {"nova.io/isolation": "dedicate"}}});
    let duplicate = with_ports(r#"[{"port": 1}, {"port": 1}]"#);
    for patch in [isolation, duplicate, with_ports(r#"[{"port": 1, "mode": "tcp", "tls12": true}]"#)] {
        assert!(translate(&patch, &[]).is_err(), "{patch}");
    }
}

#[test]
fn annotation_sets_connection_limit() {
    let with_limit = |text| translate(&json!({"metadata": {"annotations": {"nova.io/max-connections": text}}}), &[]);
    assert_eq!(with_limit("12000").unwrap().spec.limits["max_connections"], 12_000);

    for text in ["", "15", "25001", "10k"] {
        assert!(with_limit(text).is_err_and(|error| error.contains("from 16 to 25000")), "{text}");
    }
}

#[test]
fn annotation_sets_synthetic_range() {
    let with_range = |text| translate(&json!({"metadata": {"annotations": {"nova.io/synthetic-range": text}}}), &[]);
    assert_eq!(with_range("11.254.0.0/16").unwrap().spec.guest.unwrap().synthetic_range, "11.254.0.0/16".parse().ok());
    assert!(with_range("11.254.0.0").is_err_and(|error| error.contains("from /15 to /20")));
}

#[test]
fn accepts_any_account_and_label() {
    let labels = json!({format!("{}.example/key", "a".repeat(100)): "", "pod-template-hash": "1"});
    let mut ids = std::collections::BTreeSet::new();
    for account in ["a.b", "a-b", "localhost", "123", &"a".repeat(253), &"a".repeat(252)] {
        let patch = json!({"metadata": {"labels": labels}, "spec": {"serviceAccountName": account}});
        let member = translate(&patch, &[]).unwrap();
        assert_eq!(member.variant.workload().labels.len(), 2);
        assert!(ids.insert(member.spec.workload_id));
    }

    assert!(ids.contains("a-b"));
}

#[test]
fn ignores_mirror_pods() {
    assert!(pod("web", &json!({"metadata": {"annotations": {"kubernetes.io/config.mirror": "x"}}})).is_none());
}

#[test]
fn status_updates_change_nothing() {
    let metadata = json!({"resourceVersion": "2"});
    assert_eq!(pod("web", &json!({})), pod("web", &json!({"metadata": metadata, "status": {"podIP": "10.0.0.1"}})));
}
