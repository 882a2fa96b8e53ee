//! The files of `deploy/kubernetes` that are about the driver.

use std::path::Path;

use nova_testkit::rows;
use serde_json::{Value, json};

use super::fixture::DRIVER;

fn manifest(name: &str) -> Value {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../deploy/kubernetes").join(name);
    rows::read(&std::fs::read_to_string(path).expect("committed"))
}

fn named<'v>(list: &'v Value, name: &str) -> &'v Value {
    list.as_array().expect("a list").iter().find(|row| row["name"] == name).expect(name)
}

#[test]
fn the_kubelet_is_told_what_the_driver_needs() {
    let driver = manifest("csidriver.yaml");
    assert_eq!((&driver["kind"], &driver["metadata"]["name"]), (&json!("CSIDriver"), &json!(DRIVER)));
    let wanted = json!({
        "attachRequired": false,
        "podInfoOnMount": true,
        "fsGroupPolicy": "File",
        "volumeLifecycleModes": ["Ephemeral"],
        "requiresRepublish": false,
        "seLinuxMount": false,
        "storageCapacity": false,
    });
    assert_eq!(driver["spec"], wanted);
}

#[test]
fn the_driver_runs_on_each_node_and_has_no_access_to_the_api() {
    let set = manifest("uds-csi.yaml");
    assert_eq!(set["kind"], "DaemonSet");
    assert_eq!(set["spec"]["updateStrategy"]["rollingUpdate"], json!({"maxSurge": 0, "maxUnavailable": 1}));
    let pod = &set["spec"]["template"]["spec"];
    assert_eq!(pod["automountServiceAccountToken"], false);
    assert_eq!(pod["serviceAccountName"], Value::Null);
    assert_eq!(pod["priorityClassName"], "system-node-critical");
    assert_eq!(pod["tolerations"], json!([{"operator": "Exists"}]));
    let [container] = &pod["containers"].as_array().expect("a list")[..] else { panic!("more than one container") };
    // No capabilities are dropped: most runtimes would not do it, and the others would leave the driver unable to mount.
    assert_eq!(container["securityContext"], json!({"privileged": true, "readOnlyRootFilesystem": true}));
    assert_eq!(container["terminationMessagePolicy"], "FallbackToLogsOnError");
    assert_eq!(container["livenessProbe"]["exec"]["command"], json!(["nova-uds-csi", "--probe"]));
    assert_eq!(container["readinessProbe"]["exec"]["command"], json!(["nova-uds-csi", "--ready"]));
    for (name, path, propagation) in [
        ("pods", "/var/lib/kubelet/pods", json!("Bidirectional")),
        ("sockets", nova_proto::uds::ROOT, json!("Bidirectional")),
        ("plugin", "/var/lib/kubelet/plugins/csi.aether.io", Value::Null),
        ("registry", "/var/lib/kubelet/plugins_registry", Value::Null),
    ] {
        let mount = named(&container["volumeMounts"], name);
        assert_eq!((&mount["mountPath"], &mount["mountPropagation"]), (&json!(path), &propagation), "{name}");
        assert_eq!(named(&pod["volumes"], name)["hostPath"]["path"], path, "the same place inside and outside");
    }
}
