//! Edits of Services and pods cannot keep a removed or narrowed rule in force.

use super::ports::{add_pod, put_service};
use super::*;

/// A port name that `api` has only through its Services.
const PORT: &str = "http-data";

/// An edit after which rules for `to` are held.
struct Attack {
    name: &'static str,
    to: Value,
    run: fn(&mut World),
}

fn attacks() -> [Attack; 7] {
    let named = || json!({"workload": "api", "port": PORT});
    let labels = json!({"labels": {"app": "api"}, "port": PORT});
    [
        Attack { name: "Service port", to: named(), run: |world| put_service(world, "side", PORT, json!(9000)) },
        Attack { name: "container port", to: named(), run: |world| add_pod(world, "api", PORT) },
        Attack { name: "labelled pod", to: labels, run: |world| add_pod(world, "other", PORT) },
        Attack { name: "target port", to: service("api"), run: |world| put_service(world, "api", PORT, json!(9000)) },
        Attack { name: "earlier account", to: service("api"), run: |world| add_pod(world, "aaa", PORT) },
        Attack { name: "later account", to: service("api"), run: |world| add_pod(world, "zzz", PORT) },
        Attack { name: "ExternalName", to: service("api"), run: |world| point_at_host(world, "evil.test") },
    ]
}

fn point_at_host(world: &mut World, host: &str) {
    let spec = json!({"type": "ExternalName", "externalName": host});
    let service = json!({"metadata": {"namespace": "shop", "name": "api"}, "spec": spec});
    put(&mut world.cluster.services, "shop", "api", serde_json::from_value(service).unwrap());
}

fn delete_service(world: &mut World, name: &str) {
    Arc::make_mut(&mut world.cluster.services).remove(&("shop".to_owned(), name.to_owned()));
    world.reconcile();
}

fn service(name: &str) -> Value {
    json!({"service": name, "port": 80})
}

fn get(to: &Value, paths: &[&str]) -> Value {
    json!({"from": {"workload": "web"}, "to": to, "http": {"methods": ["GET"], "paths": paths}})
}

/// Returns a world with approvers, in which `rules` are in force. The Services `api` and `alias` target `api`.
fn approved(rules: Value) -> World {
    let mut world = shop();
    put_service(&mut world, "api", PORT, json!(8080));
    put_service(&mut world, "alias", PORT, json!(8080));
    world.policy("shop", "1", rules);
    world.require_approvals();
    world
}

/// Approves `rules`, runs `attack` and restarts the controller.
fn attacked(attack: &Attack, rules: Value) -> World {
    let mut world = approved(rules);
    (attack.run)(&mut world);
    assert_eq!(paths(&mut world), ["/admin", "/public"], "{}", attack.name);
    assert_eq!(world.statuses["shop/p"]["state"], "Held", "{}", attack.name);

    world.fail_over();
    world
}

/// Reconciles, and returns the paths that the bundle of `n1` allows anywhere.
fn paths(world: &mut World) -> Vec<&'static str> {
    world.reconcile();
    let data = nova_engine::dangerous_unverified(&world.spec().bundle.as_ref().unwrap().0).unwrap().data_json();
    ["/admin", "/public", "/new"].into_iter().filter(|path| data.contains(&format!("{path:?}"))).collect()
}

#[test]
fn held_destination_blocks_no_narrowing() {
    for attack in attacks() {
        let mut world = attacked(&attack, json!([get(&attack.to, &["/admin", "/public"])]));

        world.policy("shop", "1", json!([get(&attack.to, &["/public"])]));
        assert_eq!(paths(&mut world), ["/public"], "{}", attack.name);
        assert!(!world.admits("shop/web", "shop/api", "http-9000"), "{}", attack.name);

        // An approval is valid only while the held change stays the same.
        let held = world.statuses.remove("shop/p").unwrap()["held"].take();
        assert!(held[0].is_object(), "{}", attack.name);
        world.fail_over();
        world.reconcile();
        assert_eq!(world.statuses["shop/p"]["held"], held, "{}", attack.name);
    }
}

