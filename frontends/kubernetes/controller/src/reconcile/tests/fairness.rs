//! The namespace `bank` tries to delay a revocation in `shop`. A job that is never completed stands for any amount of
//! work.

use serde_json::{Value, json};

use super::{ObjectMeta, World, WriteOutcome, by_name, put, rule, shop};
use crate::reconcile::job::Task;

fn add_pod(world: &mut World, name: &str, node: &str, isolation: &str) {
    let metadata = json!({"namespace": "bank", "labels": {"a": "b"}, "annotations": {"nova.io/isolation": isolation}});
    world.pod(name, json!({"metadata": metadata, "spec": {"nodeName": node}}));
}

fn allow_host(world: &mut World, from: &Value) {
    world.policy("bank", "2", json!([{"from": from, "to": {"external": "a.test", "port": 443}}]));
}

/// Revokes the rule of `shop`, and returns the number of bundles that this took.
fn revoke(world: &mut World) -> u64 {
    world.take_signed();
    world.policy("shop", "1", json!([]));
    assert!(!world.admits("shop/web", "shop/api", "http-8080"));
    assert_eq!(world.statuses["shop/p"]["rulesInForce"], 0);
    world.take_signed()
}

#[test]
fn revocation_overtakes_other_namespace() {
    let stages: [fn(&Task) -> bool; 4] = [
        |task| matches!(task, Task::Compile(_)),
        |task| matches!(task, Task::Sign(_)),
        |task| matches!(task, Task::Report { .. }),
        |task| matches!(task, Task::WriteStatuses(_)),
    ];
    for is_stage in stages {
        let mut world = shop();
        add_pod(&mut world, "teller", "n1", "dedicated");
        let mut admitted = rule("teller", "api", json!(8080));
        admitted["from"]["namespace"] = json!("bank");
        world.policy("shop", "1", json!([admitted]));
        assert!(world.admits("bank/teller", "shop/api", "http-8080"));

        allow_host(&mut world, &json!({"workload": "teller"}));
        let _slow = world.run_until(|job| job.name == "bank" && is_stage(&job.task));
        assert_eq!(revoke(&mut world), 1);
        assert!(!world.admits("bank/teller", "shop/api", "http-8080"));
        assert!(world.spec().dedicated_bundles.contains_key("bank/teller"));
    }
}

#[test]
fn namespaces_take_turns_at_nodes() {
    let mut world = shop();
    for name in ["a", "b", "c", "d", "e", "n1"] {
        put(&mut world.cluster.nodes, "", name, ObjectMeta { name: Some(name.to_owned()), ..ObjectMeta::default() });
        add_pod(&mut world, name, name, "shared");
    }
    world.reconcile();

    allow_host(&mut world, &json!({"labels": {"a": "b"}}));
    let _slow = world.run_until(|job| job.name == "a");
    revoke(&mut world);
    assert_eq!(world.written.len(), 5);
    assert!(world.written[..2].contains(&"n1".to_owned()), "{:?}", world.written);
}

/// Returns a world in which `bank` has a pod on each of 40 nodes, and may call a host from the last one.
fn spread_bank(isolation: &str) -> World {
    let mut world = shop();
    for name in (10..50).map(|number| format!("w{number}")) {
        put(&mut world.cluster.nodes, "", &name, ObjectMeta { name: Some(name.clone()), ..ObjectMeta::default() });
        add_pod(&mut world, &name, &name, isolation);
    }

    world.policy("bank", "2", json!([narrow_rule()]));
    world.reconcile();
    assert!(mentions(&world, "w49", "narrow.test"));
    world
}

fn narrow_rule() -> Value {
    json!({"id": "narrow", "from": {"workload": "w49"}, "to": {"external": "narrow.test", "port": 443}})
}

fn wide_rule() -> Value {
    json!({"id": "wide", "from": {"labels": {"a": "b"}}, "to": {"external": "wide.test", "port": 443}})
}

fn mentions(world: &World, node: &str, text: &str) -> bool {
    let spec = &by_name(&world.cluster.node_configs, node).unwrap().spec;
    let mut bundles = spec.bundle.iter().chain(spec.dedicated_bundles.values());
    bundles.any(|bundle| nova_engine::dangerous_unverified(&bundle.0).unwrap().data_json().contains(text))
}

/// Starts all jobs that may run at once, and then completes them.
fn run_round(world: &mut World) {
    let jobs = Vec::from_iter(std::iter::from_fn(|| world.next_job()));
    assert!(!jobs.is_empty());
    for job in jobs {
        world.complete(job);
    }
}

#[test]
fn revocation_overtakes_own_wide_change() {
    for isolation in ["shared", "dedicated"] {
        let mut world = spread_bank(isolation);
        world.policy("bank", "2", json!([narrow_rule(), wide_rule()]));
        let first = world.run_until(|job| job.name == "bank");
        world.complete(first);

        world.policy("bank", "2", json!([wide_rule()]));
        while mentions(&world, "w49", "narrow.test") {
            let job = world.next_job().unwrap();
            world.complete(job);
        }

        let updated = (10..50).filter(|number| mentions(&world, &format!("w{number}"), "wide.test")).count();
        assert!(updated < 20, "{isolation}: {updated} nodes came first");

        world.reconcile();
        assert!((10..50).all(|number| mentions(&world, &format!("w{number}"), "wide.test")), "{isolation}");
        assert!(!mentions(&world, "w49", "narrow.test"), "{isolation}");
    }
}

