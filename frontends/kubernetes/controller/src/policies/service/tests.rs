use std::sync::Arc;

use k8s_openapi::api::core::v1::Service;
use serde_json::{Value, from_value, json};

use super::expand;
use crate::pods::{NamespacePods, PodInfo, Services, Workloads};

fn pod(name: &str, account: &str, class: &str, port: u16) -> Arc<PodInfo> {
    let metadata = json!({"namespace": "shop", "name": name, "uid": name, "labels": {"app": "web"}});
    let containers = json!([{"name": "app", "ports": [{"name": "web", "containerPort": port}]}]);
    let spec = json!({"serviceAccountName": account, "runtimeClassName": class, "containers": containers});
    Arc::new(PodInfo::trim(from_value(json!({"metadata": metadata, "spec": spec})).unwrap()).unwrap())
}

fn services() -> Vec<Service> {
    let ports = json!([{"name": "http", "port": 80, "targetPort": "web"}]);
    let specs = [
        ("web", json!({"clusterIPs": ["10.96.0.5"], "selector": {"app": "web"}, "ports": ports})),
        ("peers", json!({"clusterIPs": ["None"], "selector": {"app": "web"}})),
        ("db", json!({"type": "ExternalName", "externalName": "db.example.com."})),
        ("old", json!({"type": "ExternalName", "externalName": "web.shop.svc.cluster.local"})),
    ];
    specs.map(|(name, spec)| from_value(json!({"metadata": {"name": name}, "spec": spec})).unwrap()).into()
}

fn shop(pods: &[Arc<PodInfo>], previous: &NamespacePods) -> Workloads {
    let services = services();
    let pods = NamespacePods::new(
        pods.iter(),
        &Vec::from_iter(&services),
        crate::pods::SocketPolicies::default(),
        "test.invalid",
        previous,
    );
    let pods = NamespacePods { callers: Arc::new(["other".to_owned()].into()), ..pods };
    [("shop".to_owned(), Arc::new(pods))].into()
}

/// Expands a rule of `namespace`, and returns the destinations.
fn destinations(workloads: &Workloads, namespace: &str, to: Value) -> Result<Value, String> {
    let rule = from_value(json!({"id": "r", "from": {"workload": "client"}, "to": to})).unwrap();
    let rules = expand(rule, namespace, workloads)?.rules;
    Ok(rules.iter().map(|rule| json!(rule.to)).collect())
}

#[test]
fn expands_to_each_workload_and_target_port() {
    let pods = [pod("a", "v1", "nova", 8080), pod("b", "v1", "nova", 8080), pod("c", "v2", "nova", 9090)];
    let workloads = shop(&pods, &NamespacePods::default());
    let expected = json!([{"workload": "v1", "port": 8080}, {"workload": "v2", "port": 9090}]);
    for (name, port) in [("web", json!(80)), ("web", json!("http")), ("old", json!(80))] {
        assert_eq!(destinations(&workloads, "shop", json!({"service": name, "port": port})), Ok(expected.clone()));
    }

    let foreign = destinations(&workloads, "other", json!({"service": "peers", "namespace": "shop", "port": 7000}));
    assert_eq!(foreign.unwrap()[1], json!({"workload": "v2", "namespace": "shop", "port": 7000}));

    let error = destinations(&workloads, "shop", json!({"service": "web", "port": 81})).unwrap_err();
    assert_eq!(error, "Service shop/web has no port 81; set to.port to one of [80/TCP]");
}

#[test]
fn expansion_survives_scaling_to_zero_and_restart() {
    let to = json!({"service": "web", "port": 80});
    let running = shop(&[pod("a", "v1", "nova", 8080)], &NamespacePods::default());
    let services = Services::restore(&running["shop"].services.to_stored());
    let idle = shop(&[], &NamespacePods { services, ..NamespacePods::default() });
    assert_eq!(destinations(&idle, "shop", to.clone()), destinations(&running, "shop", to));
}

#[test]
fn covers_pods_outside_nova_while_there_are_any() {
    let to = json!({"service": "web", "port": 80});
    let outside = json!({"external": "web.shop.svc", "port": 80, "addresses": ["10.96.0.5/32"]});
    let mixed = shop(&[pod("a", "v1", "nova", 8080), pod("b", "v1", "", 8080)], &NamespacePods::default());
    assert_eq!(destinations(&mixed, "shop", to.clone()), Ok(json!([{"workload": "v1", "port": 8080}, outside])));
    let left = shop(&[pod("b", "v1", "", 8080)], &mixed["shop"]);
    assert_eq!(destinations(&left, "shop", to), Ok(json!([outside])));
}

#[test]
fn follows_external_name_only_in_own_namespace() {
    let workloads = shop(&[], &NamespacePods::default());
    let to = json!({"service": "db", "namespace": "shop", "port": 5432});
    assert_eq!(destinations(&workloads, "shop", to.clone()), Ok(json!([{"external": "db.example.com", "port": 5432}])));
    assert!(destinations(&workloads, "other", to).is_err());
}
