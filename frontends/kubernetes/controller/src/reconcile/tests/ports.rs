//! Edits of Services and pods cannot extend a rule to another port.

use super::*;

/// Returns a world with approvers, in which a rule from `web` to `to` is in force. The Service `api` gives port 5000
/// of `api` the name `data`.
fn approved(to: &Value) -> World {
    let mut world = shop();
    put_service(&mut world, "api", "data", json!(5000));
    world.policy("shop", "1", json!([{"from": {"workload": "web"}, "to": to}]));
    world.require_approvals();
    world
}

pub(super) fn put_service(world: &mut World, name: &str, port_name: &str, target: Value) {
    let ports = json!([{"name": port_name, "port": 80, "targetPort": target}]);
    let spec = json!({"clusterIPs": ["10.96.0.5"], "selector": {"app": "api"}, "ports": ports});
    let service = json!({"metadata": {"namespace": "shop", "name": name}, "spec": spec});
    put(&mut world.cluster.services, "shop", name, serde_json::from_value(service).unwrap());
}

/// Adds a pod that has the labels of `api`, and port 9000 under `port_name`.
pub(super) fn add_pod(world: &mut World, account: &str, port_name: &str) {
    let containers = json!([{"name": "app", "ports": [{"name": port_name, "containerPort": 9000}]}]);
    let spec = json!({"serviceAccountName": account, "containers": containers});
    world.pod("new", json!({"metadata": {"labels": {"app": "api"}}, "spec": spec}));
}

fn reaches(world: &mut World, number: u16) -> bool {
    world.admits("shop/web", "shop/api", &format!("tcp-{number}"))
}

#[test]
fn port_name_cannot_imitate_number() {
    let mut world = shop();
    world.policy("shop", "1", json!([rule("web", "api", json!(8080))]));

    put_service(&mut world, "second", "port-8080", json!(9000));
    assert!(!reaches(&mut world, 9000));

    add_pod(&mut world, "api", "port-8080");
    assert!(!reaches(&mut world, 9000));
    assert!(world.admits("shop/web", "shop/api", "http-8080"));
}

#[test]
fn approved_port_name_gains_no_number() {
    for to in [
        json!({"workload": "api", "port": "data"}),
        json!({"workload": "api", "port": "tcp-5000"}),
        json!({"labels": {"app": "api"}, "port": "data"}),
    ] {
        let name = to["port"].as_str().unwrap();
        let mut world = approved(&to);

        put_service(&mut world, "second", name, json!(9000));
        assert!(reaches(&mut world, 5000) && !reaches(&mut world, 9000), "{to}");

        world.fail_over();
        add_pod(&mut world, "api", name);
        assert!(reaches(&mut world, 5000) && !reaches(&mut world, 9000), "{to}");

        add_pod(&mut world, "other", name);
        assert!(!world.admits("shop/web", "shop/other", "tcp-9000"), "{to}");
    }
}

#[test]
fn unused_port_name_gains_no_number() {
    let mut world = approved(&json!({"workload": "api", "port": "later"}));
    put_service(&mut world, "second", "later", json!(9000));
    assert!(!reaches(&mut world, 9000));
}

#[test]
fn approved_rule_ignores_new_target_port() {
    for to in [json!({"service": "api", "port": 80}), json!({"workload": "api", "port": "data"})] {
        let mut world = approved(&to);
        add_pod(&mut world, "api", "admin");

        for target in [json!(9000), json!("admin")] {
            put_service(&mut world, "api", "data", target);
            assert!(!reaches(&mut world, 9000), "{to}");
        }

        put_service(&mut world, "api", "data", json!(5000));
        assert!(reaches(&mut world, 5000), "{to}");
    }
}

#[test]
fn approved_numbers_survive_scaling_to_zero() {
    let mut world = approved(&json!({"workload": "api", "port": "data"}));
    let pods = std::mem::take(&mut world.cluster.pods);
    world.reconcile();
    world.fail_over();

    world.cluster.pods = pods;
    assert!(reaches(&mut world, 5000));
}

#[test]
fn only_annotation_exposes_loopback() {
    let mut world = shop();
    let annotations = json!({"nova.io/ports": r#"[{"port": 7000, "loopback": true}, {"port": 7001}]"#});
    world.pod("api", json!({"metadata": {"annotations": annotations}}));
    put_service(&mut world, "api", "data", json!(9000));

    world.reconcile();
    assert_eq!(world.spec().pods["api"].loopback_ports, [7000]);
}
