use std::sync::Arc;

use kube::api::ObjectMeta;
use nova_kube_api::names::{RECORD_SYSCALLS_LABEL, REQUIRE_PROFILES_LABEL, STRICT_LABEL};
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
fn fill(spec: Value, profiles: &[SyscallProfile], is_required: bool, live: Option<&NodeConfigSpec>) -> NodeConfigSpec {
    fill_labelled(spec, profiles, if is_required { &[REQUIRE_PROFILES_LABEL] } else { &[] }, live)
}

fn fill_labelled(
    mut spec: Value,
    profiles: &[SyscallProfile],
    labels: &[&str],
    live: Option<&NodeConfigSpec>,
) -> NodeConfigSpec {
    json_patch::merge(&mut spec, &json!({"serviceAccountName": "web", "runtimeClassName": "nova"}));
    let pod = json!({"metadata": {"uid": "uid", "namespace": "shop", "name": "pod"}, "spec": spec});
    let pod = PodInfo::trim(serde_json::from_value(pod).unwrap()).unwrap();
    let entry = |it: &SyscallProfile| (("shop".to_owned(), it.metadata.name.clone().unwrap()), Arc::new(it.clone()));
    let profiles = Arc::new(profiles.iter().map(entry).collect());
    let labels = Some(labels.iter().map(|label| (label.to_string(), "true".to_owned())).collect());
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

/// Describes each container as `confined`, `recorded`, `free` or `refused`, followed by `!` if it has a warning.
fn outcomes(spec: &NodeConfigSpec) -> Vec<String> {
    let containers = spec.pods["uid"].containers.values();
    let outcomes = containers.map(|it| {
        let outcome = if it.confined {
            "confined"
        } else if it.recorded {
            "recorded"
        } else {
            "free"
        };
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

fn recorded_images(spec: &NodeConfigSpec) -> usize {
    spec.pods["uid"].endpoint.recorded_images.len()
}

#[test]
fn records_only_images_without_profile() {
    let container = |name: &str, image: &str| json!({"name": name, "image": image});
    let images = [("a", pinned("1")), ("b", pinned("2")), ("c", pinned("3")), ("d", "app:1".to_owned())];
    let pod = json!({"containers": images.map(|(name, image)| container(name, &image))});
    let profiles = [profile("active", "web", "1", 0, true), profile("held", "web", "2", 0, false)];

    let spec = fill_labelled(pod.clone(), &profiles, &[RECORD_SYSCALLS_LABEL], None);
    assert_eq!(outcomes(&spec), ["confined", "refused", "recorded!", "free!"]);
    assert_eq!(recorded_images(&spec), 1);
    assert_eq!(fill_labelled(pod, &profiles, &[RECORD_SYSCALLS_LABEL], Some(&spec)), spec);
}

#[test]
fn recording_yields_to_required_profiles() {
    for label in [REQUIRE_PROFILES_LABEL, STRICT_LABEL] {
        let spec = fill_labelled(one_container(&pinned("1")), &[], &[RECORD_SYSCALLS_LABEL, label], None);
        assert!(outcomes(&spec) == ["refused"] && recorded_images(&spec) == 0, "{label}");
    }
}

#[test]
fn recording_label_affects_only_new_pods() {
    let pod = || one_container(&pinned("1"));
    let running = fill(pod(), &[], false, None);
    let marked = fill_labelled(pod(), &[], &[RECORD_SYSCALLS_LABEL], Some(&running));
    assert!(outcomes(&marked) == ["free!"] && !marked.pods["uid"].endpoint.container_profiles);

    let recorded = fill_labelled(pod(), &[], &[RECORD_SYSCALLS_LABEL], None);
    assert_eq!(fill(pod(), &[], false, Some(&recorded)), recorded);
}

#[test]
fn profile_ends_recording_for_good() {
    let next = |profiles: &[SyscallProfile], live: Option<&NodeConfigSpec>| {
        fill_labelled(one_container(&pinned("1")), profiles, &[RECORD_SYSCALLS_LABEL], live)
    };

    let held = next(&[profile("own", "web", "1", 0, false)], Some(&next(&[], None)));
    assert!(outcomes(&held) == ["refused!"] && recorded_images(&held) == 1, "the running container must keep working");

    let active = next(&[profile("own", "web", "1", 0, true)], Some(&held));
    assert!(outcomes(&active) == ["confined!"] && recorded_images(&active) == 0);

    let deleted = next(&[], Some(&active));
    assert!(outcomes(&deleted) == ["refused!"] && recorded_images(&deleted) == 0);
}

#[test]
fn added_container_cannot_free_a_confined_one() {
    let mut pod = json!({"containers": [{"name": "a", "image": pinned("1")}, {"name": "b", "image": pinned("2")}]});
    let running = fill_labelled(pod.clone(), &[profile("own", "web", "1", 0, true)], &[RECORD_SYSCALLS_LABEL], None);

    pod["ephemeralContainers"] = json!([{"name": "c", "image": pinned("1")}]);
    let added = fill_labelled(pod, &[], &[RECORD_SYSCALLS_LABEL], Some(&running));
    assert_eq!(added.pods["uid"].endpoint.recorded_images, running.pods["uid"].endpoint.recorded_images);
}
