use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::runtime::watcher::Event;
use nova_kube_api::inventory::{ListedPod, PodInventory, PodInventorySpec};
use serde_json::{Value, from_value, json};

use super::join::Join;

fn service(name: &str, cluster_ip: &str) -> Service {
    let spec = json!({"clusterIPs": [cluster_ip], "selector": {"app": name}});
    from_value(json!({"metadata": {"namespace": "shop", "name": name}, "spec": spec})).unwrap()
}

/// Builds a slice in which pod `pN` has the address `10.0.0.N`.
fn slice(service: &str, pods: &[(u8, Value)]) -> EndpointSlice {
    let endpoint = |(n, conditions): &(u8, Value)| {
        let pod = json!({"kind": "Pod", "uid": format!("p{n}")});
        json!({"addresses": [format!("10.0.0.{n}")], "conditions": conditions, "targetRef": pod, "nodeName": format!("n{n}")})
    };
    let metadata = json!({"namespace": "shop", "name": "slice", "labels": {"kubernetes.io/service-name": service}});
    let endpoints: Vec<_> = pods.iter().map(endpoint).collect();
    from_value(json!({"metadata": metadata, "addressType": "IPv4", "endpoints": endpoints})).unwrap()
}

/// Lists the pods `p1`, `p2` and so on with these workloads.
fn inventory(workloads: &[&str]) -> PodInventory {
    let pods = workloads.iter().zip(1..).map(|(workload, n)| ListedPod {
        uid: format!("p{n}"),
        namespace: "shop".to_owned(),
        workload: (*workload).to_owned(),
        ips: vec![format!("10.0.0.{n}")],
        ..ListedPod::default()
    });
    PodInventory::new("n1", PodInventorySpec { pods: pods.collect() })
}

fn synced(cluster_ip: &str, workloads: &[&str]) -> Join {
    let mut join = Join::new("n1");
    join.apply_inventory(Event::InitApply(inventory(workloads)));
    join.apply_inventory(Event::InitDone);
    join.apply_service(Event::InitApply(service("web", cluster_ip)));
    join.apply_service(Event::InitDone);
    assert_eq!(join.take_changes(), None, "nothing may be published before all kinds are listed");
    join.apply_slice(Event::InitDone);
    join
}

/// Describes each backend of the changed Services as `service workload ready-addresses`.
fn changes(join: &mut Join) -> Vec<String> {
    let mut lines = Vec::new();
    for (name, service) in join.take_changes().unwrap().services {
        lines.extend(service.is_none().then(|| format!("{name} deleted")));
        for backend in service.into_iter().flat_map(|service| service.backends) {
            let ready = backend.addresses.iter().filter(|address| address.ready).map(|address| address.ip.as_str());
            lines.push(format!("{name} {} {}", backend.workload_id, ready.collect::<Vec<_>>().join(",")));
        }
    }

    lines
}

#[test]
fn uses_terminating_pods_only_without_ready_ones() {
    let mut join = synced("10.96.0.5", &["web", "web"]);
    let terminating = json!({"ready": false, "serving": true});
    let starting = json!({"ready": false});
    join.apply_slice(Event::Apply(slice("web", &[(1, terminating.clone()), (2, starting)])));
    assert_eq!(changes(&mut join), ["shop/web web 10.0.0.1"]);

    join.apply_slice(Event::Apply(slice("web", &[(1, terminating), (2, json!({}))])));
    assert_eq!(changes(&mut join), ["shop/web web 10.0.0.2"]);
    assert_eq!(changes(&mut join), [""; 0]);
}

#[test]
fn assigns_addresses_to_backends_by_pod() {
    let mut join = synced("None", &["a", "b", ""]);
    join.apply_slice(Event::Apply(slice("web", &[1, 2, 3].map(|n| (n, json!({}))))));
    assert_eq!(changes(&mut join), ["shop/web  10.0.0.3", "shop/web a 10.0.0.1", "shop/web b 10.0.0.2"]);
}

#[test]
fn follows_relabeled_slice() {
    let mut join = synced("10.96.0.5", &["web", "web"]);
    join.apply_slice(Event::Apply(slice("web", &[(1, json!({}))])));
    changes(&mut join);
    join.apply_slice(Event::Apply(slice("other", &[(1, json!({}))])));

    let services = join.take_changes().unwrap().services;
    assert_eq!(services["shop/other"], None);
    assert_eq!(services["shop/web"].as_ref().unwrap().backends, []);
}

#[test]
fn removes_services_only_when_relist_is_complete() {
    let mut join = synced("10.96.0.5", &[]);
    changes(&mut join);
    join.apply_service(Event::Init);
    assert_eq!(changes(&mut join), [""; 0]);
    join.apply_service(Event::InitDone);
    assert_eq!(changes(&mut join), ["shop/web deleted"]);
}

#[test]
fn limits_each_namespace_separately() {
    let mut join = synced("10.96.0.5", &[]);
    changes(&mut join);

    let mut is_published = |namespace: &str, name: &str| {
        let spec = json!({"type": "ExternalName", "externalName": "x".repeat(1_200_000)});
        let service = json!({"metadata": {"namespace": namespace, "name": name}, "spec": spec});
        join.apply_service(Event::Apply(from_value(service).unwrap()));
        join.take_changes().unwrap().services[&format!("{namespace}/{name}")].is_some()
    };
    assert!(is_published("shop", "a") && is_published("shop", "a"));
    assert!(!is_published("shop", "b"));
    assert!(is_published("other", "b"));
}

