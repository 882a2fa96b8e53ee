//! What is said to authors of pods.

use serde_json::{Value, json};

use crate::support::Webhook;

/// How every text about a volume ends that should be one of the driver.
const REMEDY: &str = "declare it as csi: {driver: csi.aether.io}, and set spec.securityContext.fsGroup";

/// A pod that gets its socket.
fn pod() -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {
            "generateName": "orders-",
            "creationTimestamp": null,
            "labels": {"aether.io/managed": "true"},
            "annotations": {"endpoint.aether.io/uds-socket": "uds/app.sock"},
        },
        "spec": {
            "securityContext": {"fsGroup": 0},
            "containers": [{"name": "app", "image": "app", "volumeMounts": [{"name": "uds", "mountPath": "/sockets"}]}],
            "volumes": [
                {"name": "uds", "csi": {"driver": "csi.aether.io"}},
                {"name": "tmp", "emptyDir": {}},
                {"name": "spiffe", "csi": {"driver": "csi.spiffe.io", "readOnly": true}},
            ],
        },
    })
}

fn asking(request: &str) -> Value {
    let mut pod = pod();
    pod["metadata"]["annotations"]["endpoint.aether.io/uds-socket"] = request.into();
    pod
}

fn with(pointer: &str, value: Value) -> Value {
    let mut pod = pod();
    let (parent, key) = pointer.rsplit_once('/').expect("a pointer");
    pod.pointer_mut(parent).expect("it is there")[key] = value;
    pod
}

fn refusal(webhook: &Webhook, pod: &Value) -> Option<String> {
    webhook.refusal("", "Pod", pod)
}

#[test]
fn who_names_no_socket_in_the_volume_of_the_driver_reads_what_to_write() {
    let webhook = Webhook::start();
    assert_eq!(refusal(&webhook, &pod()), None);
    assert_eq!(refusal(&webhook, &asking(&format!("uds/{}", "f".repeat(54)))), None);
    let long = format!("uds/{}", "f".repeat(55));
    let form = "write <volume>/<file>, such as uds/app.sock".to_owned();
    let kind = "is of another kind, such as emptyDir, where a link could lead anywhere";
    for (request, problem) in [
        ("", form.clone()),
        ("app.sock", form.clone()),
        ("/uds/app.sock", form.clone()),
        ("uds/a/app.sock", form),
        (
            "uds/..",
            r#"".." cannot be the socket of an app; write a name such as app.sock, without mesh. in front"#.to_owned(),
        ),
        (long.as_str(), "the file's name has 55 bytes, and may have 54; choose a shorter one".to_owned()),
        ("other/app.sock", format!(r#"the pod has no volume "other"; {REMEDY}"#)),
        ("tmp/app.sock", format!(r#"volume "tmp" {kind}; {REMEDY}"#)),
        ("spiffe/app.sock", format!(r#"volume "spiffe" {kind}; {REMEDY}"#)),
    ] {
        let wanted = format!("annotation endpoint.aether.io/uds-socket is {request:?}: {problem}");
        assert_eq!(refusal(&webhook, &asking(request)), Some(wanted));
    }
}

#[test]
fn what_the_driver_would_refuse_later_is_refused_at_once() {
    let webhook = Webhook::start();
    let more = json!([{"name": "uds", "csi": {"driver": "csi.aether.io"}}, {"name": "two", "csi": {"driver": "csi.aether.io"}}]);
    let part =
        |key: &str| with("/spec/containers/0/volumeMounts", json!([{"name": "uds", "mountPath": "/s", key: "a"}]));
    let of_part = r#"container "app" mounts a subPath of volume "uds", but a socket must be in the volume itself; mount it whole"#;
    let option = |name: &str| format!(r#"volume "uds" is of csi.aether.io, which has no {name}; remove that"#);
    for (pod, problem) in [
        (
            with("/spec/volumes", more),
            r#"volumes "uds" and "two" are both of csi.aether.io, but all sockets of a pod are in one folder; keep one of them"#
                .to_owned(),
        ),
        (
            with("/spec/securityContext", json!({"runAsUser": 1000})),
            r#"volume "uds" is of csi.aether.io, but the pod has no group for it; set spec.securityContext.fsGroup, and the app and the mesh can use the socket"#
                .to_owned(),
        ),
        (part("subPath"), of_part.to_owned()),
        (part("subPathExpr"), of_part.to_owned()),
        (with("/spec/volumes/0/csi/readOnly", json!(true)), option("readOnly")),
        (with("/spec/volumes/0/csi/fsType", json!("ext4")), option("fsType")),
        (with("/spec/volumes/0/csi/volumeAttributes", json!({"size": "1Gi"})), option("volumeAttributes")),
        (with("/spec/volumes/0/csi/nodePublishSecretRef", json!({"name": "x"})), option("nodePublishSecretRef")),
    ] {
        assert_eq!(refusal(&webhook, &pod), Some(problem.clone()));
        // The driver does not read annotations, so it is the same without one.
        let mut silent = pod;
        silent["metadata"]["annotations"] = json!({});
        assert_eq!(refusal(&webhook, &silent), Some(problem));
    }
}

#[test]
fn a_machine_cannot_have_the_nodes_volume() {
    let webhook = Webhook::start();
    let mut machine = with("/spec/runtimeClassName", json!("nova"));
    let text = |what: &str| {
        format!(
            "a pod of runtime class \"nova\" is a machine of its own, and no socket of the node leads into it; remove {what}, and name \
             the socket on the pod's ports: target_unix"
        )
    };
    assert_eq!(refusal(&webhook, &machine), Some(text("annotation endpoint.aether.io/uds-socket")));
    machine["metadata"]["annotations"] = json!({});
    assert_eq!(refusal(&webhook, &machine), Some(text("volume \"uds\" of csi.aether.io")));
    machine["spec"]["volumes"][0] = json!({"name": "uds", "emptyDir": {"medium": "Memory"}});
    assert_eq!(refusal(&webhook, &machine), None);
    assert_eq!(refusal(&webhook, &with("/spec/runtimeClassName", json!("runc"))), None);
}

#[test]
fn pods_that_are_not_in_the_mesh_or_are_ending_are_left_alone() {
    let webhook = Webhook::start();
    let wrong = asking("nonsense");
    assert!(refusal(&webhook, &wrong).is_some());
    for labels in [json!({}), json!({"aether.io/managed": "false"}), json!({"aether.io/managed": "True"})] {
        let mut outside = wrong.clone();
        outside["metadata"]["labels"] = labels;
        assert_eq!(refusal(&webhook, &outside), None);
    }
    let mut ending = wrong;
    ending["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z".into();
    assert_eq!(refusal(&webhook, &ending), None, "whoever cleans up must be able to change it");
    // A service's policy counts for pods that say nothing. Nobody knows here which those are, so the node looks at them.
    let mut silent = with("/spec/volumes", json!([{"name": "tmp", "emptyDir": {}}]));
    silent["metadata"]["annotations"] = json!({});
    assert_eq!(refusal(&webhook, &silent), None);
}