#[test]
fn superseded_share_is_never_published() {
    let mut world = spread_bank("dedicated");
    world.policy("bank", "2", json!([wide_rule()]));
    let first = world.run_until(|job| job.name == "bank");
    world.complete(first);

    // The last node no longer needs a dedicated bundle, so its new share does not wait.
    world.policy("bank", "2", json!([]));
    add_pod(&mut world, "w49", "w49", "shared");
    world.reconcile();
    assert!(!mentions(&world, "w49", "wide.test"));
}

#[test]
fn rollout_postpones_no_status() {
    for isolation in ["shared", "dedicated"] {
        let mut world = spread_bank(isolation);
        world.policy("bank", "2", json!([narrow_rule(), wide_rule()]));

        let mut round = 0;
        while world.statuses["bank/p"]["rulesInForce"] != 2 {
            assert!(round < 300, "{isolation}");
            add_pod(&mut world, "moving", ["n1", "n2"][round % 2], isolation);
            run_round(&mut world);
            round += 1;
        }

        assert!((10..50).all(|number| mentions(&world, &format!("w{number}"), "wide.test")), "{isolation}");
    }
}

#[test]
fn signs_only_changed_dedicated_bundles() {
    let mut world = shop();
    for name in ["a", "b", "c"] {
        add_pod(&mut world, name, "n1", "dedicated");
    }
    world.reconcile();
    assert_eq!(revoke(&mut world), 1);

    allow_host(&mut world, &json!({"workload": "b"}));
    world.reconcile();
    assert_eq!(world.take_signed(), 2);

    world.fail_over();
    assert!(world.reconcile().is_empty());

    world.now_ms += 12 * 3_600_000;
    world.reconciler.resync();
    world.reconcile();
    assert_eq!(world.take_signed(), 5, "three dedicated bundles and two shared ones are renewed");
}

/// Leaves a policy change pending for a dedicated pod on each of two nodes.
fn change_two_dedicated_pods() -> World {
    let mut world = shop();
    add_pod(&mut world, "a", "n1", "dedicated");
    add_pod(&mut world, "b", "n2", "dedicated");
    world.reconcile();

    allow_host(&mut world, &json!({"labels": {"a": "b"}}));
    world
}

#[test]
fn node_does_not_wait_for_others_dedicated_bundles() {
    let mut world = change_two_dedicated_pods();
    let first = world.run_until(|job| matches!(job.task, Task::Sign(_)));
    world.complete(first);
    let slow = world.run_until(|job| matches!(job.task, Task::Sign(_)));
    assert_eq!(world.reconcile(), ["n1"]);
    assert!(!world.statuses.contains_key("bank/p"));

    world.complete(slow);
    assert_eq!(world.reconcile(), ["n2"]);
    assert_eq!(world.statuses["bank/p"]["state"], "Active");
}

#[test]
fn signing_keeps_its_turn() {
    let mut world = change_two_dedicated_pods();
    let first = world.run_until(|job| matches!(job.task, Task::Sign(_)));
    world.policy("shop", "1", json!([]));
    world.reconciler.update(world.cluster.clone(), world.now_ms);
    world.complete(first);

    assert!(matches!(world.reconciler.next_job().unwrap().task, Task::Sign(_)));
}

#[test]
fn new_leader_revokes_before_dedicated_bundles() {
    let mut world = shop();
    add_pod(&mut world, "teller", "n1", "dedicated");
    world.reconcile();
    let bundles = world.spec().dedicated_bundles.clone();

    allow_host(&mut world, &json!({"workload": "teller"}));
    world.fail_over();
    let slow = world.run_until(|job| job.name == "bank");
    assert_eq!(revoke(&mut world), 1);
    assert_eq!(world.spec().dedicated_bundles, bundles);

    world.complete(slow);
    world.reconcile();
    assert_ne!(world.spec().dedicated_bundles, bundles);
}

#[test]
fn failed_write_signs_nothing_again() {
    let mut world = shop();
    world.policy("shop", "1", json!([]));
    let mut job = world.run_until(|job| job.name == "n1");
    assert_eq!(job.run(world.now_ms).len(), 1);
    world.reconciler.finish(job, WriteOutcome::Failed);
    assert_eq!(revoke(&mut world), 0);
}

#[test]
fn evicts_largest_namespace_without_signing() {
    let mut world = shop();
    let ports: Vec<_> = (1..=256).map(|number| json!({"containerPort": number})).collect();
    let add = |world: &mut World, namespace: &str, index: usize| {
        let spec = json!({"serviceAccountName": "big", "containers": [{"name": "a", "ports": ports}]});
        world.pod(&format!("{namespace}-{index}"), json!({"metadata": {"namespace": namespace}, "spec": spec}));
    };
    add(&mut world, "bank", 0);
    allow_host(&mut world, &json!({"workload": "big"}));
    world.reconcile();

    // Each namespace would fit by itself.
    let capacity = (1 << 20) / json!(world.spec().pods["bank-0"]).to_string().len();
    for index in 1..capacity - 1 {
        add(&mut world, "bank", index);
    }
    for index in 0..4 {
        add(&mut world, "shop", index);
    }

    assert!(world.admits("shop/web", "shop/api", "http-8080"));
    assert_eq!(world.statuses["bank/p"]["state"], "Degraded");
    assert_eq!(revoke(&mut world), 1);
}

#[test]
fn running_job_misses_no_change_of_a_peer() {
    let mut world = shop();
    let mut admitted = rule("teller", "api", json!(8080));
    admitted["from"]["namespace"] = json!("bank");
    world.policy("shop", "1", json!([admitted]));
    let slow = world.run_until(|job| job.name == "shop");

    add_pod(&mut world, "teller", "n2", "shared");
    world.reconcile();
    world.complete(slow);
    assert!(world.admits("bank/teller", "shop/api", "http-8080"));
}
