//! The namespace `bank` probes `shop` through the status of its own Policy.

use std::sync::Arc;

use nova_bundle::VerifyKeys;
use serde_json::{Value, json};

use super::{EngineKind, Settings, World, put};

fn add_service(world: &mut World, namespace: &str, name: &str, spec: &Value) {
    let service = json!({"metadata": {"name": name, "namespace": namespace}, "spec": spec});
    put(&mut world.cluster.services, namespace, name, serde_json::from_value(service).unwrap());
}

/// Returns the status without its timestamp.
fn status(world: &mut World) -> Value {
    world.reconcile();
    let mut status = world.statuses["bank/p"].clone();
    status["conditions"][0]["lastTransitionTime"].take();
    status
}

#[test]
fn status_hides_namespace_until_it_agrees() {
    for approvers in [None, Some(VerifyKeys::default())] {
        let mut world = World::new();
        world.settings =
            Arc::new(Settings::new("example.org".to_owned(), approvers, EngineKind::Rego, Vec::new()).unwrap());
        world.fail_over();

        let alias = json!({"type": "ExternalName", "externalName": "api.shop.svc.cluster.local"});
        add_service(&mut world, "bank", "alias", &alias);
        world.pod("spy", json!({"metadata": {"namespace": "bank"}}));
        let probes = [
            json!({"service": "api", "namespace": "shop", "port": 80}),
            json!({"service": "api", "namespace": "shop", "port": 1}),
            json!({"service": "api", "namespace": "shop", "port": 80, "protocol": "udp"}),
            json!({"service": "plain", "namespace": "shop", "port": 1}),
            json!({"service": "alias", "namespace": "shop", "port": 80}),
            json!({"service": "alias", "port": 1}),
            json!({"workload": "api", "namespace": "shop", "port": "http"}),
            json!({"labels": {"app": "api"}, "namespace": "shop", "port": 1}),
        ];
        world.policy("bank", "2", json!(probes.map(|to| json!({"from": {"workload": "spy"}, "to": to}))));
        let before = status(&mut world);

        let mut spec = json!({"clusterIPs": ["10.96.0.5"], "ports": [{"port": 80, "targetPort": 8080}]});
        add_service(&mut world, "shop", "plain", &spec);
        spec["selector"] = json!({"app": "api"});
        add_service(&mut world, "shop", "api", &spec);
        add_service(&mut world, "shop", "alias", &alias);
        world.pod("api", json!({"metadata": {"labels": {"app": "api"}}}));
        assert_eq!(status(&mut world), before);

        let from = json!({"workload": "spy", "namespace": "bank"});
        world.policy("shop", "1", json!([{"from": from, "to": {"service": "api", "port": 80}}]));
        assert!(status(&mut world).to_string().contains("one of [80/TCP]"));
    }
}
