//! Moving pods into nova, audit mode and ceilings.

use nova_model::host::Host;

use super::ports::put_service;
use super::*;
use crate::ceilings::ScopedCeiling;

/// Adds a pod behind the Service `api`, with the RuntimeClass `class`.
fn add_server(world: &mut World, name: &str, account: &str, class: &str) {
    let spec = json!({"serviceAccountName": account, "runtimeClassName": class});
    world.pod(name, json!({"metadata": {"labels": {"app": "api"}}, "spec": spec}));
    // An ordinary pod does not keep its namespace.
    let pods = Arc::make_mut(&mut world.cluster.pods);
    if let Some(pod) = pods.remove(&(String::new(), name.to_owned())) {
        pods.insert(("shop".to_owned(), name.to_owned()), pod);
    }
}

fn remove_pod(world: &mut World, name: &str) {
    Arc::make_mut(&mut world.cluster.pods).remove(&("shop".to_owned(), name.to_owned()));
}

fn set_audit_mode(world: &mut World) {
    let labels = Some([("nova.io/mode".to_owned(), "audit".to_owned())].into());
    put(
        &mut world.cluster.namespaces,
        "",
        "shop",
        ObjectMeta { name: Some("shop".into()), labels, ..Default::default() },
    );
}

/// Reconciles, and returns the reason of `n1` for a connection.
fn egress(world: &mut World, source: &str, host: &str, port: u16) -> &'static str {
    world.reconcile();
    let input = Input::egress_connect(source, &Host::parse(host).unwrap(), port);
    reference::decide(&data(&world.spec().bundle.as_ref().unwrap().0), &input).reason.as_str()
}

/// Returns a world in which `web` of `namespace` has an approved rule for the Service `shop/api`, which is outside nova.
fn before_move(namespace: &str) -> World {
    let mut world = World::new();
    world.pod("web", json!({"metadata": {"namespace": namespace}}));
    add_server(&mut world, "old", "api", "");
    put_service(&mut world, "api", "http", json!("http"));

    let to = json!({"service": "api", "namespace": "shop", "port": 80});
    world.policy(namespace, "1", json!([{"from": {"workload": "web"}, "to": to, "http": {"methods": ["GET"]}}]));
    world.require_approvals();
    world
}

#[test]
fn rolling_move_needs_no_approval() {
    for namespace in ["shop", "bank"] {
        let mut world = before_move(namespace);
        let caller = format!("{namespace}/web");
        set_audit_mode(&mut world);

        add_server(&mut world, "new", "api", "nova");
        assert_eq!(egress(&mut world, &caller, "api.shop.nova", 8080), "connect");
        assert_eq!(egress(&mut world, &caller, "api.shop.svc", 80), "connect");

        remove_pod(&mut world, "old");
        assert_eq!(egress(&mut world, &caller, "api.shop.nova", 8080), "connect");
        assert_ne!(egress(&mut world, &caller, "api.shop.svc", 80), "connect");
        assert_eq!(world.statuses[&format!("{namespace}/p")]["state"], "Active");
    }
}

#[test]
fn recreating_move_needs_no_approval() {
    let mut world = before_move("shop");
    remove_pod(&mut world, "old");
    world.reconcile();
    world.fail_over();

    add_server(&mut world, "new", "api", "nova");
    assert!(world.admits("shop/web", "shop/api", "http-8080"));
}

#[test]
fn holds_move_to_other_account() {
    let mut world = before_move("shop");
    add_server(&mut world, "new", "admin", "nova");

    assert!(!world.admits("shop/web", "shop/admin", "http-8080"));
    assert_eq!(egress(&mut world, "shop/web", "api.shop.svc", 80), "connect");
    assert_eq!(world.statuses["shop/p"]["state"], "Held");
}

#[test]
fn standby_rule_grants_nothing() {
    let mut world = before_move("shop");
    world.pod("unrelated", json!({"spec": {"serviceAccountName": "api"}}));

    assert!(!world.admits("shop/web", "shop/api", "http-8080"));
    assert_eq!(world.statuses["shop/p"]["message"], "all rules are in force");
}

#[test]
fn holds_wildcards() {
    for to in [json!({"external": "*", "port": 443}), json!({"workload": "api", "port": "*"})] {
        let mut world = shop();
        world.require_approvals();
        world.policy("shop", "1", json!([{"from": {"workload": "web"}, "to": to}]));

        assert_eq!(egress(&mut world, "shop/web", "example.com", 443), "no_grant");
        assert_eq!(world.statuses["shop/p"]["state"], "Held");
    }
}