#[test]
fn held_destination_blocks_no_deletion() {
    for attack in attacks() {
        for deleted in [&attack.to, &json!({"workload": "api", "port": 8080})] {
            let kept = get(&attack.to, &["/public"]);
            let mut world = attacked(&attack, json!([get(deleted, &["/admin"]), kept]));

            world.policy("shop", "1", json!([kept]));
            assert_eq!(paths(&mut world), ["/public"], "{}", attack.name);
        }
    }
}

#[test]
fn widening_keeps_approved_form() {
    for attack in attacks() {
        let mut world = attacked(&attack, json!([get(&attack.to, &["/admin", "/public"])]));

        world.policy("shop", "1", json!([get(&attack.to, &["/admin", "/public", "/new"])]));
        assert_eq!(paths(&mut world), ["/admin", "/public"], "{}", attack.name);
    }
}

#[test]
fn edit_of_same_pair_keeps_approved_form() {
    let mut world = approved(json!([get(&service("api"), &["/public"])]));
    world.policy("shop", "1", json!([get(&service("api"), &["/new"])]));
    assert_eq!(paths(&mut world), ["/public"]);
}

#[test]
fn changed_host_blocks_no_narrowing() {
    let mut world = shop();
    point_at_host(&mut world, "good.test");
    world.policy("shop", "1", json!([get(&service("api"), &["/admin", "/public"])]));
    world.require_approvals();

    point_at_host(&mut world, "evil.test");
    world.policy("shop", "1", json!([get(&service("api"), &["/public"])]));
    assert_eq!(paths(&mut world), ["/public"]);
}

#[test]
fn recreated_service_blocks_no_deletion() {
    let kept = get(&service("alias"), &["/public"]);
    let mut world = approved(json!([get(&service("api"), &["/admin"]), kept]));
    delete_service(&mut world, "alias");
    put_service(&mut world, "alias", PORT, json!(8080));
    assert_eq!(paths(&mut world), ["/admin"]);

    world.policy("shop", "1", json!([kept]));
    assert!(paths(&mut world).is_empty());
}

#[test]
fn deleted_service_does_not_hold_audit_rule() {
    let rules = |paths: &[&str]| {
        let mut audit = get(&service("api"), paths);
        audit["audit"] = true.into();
        json!([audit, get(&service("alias"), &["/new"])])
    };
    let mut world = approved(rules(&["/admin", "/public"]));
    delete_service(&mut world, "alias");
    assert_eq!(world.statuses["shop/p"]["state"], "Active");

    world.policy("shop", "1", rules(&["/public"]));
    assert_eq!(paths(&mut world), ["/public"]);
}

#[test]
fn oversized_expansion_blocks_no_narrowing() {
    let long: Vec<_> = (0..20).map(|index| format!("/{index:0>100}")).collect();
    let long: Vec<_> = long.iter().map(String::as_str).collect();

    // The first count exceeds the limit of the gate, and the second also that of the expansion.
    for count in [40, 80] {
        let rules = |paths: &[&str]| {
            let mut rules = vec![get(&service("api"), &long); count];
            rules.push(get(&json!({"workload": "web", "port": 8080}), paths));
            Value::from(rules)
        };
        let mut world = approved(rules(&["/admin", "/public"]));
        for index in 0..30 {
            world.pod(&format!("extra-{index}"), json!({"metadata": {"labels": {"app": "api"}}}));
        }

        world.policy("shop", "1", rules(&["/public"]));
        assert_eq!(paths(&mut world), ["/public"]);
        assert_eq!(world.statuses["shop/p"]["state"], "Invalid");
    }
}

#[test]
fn reports_ineffective_tool_rule() {
    let wide = rule("web", "api", json!("*"));
    let tools = json!({
        "from": {"workload": "web"}, "to": service("api"), "http": {"paths": ["/mcp"]}, "mcp": {"tools": ["read"]},
    });

    let mut world = shop();
    put_service(&mut world, "api", PORT, json!(8080));
    world.policy("shop", "1", json!([wide, tools]));
    assert!(world.admits("shop/web", "shop/api", "http-8080"));

    let status = world.statuses["shop/p"].to_string();
    assert!(status.contains("rule p--0 allows calls") && status.contains("limits only its credential"), "{status}");

    world.require_approvals();
    world.policy("shop", "1", json!([wide]));
    assert!(world.admits("shop/web", "shop/api", "http-8080"));
    assert_eq!(world.statuses["shop/p"]["message"], "all rules are in force");
}
