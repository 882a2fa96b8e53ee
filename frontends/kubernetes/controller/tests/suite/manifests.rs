//! Checks that the chart's EndpointPolicy definition agrees with the webhook.

use nova_controller::sockets::policy::{GROUP, KIND, PLURAL, SOCKET_LEN_BOUNDS, VERSION};
use nova_testkit::{workspace_root, yaml_patch};
use serde_json::json;

#[test]
fn crd_matches_names_and_limits() {
    let path = workspace_root().join("deploy/helm/nova/files/endpointpolicies.yaml");
    let definition = yaml_patch::parse(&std::fs::read_to_string(path).unwrap());
    assert_eq!(definition["metadata"]["name"], format!("{PLURAL}.{GROUP}"));

    let spec = &definition["spec"];
    assert_eq!([&spec["group"], &spec["names"]["kind"], &spec["names"]["plural"]], [GROUP, KIND, PLURAL]);
    assert_eq!([&spec["scope"], &spec["versions"][0]["name"]], ["Namespaced", VERSION]);

    let fields = &spec["versions"][0]["schema"]["openAPIV3Schema"]["properties"]["spec"]["properties"];
    assert_eq!(fields["targetRef"]["properties"]["kind"]["enum"], json!(["Service"]));
    assert_eq!(fields["targetRef"]["properties"]["group"]["enum"], json!(["", "core"]));
    assert!(fields["targetRef"]["properties"]["namespace"].is_null(), "the target must be in the policy's namespace");

    let socket = &fields["udsSocket"];
    assert_eq!([&socket["minLength"], &socket["maxLength"]], [SOCKET_LEN_BOUNDS.0, SOCKET_LEN_BOUNDS.1]);
    assert_eq!(socket["pattern"], "^[^/]+/[^/]+$");
}