#[test]
fn namespace_selects_all_its_pods() {
    let mut world = shop();
    put_service(&mut world, "api", "http", json!("http"));

    for to in [json!({"namespace": "shop", "port": "*"}), json!({"service": "api", "port": "*"})] {
        world.policy("shop", "1", json!([{"from": {"namespace": "shop"}, "to": to}]));
        assert!(world.admits("shop/api", "shop/api", "http-8080"));
        assert_eq!(world.statuses["shop/p"]["message"], "all rules are in force");
    }
}

#[test]
fn deleted_pod_gains_no_labels() {
    let mut world = shop();
    world.pod("other", json!({"spec": {"serviceAccountName": "web"}}));
    world.policy("shop", "1", json!([{"from": {"labels": {"app": "web"}}, "to": {"external": "a.test", "port": 443}}]));
    assert_eq!(egress(&mut world, "shop/web@other", "a.test", 443), "no_grant");

    remove_pod(&mut world, "other");
    assert_eq!(egress(&mut world, "shop/web@other", "a.test", 443), "no_grant");
    assert_eq!(egress(&mut world, "shop/web@web", "a.test", 443), "connect");
}

#[test]
fn reports_service_without_endpoints() {
    let mut world = shop();
    put_service(&mut world, "api", "http", json!("http"));
    world.policy("shop", "1", json!([{"from": {"workload": "web"}, "to": {"service": "api", "port": 80}}]));
    world.reconcile();

    remove_pod(&mut world, "api");
    world.reconcile();
    assert_eq!(world.statuses["shop/p"]["warnings"], json!(["rule p--0: Service shop/api has no endpoints now"]));
}

#[test]
fn reports_audit_mode() {
    let mut world = shop();
    set_audit_mode(&mut world);

    assert_eq!(egress(&mut world, "shop/api", "web.shop.nova", 8080), "would_deny");
    assert!(world.statuses["shop/p"]["message"].as_str().unwrap().contains("audit mode"));
    assert_eq!(world.metrics.audit_namespaces.load(Ordering::Relaxed), 1);
}

#[test]
fn ceiling_limits_existing_policy() {
    let mut world = shop();
    world.policy("shop", "1", json!([{"from": {"workload": "web"}, "to": {"cidr": "10.0.0.0/8", "port": 10250}}]));
    assert_eq!(egress(&mut world, "shop/web", "10.0.0.1", 10250), "connect");

    let deny = json!([{"cidr": "10.0.0.0/8"}]);
    for (spec, reason, state) in [
        (json!({"namespaceSelector": {}, "deny": deny}), "ceiling", "Limited"),
        (json!({"namespaceSelector": {"matchLabels": {"tier": "other"}}, "deny": deny}), "connect", "Active"),
        (json!({"namespaceSelector": {}, "dney": []}), "ceiling", "Limited"),
    ] {
        let object = serde_json::from_value(json!({"metadata": {"name": "nodes"}, "spec": spec})).unwrap();
        put(&mut world.cluster.ceilings, "", "nodes", ScopedCeiling::or_closed(&object));

        assert_eq!(egress(&mut world, "shop/web", "10.0.0.1", 10250), reason);
        assert_eq!(world.statuses["shop/p"]["state"], state);
        assert_eq!(world.statuses["shop/p"]["rulesInForce"], i32::from(state == "Active"));
    }
    assert!(world.statuses["shop/p"]["message"].as_str().unwrap().contains("PolicyCeiling nodes forbids"));
}

#[test]
fn grants_both_parts_of_headless_service() {
    let mut world = World::new();
    world.pod("web", json!({}));
    add_server(&mut world, "old", "api", "");
    add_server(&mut world, "new", "api", "nova");

    let spec = json!({"clusterIPs": ["None"], "selector": {"app": "api"}, "ports": [{"port": 8080}]});
    let service = json!({"metadata": {"namespace": "shop", "name": "api"}, "spec": spec});
    put(&mut world.cluster.services, "shop", "api", serde_json::from_value(service).unwrap());
    world.policy("shop", "1", json!([{"from": {"workload": "web"}, "to": {"service": "api", "port": 8080}}]));

    for host in ["api.shop.svc", "api.shop.nova"] {
        assert_eq!(egress(&mut world, "shop/web", host, 8080), "connect", "{host}");
    }
}
