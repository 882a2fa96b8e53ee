use std::sync::Arc;

use kube::api::ObjectMeta;
use nova_kube_api::names::REQUIRE_PROFILES_LABEL;
use nova_kube_api::node_config::{NodeConfigSpec, NodePod};
use nova_kube_api::syscall_profile::SyscallProfile;
use serde_json::{Value, json};

use super::ProfileIndex;
use crate::pods::PodInfo;

fn pinned(digit: &str) -> String {
    format!("app@sha256:{}", digit.repeat(64))
}

/// Returns a profile that is `age` years old, and whose signed form is its name if it is in force.
fn profile(name: &str, account: &str, digit: &str, age: u32, is_in_force: bool) -> SyscallProfile {
    let metadata = json!({"name": name, "creationTimestamp": format!("{}-01-01T00:00:00Z", 2020 - age)});
    let spec = json!({"serviceAccount": account, "image": pinned(digit)[4..], "seccomp": {}, "nova": {}});
    let status = json!({"signed": is_in_force.then_some(name)});
    serde_json::from_value(json!({"metadata": metadata, "spec": spec, "status": status})).unwrap()
}

/// Fills in a pod of the ServiceAccount `web` that has the lists of containers in `spec`.
fn fill(
    mut spec: Value,
    profiles: &[SyscallProfile],
    is_required: bool,
    live: Option<&NodeConfigSpec>,
) -> NodeConfigSpec {
    json_patch::merge(&mut spec, &json!({"serviceAccountName": "web", "runtimeClassName": "nova"}));
    let pod = json!({"metadata": {"uid": "uid", "namespace": "shop", "name": "pod"}, "spec": spec});
    let pod = PodInfo::trim(serde_json::from_value(pod).unwrap()).unwrap();
    let entry = |it: &SyscallProfile| (("shop".to_owned(), it.metadata.name.clone().unwrap()), Arc::new(it.clone()));
    let profiles = Arc::new(profiles.iter().map(entry).collect());
    let labels = Some([(REQUIRE_PROFILES_LABEL.to_owned(), is_required.to_string())].into());
    let mut spec = NodeConfigSpec { pods: [("uid".to_owned(), NodePod::default())].into(), ..Default::default() };
    ProfileIndex::new(&profiles, "shop").fill(
        &pod,
        Some(&ObjectMeta { labels, ..Default::default() }),
        live,
        &mut spec,
    );
    spec
}

fn one_container(image: &str) -> Value {
    json!({"containers": [{"name": "app", "image": image}]})
}

/// Describes each container as `confined`, `free` or `refused`, followed by `!` if it has a warning.
fn outcomes(spec: &NodeConfigSpec) -> Vec<String> {
    let containers = spec.pods["uid"].containers.values();
    let outcomes = containers.map(|it| {
        let outcome = if it.confined { "confined" } else { "free" };
        format!("{}{}", it.refusal.as_ref().map_or(outcome, |_| "refused"), it.warning.as_ref().map_or("", |_| "!"))
    });
    outcomes.collect()
}

#[test]
fn each_container_needs_a_profile_for_its_own_digest() {
    let container = |name: &str, image: &str| json!({"name": name, "image": image});
    let pod = json!({
        "initContainers": [container("a", &pinned("1"))],
        "containers": [container("b", &pinned("2")), container("c", &pinned("3")), container("d", "app:1")],
        "ephemeralContainers": [container("e", &pinned("4"))],
    });

    let profiles = [
        profile("duplicate", "web", "1", 0, true),
        profile("first", "web", "1", 1, true),
        profile("held", "web", "2", 0, false),
        profile("other-account", "db", "3", 0, true),
        profile("unused", "web", "5", 0, true),
    ];

    let spec = fill(pod.clone(), &profiles, false, None);
    assert_eq!(outcomes(&spec), ["confined", "refused", "free!", "free!", "free!"]);
    assert_eq!(Vec::from_iter(spec.syscall_profiles.values()), ["first"]);
    assert!(spec.pods["uid"].endpoint.container_profiles);
    assert_eq!(outcomes(&fill(pod, &profiles, true, None)), ["confined", "refused", "refused", "refused", "refused"]);
}

#[test]
fn pod_without_profiles_has_no_forwarder() {
    let spec = fill(one_container(&pinned("1")), &[profile("other", "db", "1", 0, true)], false, None);
    assert!(spec.pods["uid"] == NodePod::default() && spec.syscall_profiles.is_empty());
    let spec = fill(one_container("app:1"), &[profile("own", "web", "1", 0, true)], false, None);
    assert!(!spec.pods["uid"].endpoint.container_profiles);
}

#[test]
fn confined_container_never_restarts_unconfined() {
    let profiles = [profile("own", "web", "1", 0, true)];
    let confined = fill(one_container(&pinned("1")), &profiles, false, None);
    assert_eq!(fill(one_container(&pinned("1")), &profiles, false, Some(&confined)), confined);
    let deleted = fill(one_container(&pinned("1")), &[], false, Some(&confined));
    assert!(outcomes(&deleted) == ["refused"] && deleted.syscall_profiles.is_empty());
    assert_eq!(fill(one_container(&pinned("1")), &[], false, Some(&deleted)), deleted);
    assert_eq!(outcomes(&fill(one_container("app:1"), &profiles, false, Some(&confined))), ["refused"]);
}

#[test]
fn warns_about_container_that_predates_its_profile() {
    let mut spec = fill(one_container(&pinned("1")), &[], false, None);
    for (is_in_force, expected) in [(false, "refused!"), (true, "confined!")] {
        spec = fill(one_container(&pinned("1")), &[profile("own", "web", "1", 0, is_in_force)], false, Some(&spec));
        assert_eq!(outcomes(&spec), [expected]);
    }
}

#[test]
fn refuses_container_whose_hook_lacks_the_shim() {
    for (command, expected) in [("/.nova/bin/nova-shim exec --pod -- sh", "confined"), ("sh", "refused")] {
        let mut pod = one_container(&pinned("1"));
        pod["containers"][0]["lifecycle"] =
            json!({"preStop": {"exec": {"command": Vec::from_iter(command.split(' '))}}});
        assert_eq!(outcomes(&fill(pod, &[profile("own", "web", "1", 0, true)], false, None)), [expected]);
    }
}
