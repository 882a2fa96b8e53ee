//! Checks that the manifests in `deploy/kubernetes` agree with the binary.

use nova_admission::pod::{ClusterConfig, Pod};
use nova_admission::policy::{EndpointPolicy, GROUP, KIND, PLURAL, SOCKET_LEN_BOUNDS, VERSION};
use nova_admission::server::PATH;
use nova_proto::uds::{DRIVER, MANAGED_LABEL};
use nova_testkit::{workspace_root, yaml_patch};
use serde_json::{Value, json};

use crate::support::admission_command;

/// Returns the Kubernetes objects in a manifest file.
fn objects(file: &str) -> Vec<Value> {
    let path = workspace_root().join("deploy/kubernetes").join(file);
    let text = std::fs::read_to_string(path).unwrap();
    text.split("\n---\n").map(yaml_patch::parse).collect()
}

fn object(file: &str, kind: &str) -> Value {
    objects(file).into_iter().find(|object| object["kind"] == kind).unwrap_or_else(|| panic!("{file} has no {kind}"))
}

#[test]
fn crd_matches_names_and_limits() {
    let definition = object("endpointpolicies.yaml", "CustomResourceDefinition");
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

#[test]
fn webhook_config_is_scoped_and_fails_open() {
    let configuration = object("webhook.yaml", "ValidatingWebhookConfiguration");
    let service = object("webhook.yaml", "Service");
    let hooks = configuration["webhooks"].as_array().unwrap();
    for hook in hooks {
        let expected = json!({"namespace": "nova-system", "name": service["metadata"]["name"], "path": PATH});
        assert_eq!(hook["clientConfig"]["service"], expected);
        assert_eq!([&hook["failurePolicy"], &hook["sideEffects"]], ["Ignore", "None"]);
        assert_eq!([&hook["timeoutSeconds"], &hook["admissionReviewVersions"]], [&json!(5), &json!(["v1"])]);
    }
    let rules: Vec<_> = hooks.iter().map(|hook| &hook["rules"][0]).collect();
    assert_eq!(hooks.len(), 2);
    assert_eq!([&rules[0]["resources"], &rules[0]["operations"]], [&json!(["pods"]), &json!(["CREATE"])]);
    assert_eq!([&rules[1]["apiGroups"], &rules[1]["resources"]], [&json!([GROUP]), &json!([PLURAL])]);
    assert_eq!(hooks[0]["objectSelector"]["matchLabels"], json!({MANAGED_LABEL: "true"}));
    let deployment = object("webhook.yaml", "Deployment");
    assert_eq!(restricted_violations(&deployment["spec"]["template"]["spec"]), Vec::<String>::new());
}

#[test]
fn deployment_uses_valid_arguments() {
    let workload = object("webhook.yaml", "Deployment");
    let arguments = workload["spec"]["template"]["spec"]["containers"][0]["args"].as_array().unwrap();
    let arguments = arguments.iter().map(|argument| argument.as_str().unwrap());
    // Unknown arguments are rejected before `--help` is reached.
    let output = admission_command().args(arguments).arg("--help").output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

/// Without its image the webhook never responds and, because it fails open, appears to approve everything.
#[test]
fn documents_each_image_build() {
    let root = workspace_root();
    let read = |file: &str| std::fs::read_to_string(root.join(file)).expect(file);
    let guide = read("docs/sockets.md");
    for (manifest, kind) in [("uds-csi.yaml", "DaemonSet"), ("webhook.yaml", "Deployment")] {
        let workload = object(manifest, kind);
        let image = workload["spec"]["template"]["spec"]["containers"][0]["image"].as_str().unwrap();
        let program = format!("-p {image} --bin {image} -- -C target-feature=+crt-static\n");
        assert!(guide.contains(&program), "guide is missing {program}");
        let build = format!("podman build -t {image} -f ");
        let file = guide.lines().find_map(|line| line.trim().strip_prefix(&build)?.split(' ').next()).expect(&build);
        assert!(read(file).contains(&format!("\nCOPY {image} /bin/{image}\n")), "{file}");
    }
}

#[test]
fn cluster_role_is_read_only() {
    let role = object("policies.yaml", "ClusterRole");
    let rule = json!({"apiGroups": [GROUP], "resources": [PLURAL], "verbs": ["get", "list", "watch"]});
    assert_eq!(role["rules"], json!([rule]));
}

#[test]
fn example_pod_meets_restricted_profile() {
    let mut pod = object("example.yaml", "Pod");
    assert_eq!(restricted_violations(&pod["spec"]), Vec::<String>::new());
    let cluster = ClusterConfig { driver: DRIVER.to_owned(), vm_runtime_classes: vec!["nova".to_owned()] };
    let parsed: Pod = serde_json::from_value(pod.clone()).unwrap();
    assert_eq!(parsed.validate(&cluster), Ok(()));
    let policy: EndpointPolicy = serde_json::from_value(object("example.yaml", KIND)).unwrap();
    assert_eq!(policy.validate().map(|delivery| delivery.service), Ok("orders"));
    pod["spec"]["volumes"][0] = json!({"name": "uds", "hostPath": {"path": "/run"}});
    pod["spec"]["containers"][0]["securityContext"]["capabilities"] = json!({"add": ["NET_ADMIN"]});
    assert_eq!(restricted_violations(&pod["spec"]), ["volume hostPath", "capabilities of orders"]);
}

/// Returns the pod's violations of the `restricted` Pod Security Standard.
fn restricted_violations(spec: &Value) -> Vec<String> {
    let allowed =
        ["configMap", "csi", "downwardAPI", "emptyDir", "ephemeral", "persistentVolumeClaim", "projected", "secret"];
    let volumes = spec["volumes"].as_array().into_iter().flatten().filter_map(Value::as_object);
    let kinds = volumes.flat_map(|volume| volume.keys()).filter(|key| *key != "name");
    let mut violations: Vec<_> =
        kinds.filter(|kind| !allowed.contains(&kind.as_str())).map(|kind| format!("volume {kind}")).collect();
    for namespace in ["hostNetwork", "hostPID", "hostIPC"] {
        if !spec[namespace].is_null() {
            violations.push(namespace.to_owned());
        }
    }
    let pod_context = &spec["securityContext"];
    if pod_context["runAsNonRoot"] != true || pod_context["runAsUser"] == 0 {
        violations.push("root".to_owned());
    }
    if pod_context["seccompProfile"]["type"] != "RuntimeDefault" {
        violations.push("seccomp profile".to_owned());
    }
    for container in spec["containers"].as_array().into_iter().flatten() {
        let (name, context) = (container["name"].as_str().unwrap_or_default(), &container["securityContext"]);
        if context["capabilities"] != json!({"drop": ["ALL"]}) {
            violations.push(format!("capabilities of {name}"));
        }
        if context["allowPrivilegeEscalation"] != false || !context["privileged"].is_null() {
            violations.push(format!("privileges of {name}"));
        }
    }
    violations
}