#[test]
fn omits_unlisted_pod_beside_nova_pods() {
    let mut join = synced("10.96.0.5", &["web"]);
    join.apply_slice(Event::Apply(slice("web", &[1, 2].map(|n| (n, json!({}))))));
    assert_eq!(changes(&mut join), ["shop/web web 10.0.0.1"]);

    join.apply_inventory(Event::Apply(inventory(&["web", ""])));
    assert_eq!(changes(&mut join), ["shop/web  10.0.0.2", "shop/web web 10.0.0.1"]);
}

#[test]
fn bypasses_cluster_ip_while_namespace_has_nova_pods() {
    let mut join = synced("10.96.0.5", &[]);
    for (workload, expected) in [("", false), ("web", true), ("", false)] {
        join.apply_inventory(Event::Apply(inventory(&[workload])));
        let services = join.take_changes().unwrap().services;
        assert_eq!(services["shop/web"].as_ref().unwrap().bypass_cluster_ip, expected);
    }
}

#[test]
fn honours_internal_traffic_policy() {
    let mut local = service("web", "10.96.0.5");
    local.spec.as_mut().unwrap().internal_traffic_policy = Some("Local".to_owned());

    let mut join = synced("10.96.0.5", &["web", "web"]);
    join.apply_service(Event::Apply(local));
    join.apply_slice(Event::Apply(slice("web", &[1, 2].map(|n| (n, json!({}))))));
    assert_eq!(changes(&mut join), ["shop/web web 10.0.0.1"]);
}

#[test]
fn ignores_false_pod_reference() {
    let mut join = synced("None", &[""]);
    join.apply_slice(Event::Apply(slice("web", &[1, 2].map(|n| (n, json!({}))))));

    let services = join.take_changes().unwrap().services;
    let addresses = &services["shop/web"].as_ref().unwrap().backends[0].addresses;
    assert_eq!(Vec::from_iter(addresses.iter().map(|address| address.pod)), [true, false]);
}

#[test]
fn finds_nova_pod_without_selector() {
    let mut manual = service("web", "10.96.0.5");
    manual.spec.as_mut().unwrap().selector = None;
    let mut endpoints = slice("web", &[1, 2].map(|n| (n, json!({}))));
    endpoints.endpoints[0].target_ref = None;

    let mut join = synced("10.96.0.5", &["web"]);
    join.apply_service(Event::Apply(manual));
    join.apply_slice(Event::Apply(endpoints));
    assert_eq!(changes(&mut join), ["shop/web  10.0.0.2", "shop/web web 10.0.0.1"]);
}

#[test]
fn keeps_cluster_ip_for_host_network() {
    let mut pods = inventory(&["", "other"]);
    pods.spec.pods[0].host_network = true;

    let mut join = synced("10.96.0.5", &[]);
    join.apply_inventory(Event::Apply(pods));
    join.apply_slice(Event::Apply(slice("web", &[(1, json!({}))])));
    assert!(!join.take_changes().unwrap().services["shop/web"].as_ref().unwrap().bypass_cluster_ip);
}

/// Returns the ready addresses of two pods with these hints, as a node in `zone` sees them.
fn with_hints(cluster_ip: &str, zone: &str, pods: [(Value, bool); 2]) -> Vec<String> {
    let mut endpoints = slice("web", &[1, 2].map(|n| (n, json!({"ready": pods[usize::from(n) - 1].1}))));
    for (endpoint, (hints, _)) in endpoints.endpoints.iter_mut().zip(pods) {
        endpoint.hints = from_value(hints).unwrap();
    }

    let mut join = synced(cluster_ip, &["web", "web"]);
    join.apply_slice(Event::Apply(endpoints));
    changes(&mut join);

    join.set_zone(zone);
    changes(&mut join)
}

#[test]
fn honours_traffic_distribution() {
    const BOTH: [&str; 1] = ["shop/web web 10.0.0.1,10.0.0.2"];
    let zone = |name| json!({"forZones": [{"name": name}]});
    let node = |name| json!({"forZones": [{"name": "a"}], "forNodes": [{"name": name}]});

    assert_eq!(with_hints("10.96.0.5", "b", [(zone("a"), true), (zone("b"), true)]), ["shop/web web 10.0.0.2"]);
    assert_eq!(with_hints("10.96.0.5", "a", [(node("n1"), true), (node("n2"), true)]), ["shop/web web 10.0.0.1"]);

    // As in kube-proxy, the hints apply only if they are complete and leave a ready address.
    assert_eq!(with_hints("10.96.0.5", "b", [(zone("a"), true), (zone("b"), false)]), ["shop/web web 10.0.0.1"]);
    assert_eq!(with_hints("10.96.0.5", "c", [(zone("a"), true), (zone("b"), true)]), BOTH);
    assert_eq!(with_hints("10.96.0.5", "b", [(Value::Null, true), (zone("b"), true)]), BOTH);
    assert_eq!(with_hints("None", "b", [(zone("a"), true), (zone("b"), true)]), BOTH);
}
