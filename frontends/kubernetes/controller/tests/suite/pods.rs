//! Tests for pod validation and its rejection messages.

use serde_json::{Value, json};

use crate::support::Webhook;

/// Common suffix of the messages about a volume that should use the CSI driver.
const REMEDY: &str = "declare it as csi: {driver: csi.aether.io}, and set spec.securityContext.fsGroup";

/// Returns a valid pod that requests a socket.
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

fn pod_requesting(request: &str) -> Value {
    let mut pod = pod();
    pod["metadata"]["annotations"]["endpoint.aether.io/uds-socket"] = request.into();
    pod
}

fn pod_with(pointer: &str, value: Value) -> Value {
    let mut pod = pod();
    let (parent, key) = pointer.rsplit_once('/').unwrap();
    pod.pointer_mut(parent).unwrap()[key] = value;
    pod
}

fn rejection(webhook: &Webhook, pod: &Value) -> Option<String> {
    webhook.rejection("", "Pod", pod)
}

#[test]
fn rejects_invalid_socket_annotation() {
    let webhook = Webhook::start();
    assert_eq!(rejection(&webhook, &pod()), None);
    assert_eq!(rejection(&webhook, &pod_requesting(&format!("uds/{}", "f".repeat(54)))), None);

    let long = format!("uds/{}", "f".repeat(55));
    let bad_format = "expected <volume>/<file>, such as uds/app.sock".to_owned();
    let bad_type = "is of another type, such as emptyDir, in which a symlink could point anywhere";
    for (request, message) in [
        ("", bad_format.clone()),
        ("app.sock", bad_format.clone()),
        ("/uds/app.sock", bad_format.clone()),
        ("uds/a/app.sock", bad_format),
        (
            "uds/..",
            r#"".." is not a valid socket name; use a name such as app.sock, without the mesh. prefix"#.to_owned(),
        ),
        (long.as_str(), "the file name has 55 bytes, but the limit is 54; choose a shorter one".to_owned()),
        (
            "other/app.sock",
            format!(r#"the pod has no volume "other"; use the volume's name instead of its mount path, or {REMEDY}"#),
        ),
        ("tmp/app.sock", format!(r#"volume "tmp" {bad_type}; {REMEDY}"#)),
        ("spiffe/app.sock", format!(r#"volume "spiffe" {bad_type}; {REMEDY}"#)),
    ] {
        let expected = format!("annotation endpoint.aether.io/uds-socket is {request:?}: {message}");
        assert_eq!(rejection(&webhook, &pod_requesting(request)), Some(expected));
    }
}

#[test]
fn rejects_volumes_the_driver_would_reject() {
    let webhook = Webhook::start();
    let two_volumes = json!([{"name": "uds", "csi": {"driver": "csi.aether.io"}}, {"name": "two", "csi": {"driver": "csi.aether.io"}}]);
    let with_mount_key =
        |key: &str| pod_with("/spec/containers/0/volumeMounts", json!([{"name": "uds", "mountPath": "/s", key: "a"}]));

    let sub_path_message = r#"container "app" mounts a subPath of volume "uds", but the socket must be at the volume root; mount the whole volume"#;
    let unsupported =
        |name: &str| format!(r#"volume "uds" uses csi.aether.io, which does not support {name}; remove it"#);
    for (pod, message) in [
        (
            pod_with("/spec/volumes", two_volumes),
            r#"volumes "uds" and "two" both use csi.aether.io, but a pod has only one socket directory; remove one of them"#
                .to_owned(),
        ),
        (
            pod_with("/spec/securityContext", json!({"runAsUser": 1000})),
            r#"volume "uds" uses csi.aether.io, but the pod has no group for it; set spec.securityContext.fsGroup so that the app and the mesh can use the socket"#
                .to_owned(),
        ),
        (with_mount_key("subPath"), sub_path_message.to_owned()),
        (with_mount_key("subPathExpr"), sub_path_message.to_owned()),
        (pod_with("/spec/volumes/0/csi/readOnly", json!(true)), unsupported("readOnly")),
        (pod_with("/spec/volumes/0/csi/fsType", json!("ext4")), unsupported("fsType")),
        (pod_with("/spec/volumes/0/csi/volumeAttributes", json!({"size": "1Gi"})), unsupported("volumeAttributes")),
        (pod_with("/spec/volumes/0/csi/nodePublishSecretRef", json!({"name": "x"})), unsupported("nodePublishSecretRef")),
    ] {
        assert_eq!(rejection(&webhook, &pod), Some(message.clone()));
        // The driver ignores annotations, so the result is the same without one.
        let mut unannotated = pod;
        unannotated["metadata"]["annotations"] = json!({});
        assert_eq!(rejection(&webhook, &unannotated), Some(message));
    }
}

#[test]
fn rejects_host_socket_for_vm_pod() {
    let webhook = Webhook::start();
    let mut vm_pod = pod_with("/spec/runtimeClassName", json!("kata"));

    let message = |field: &str| {
        format!(
            "a pod of runtime class \"kata\" is a virtual machine and cannot use a host socket; remove \
             {field}, and set target_unix on the pod's ports instead"
        )
    };
    assert_eq!(rejection(&webhook, &vm_pod), Some(message("annotation endpoint.aether.io/uds-socket")));

    vm_pod["metadata"]["annotations"] = json!({});
    assert_eq!(rejection(&webhook, &vm_pod), Some(message("volume \"uds\" of csi.aether.io")));

    vm_pod["spec"]["volumes"][0] = json!({"name": "uds", "emptyDir": {"medium": "Memory"}});
    assert_eq!(rejection(&webhook, &vm_pod), None);
    assert_eq!(rejection(&webhook, &pod_with("/spec/runtimeClassName", json!("runc"))), None);
}

#[test]
fn validates_nova_pods_without_label() {
    let webhook = Webhook::start();
    for class in ["nova", "nova-runc"] {
        let mut pod = pod_with("/spec/runtimeClassName", json!(class));
        pod["metadata"]["labels"] = json!({});
        assert_eq!(rejection(&webhook, &pod), None);

        pod["spec"]["securityContext"] = json!({});
        assert!(rejection(&webhook, &pod).is_some());
    }
}

#[test]
fn ignores_unmanaged_and_terminating_pods() {
    let webhook = Webhook::start();
    let invalid = pod_requesting("nonsense");
    assert!(rejection(&webhook, &invalid).is_some());

    for labels in [json!({}), json!({"aether.io/managed": "false"}), json!({"aether.io/managed": "True"})] {
        let mut unmanaged = invalid.clone();
        unmanaged["metadata"]["labels"] = labels;
        assert_eq!(rejection(&webhook, &unmanaged), None);
    }

    let mut terminating = invalid;
    terminating["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z".into();
    assert_eq!(rejection(&webhook, &terminating), None, "a terminating pod must remain updatable for cleanup");

    // A service's policy applies to pods without the annotation. The webhook cannot tell which those are, so the node
    // validates them.
    let mut unannotated = pod_with("/spec/volumes", json!([{"name": "tmp", "emptyDir": {}}]));
    unannotated["metadata"]["annotations"] = json!({});
    assert_eq!(rejection(&webhook, &unannotated), None);
}
