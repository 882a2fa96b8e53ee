//! Tests for the driver's manifests in `deploy/kubernetes`.

use nova_testkit::{workspace_root, yaml_patch};
use serde_json::{Value, json};

use super::fixture::DRIVER;

fn manifest(name: &str) -> Value {
    let path = workspace_root().join("deploy/kubernetes").join(name);
    yaml_patch::parse(&std::fs::read_to_string(path).unwrap())
}

fn find_by_name<'v>(list: &'v Value, name: &str) -> &'v Value {
    list.as_array().unwrap().iter().find(|item| item["name"] == name).expect(name)
}

#[test]
fn csidriver_declares_requirements() {
    let driver = manifest("csidriver.yaml");
    assert_eq!((&driver["kind"], &driver["metadata"]["name"]), (&json!("CSIDriver"), &json!(DRIVER)));
    let expected = json!({
        "attachRequired": false,
        "podInfoOnMount": true,
        "fsGroupPolicy": "File",
        "volumeLifecycleModes": ["Ephemeral"],
        "requiresRepublish": false,
        "seLinuxMount": false,
        "storageCapacity": false,
    });
    assert_eq!(driver["spec"], expected);
}

#[test]
fn runs_on_every_node_without_api_access() {
    let daemon_set = manifest("uds-csi.yaml");
    assert_eq!(daemon_set["kind"], "DaemonSet");
    assert_eq!(daemon_set["spec"]["updateStrategy"]["rollingUpdate"], json!({"maxSurge": 0, "maxUnavailable": 1}));
    let pod = &daemon_set["spec"]["template"]["spec"];
    assert_eq!(pod["automountServiceAccountToken"], false);
    assert_eq!(pod["serviceAccountName"], Value::Null);
    assert_eq!(pod["priorityClassName"], "system-node-critical");
    assert_eq!(pod["tolerations"], json!([{"operator": "Exists"}]));
    let [container] = &pod["containers"].as_array().unwrap()[..] else { panic!("more than one container") };
    // No capabilities are dropped: most runtimes ignore that for privileged containers, and on the others the driver
    // could not mount.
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
        let mount = find_by_name(&container["volumeMounts"], name);
        assert_eq!((&mount["mountPath"], &mount["mountPropagation"]), (&json!(path), &propagation), "{name}");
        let volume = find_by_name(&pod["volumes"], name);
        assert_eq!(volume["hostPath"]["path"], path, "host and container paths must match");
    }
}
