//! Installs the chart on a real API server, and tests its admission policies and RBAC.

use anyhow::{Context, bail, ensure};
use nova_e2e::kubernetes::{CHART, Cluster, NAMESPACE, wait_until};
use nova_e2e::lab::artifacts::Artifacts;
use nova_proto::uds::ROOT;
use nova_testkit::audit_export::{CREATE_TLS_FILES, example};
use serde_json::{Value, json};

const VALUES: &str = "--set runc.enabled=true,metrics.enabled=true";
const PODS: &str = "/api/v1/namespaces/shop/pods";
const REQUIRED_PLUGINS: &str = "required-plugins.noderesource.dev/pod";

#[test]
#[ignore = "needs root and Kubernetes"]
fn chart_fails_closed() -> anyhow::Result<()> {
    let cluster = Cluster::api_server(&Artifacts::from_env()?)?;
    cluster.helm(&format!("lint --strict --kube-version=1.30.0 {CHART} {VALUES}"))?;
    refused(cluster.install_chart("--set runc.enable=true"), "enable")?;
    cluster.install_chart(VALUES)?;
    cluster.kubectl("create namespace shop")?;
    cluster.kubectl("create serviceaccount default --namespace=shop")?;

    // The owner of the namespace can do anything in it.
    cluster.kubectl("create rolebinding owner --namespace=shop --clusterrole=cluster-admin --user=owner")?;
    needs_webhook_only_for_nova_pods(&cluster)?;
    refuses_bypasses(&cluster)?;
    refuses_bypasses_by_update(&cluster)?;
    namespace_requires_class(&cluster)?;
    handlers_have_one_class(&cluster)?;
    confines_agents(&cluster)?;
    grants_least_privilege(&cluster)?;
    components_have_expected_privileges(&cluster)?;
    upgrade_applies_values(&cluster)?;
    adds_audit_collector(&cluster)
}

/// Then removes the webhook, so that the other cases reach the admission policies unchanged.
fn needs_webhook_only_for_nova_pods(cluster: &Cluster) -> anyhow::Result<()> {
    wait_until("nova pods need the webhook", || refused(try_pod(cluster, &pod(json!({}))), "failed calling webhook"))?;
    try_pod(cluster, &pod(json!({"spec": {"runtimeClassName": null}})))?;
    cluster.kubectl("delete validatingwebhookconfiguration nova-resources")?;
    cluster.kubectl("delete mutatingwebhookconfiguration nova")?;
    wait_until("the webhook is gone", || try_pod(cluster, &pod(json!({}))))
}

fn refuses_bypasses(cluster: &Cluster) -> anyhow::Result<()> {
    let containers = |context| json!([{"name": "other", "image": "app", "securityContext": context}]);
    let capability = |name| json!({"spec": {"containers": containers(json!({"capabilities": {"add": [name]}}))}});
    let annotation = |key: &str, value: Value| json!({"metadata": {"annotations": {key: value}}});
    for (change, message) in [
        (json!({"spec": {"hostNetwork": true}}), "hostNetwork would"),
        (json!({"spec": {"hostNetwork": true, "runtimeClassName": "nova"}}), "hostNetwork would"),
        (json!({"spec": {"hostPID": true}}), "admission.allowHostPID"),
        (json!({"spec": {"hostIPC": true}}), "admission.allowHostIPC"),
        (json!({"spec": {"volumes": [{"name": "v", "hostPath": {"path": "/run"}}]}}), "admission.allowHostPath"),
        (json!({"spec": {"volumes": [{"name": "v", "nfs": {"server": "a", "path": "/"}}]}}), "network volume"),
        (inline_volume("smb.csi.k8s.io"), "admission.inlineCSIDrivers"),
        (json!({"spec": {"containers": containers(json!({"privileged": true}))}}), "privileged container"),
        (json!({"spec": {"initContainers": containers(json!({"privileged": true}))}}), "privileged container"),
        (capability("NET_ADMIN"), "capabilities beyond"),
        (capability("cap_sys_admin"), "capabilities beyond"),
        (capability("SYS_PTRACE"), "--profile=baseline"),
        (annotation(REQUIRED_PLUGINS, Value::Null), "must list nova"),
        (annotation(REQUIRED_PLUGINS, json!("[] # [nova]")), "must list nova"),
        (annotation("required-plugins.noderesource.dev/container.app", json!("[]")), "container.app could bypass"),
        (annotation("required-plugins.noderesource.dev", json!("[]")), "could bypass"),
        (annotation("tolerate-missing-nri-plugins.noderesource.dev/pod", json!("true")), "could bypass"),
        (annotation("io.katacontainers.config.runtime.internetworking_model", json!("tcfilter")), "could bypass"),
        (annotation("k8s.v1.cni.cncf.io/networks", json!("second")), "could bypass"),
    ] {
        let mut pod = pod(change);
        wait_until(&format!("{pod} is refused"), || refused(try_pod(cluster, &pod), message))?;
        pod["spec"]["runtimeClassName"] = Value::Null;
        try_pod(cluster, &pod).context("the policies must not affect other pods")?;
    }

    try_pod(cluster, &pod(capability("NET_BIND_SERVICE")))?;
    let mut in_vm = pod(capability("NET_ADMIN"));
    in_vm["spec"]["runtimeClassName"] = json!("nova");
    try_pod(cluster, &in_vm)?;
    let own = pod(json!({"spec": {"serviceAccountName": "nova-node"}}));
    refused(cluster.request("POST", &format!("/api/v1/namespaces/{NAMESPACE}/pods"), Some(&own)), "own namespace")
}

fn refuses_bypasses_by_update(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.request(
        "POST",
        PODS,
        Some(&pod(json!({"metadata": {"annotations": {"nova.io/isolation": "dedicated"}}}))),
    )?;

    let patch = |subresource: &str, patch: Value| {
        cluster.kubectl(&format!("patch pod app --namespace=shop --as=owner {subresource} --patch={patch}"))
    };
    for subresource in ["", "--subresource=status"] {
        let annotate = |key: &str, value| patch(subresource, json!({"metadata": {"annotations": {key: value}}}));
        refused(annotate("required-plugins.noderesource.dev/container.app", Some("[]")), "could bypass")?;
        refused(annotate(REQUIRED_PLUGINS, None), "is immutable")?;
        refused(annotate("nova.io/isolation", Some("shared")), "is immutable")?;
        refused(annotate(nova_proto::uds::ANNOTATION, Some("uds/admin.sock")), "is immutable")?;
        refused(annotate("nova.io/ports", Some("[]")), "is immutable")?;
        annotate("example.com/note", Some(subresource))?;
    }

    let debug = |privileged| {
        let mut pod = cluster.request("GET", &format!("{PODS}/app"), None)?;
        pod["spec"]["ephemeralContainers"] =
            json!([{"name": "debug", "image": "app", "securityContext": {"privileged": privileged}}]);
        cluster.request("PUT", &format!("{PODS}/app/ephemeralcontainers"), Some(&pod))
    };

    refused(debug(true), "privileged container")?;
    debug(false)?;
    cluster.kubectl("delete pod app --namespace=shop").map(drop)
}

fn namespace_requires_class(cluster: &Cluster) -> anyhow::Result<()> {
    let label = "nova.io/runtime-class";
    let ordinary = pod(json!({"spec": {"runtimeClassName": null}}));
    cluster.kubectl(&format!("label namespace shop {label}=nova-runc --as=owner"))?;
    wait_until("the class is required", || refused(try_pod(cluster, &ordinary), "this namespace requires the class"))?;
    try_pod(cluster, &pod(json!({})))?;

    for (subresource, value) in [("", Value::Null), ("", json!("nova")), ("--subresource=status", Value::Null)] {
        let patch = json!({"metadata": {"labels": {label: value}}});
        let result = cluster.kubectl(&format!("patch namespace shop --as=owner {subresource} --patch={patch}"));
        refused(result, "requires permission to update the RuntimeClass")?;
    }

    cluster.kubectl(&format!("label namespace shop {label}-")).map(drop)
}

fn handlers_have_one_class(cluster: &Cluster) -> anyhow::Result<()> {
    let create = |name, handler| {
        let class = json!({"metadata": {"name": name}, "handler": handler});
        cluster.request("POST", "/apis/node.k8s.io/v1/runtimeclasses?dryRun=All", Some(&class))
    };
    refused(create("mine", "nova-runc"), "must have the same name")?;
    refused(create("nova", "runc"), "must have the same name")?;
    create("mine", "runc").map(drop)
}

fn confines_agents(cluster: &Cluster) -> anyhow::Result<()> {
    let agent = cluster.kubeconfig(NAMESPACE, "nova-node", Some("node-1"))?;
    let unbound = cluster.kubeconfig(NAMESPACE, "nova-node", None)?;
    for node in ["node-1", "node-2"] {
        cluster.apply(
            json!({"apiVersion": "nova.io/v1alpha1", "kind": "NodeConfig", "metadata": {"name": node}, "spec": {}}),
        )?;
    }
    let report = |kubeconfig, node| {
        let options = format!("--kubeconfig={kubeconfig} --subresource=status --type=merge");
        cluster.kubectl(&format!("patch nodeconfig {node} {options} --patch={}", json!({"status": {"ready": true}})))
    };
    report(&agent, "node-1")?;
    refused(report(&agent, "node-2"), "only the status of its own node")?;
    refused(report(&unbound, "node-1"), "only the status of its own node")?;

    let create = |object: Value| {
        cluster
            .kubectl_input(&format!("create --kubeconfig={agent} --dry-run=server --filename=-"), &object.to_string())
    };
    let event = |controller, instance, kind| {
        create(json!({
            "apiVersion": "events.k8s.io/v1", "kind": "Event", "metadata": {"name": "event", "namespace": "shop"},
            "eventTime": "2025-01-01T00:00:00.000000Z", "type": "Warning", "action": "Connect", "reason": "Denied",
            "reportingController": controller, "reportingInstance": instance,
            "regarding": {"kind": kind, "namespace": "shop", "name": "app"},
        }))
    };
    event("nova.io/agent", "node-1", "Pod")?;
    refused(event("nova.io/agent", "node-2", "Pod"), "under its own name")?;
    refused(event("kubelet", "node-1", "Pod"), "under its own name")?;
    refused(event("nova.io/agent", "node-1", "Policy"), "under its own name")?;

    let script = "openssl req -new -newkey ed25519 -nodes -keyout /dev/null -subj /CN=a | base64 --wrap=0";
    let request = cluster.on("control", script)?;
    let sign = |signer| {
        create(json!({
            "apiVersion": "certificates.k8s.io/v1", "kind": "CertificateSigningRequest", "metadata": {"name": "request"},
            "spec": {"request": request, "signerName": signer, "usages": ["client auth"]},
        }))
    };
    sign("nova.io/svid")?;
    refused(sign("kubernetes.io/kube-apiserver-client"), "only from nova.io/svid")
}

fn grants_least_privilege(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.start_controllers("clusterrole-aggregation")?;
    for role in ["view", "admin"] {
        cluster.kubectl(&format!("create rolebinding {role} --namespace=shop --clusterrole={role} --user={role}"))?;
    }

    let [agent, controller] =
        ["node", "controller"].map(|name| format!("system:serviceaccount:{NAMESPACE}:nova-{name}"));
    let agent = agent.as_str();
    let controller = controller.as_str();
    for (user, verb, group, resource, namespace, expected) in [
        ("admin", "create", "nova.io", "policies", "shop", true),
        ("admin", "create", "nova.io", "syscallprofiles", "shop", true),
        ("view", "list", "nova.io", "policies", "shop", true),
        ("view", "create", "nova.io", "policies", "shop", false),
        ("admin", "create", "nova.io", "policies", "default", false),
        ("admin", "create", "nova.io", "approvals", "shop", false),
        ("admin", "create", "nova.io", "credentials", "shop", false),
        ("admin", "get", "nova.io", "nodeconfigs", "shop", false),
        (agent, "watch", "nova.io", "nodeconfigs", "", true),
        (agent, "patch", "nova.io", "nodeconfigs", "", false),
        (agent, "get", "", "secrets", NAMESPACE, false),
        (agent, "list", "", "pods", "shop", false),
        (agent, "patch", "", "nodes", "", false),
        (controller, "list", "", "secrets", NAMESPACE, true),
        (controller, "get", "", "secrets", "shop", false),
        (controller, "create", "", "pods", NAMESPACE, false),
        (controller, "patch", "apps", "daemonsets", NAMESPACE, false),
    ] {
        let attributes = json!({"verb": verb, "group": group, "resource": resource, "namespace": namespace});
        let review = json!({"spec": {"user": user, "resourceAttributes": attributes}});
        wait_until(&format!("{review} is {expected}"), || {
            let response =
                cluster.request("POST", "/apis/authorization.k8s.io/v1/subjectaccessreviews", Some(&review))?;
            ensure!(response["status"]["allowed"] == expected, "{}", response["status"]);
            Ok(())
        })?;
    }

    Ok(())
}

fn components_have_expected_privileges(cluster: &Cluster) -> anyhow::Result<()> {
    let template =
        |name| anyhow::Ok(cluster.get(&format!("{name} -n {NAMESPACE}"))?["spec"]["template"]["spec"].take());
    let driver = template("daemonset/nova-uds-csi")?;
    ensure!(driver["automountServiceAccountToken"] == false, "the CSI driver needs no API access");
    ensure!(driver["volumes"][1]["hostPath"]["path"] == ROOT, "{}", driver["volumes"]);

    cluster.kubectl("create namespace restricted")?;
    cluster.kubectl("create serviceaccount nova-controller --namespace=restricted")?;
    cluster.kubectl("label namespace restricted pod-security.kubernetes.io/enforce=restricted")?;

    let try_spec = |mut spec: Value| {
        spec["serviceAccountName"] = json!("nova-controller");
        let pod = json!({"metadata": {"name": "pod"}, "spec": spec});
        cluster.request("POST", "/api/v1/namespaces/restricted/pods?dryRun=All", Some(&pod))
    };

    wait_until("Pod Security is enforced", || refused(try_spec(driver.clone()), "violates PodSecurity"))?;
    try_spec(template("deployment/nova-controller")?).map(drop)
}

fn upgrade_applies_values(cluster: &Cluster) -> anyhow::Result<()> {
    refused(cluster.install_chart("--set securityApprovers.a={ES256,pem}"), "no effect without approvers")?;
    refused(cluster.install_chart("--set approvers.a={ES256,pem},securityApprovers.b={ES256,pem}"), "is in both")?;

    cluster
        .install_chart(&format!("{VALUES},admission.allowHostPath=true,admission.inlineCSIDrivers={{listed.io}}"))?;
    cluster.kubectl("delete mutatingwebhookconfiguration nova")?;
    let with_host_path = pod(json!({"spec": {"volumes": [{"name": "v", "hostPath": {"path": "/run"}}]}}));
    wait_until("hostPath is allowed", || try_pod(cluster, &with_host_path))?;

    try_pod(cluster, &pod(inline_volume("listed.io")))?;
    refused(try_pod(cluster, &pod(inline_volume("other.io"))), "driver other.io could bypass")
}

fn adds_audit_collector(cluster: &Cluster) -> anyhow::Result<()> {
    let get = |kind: &str| cluster.get(&format!("{kind} nova-audit-export -n {NAMESPACE}"));
    refused(get("daemonset"), "not found")?;
    refused(cluster.install_chart("--set auditExport.enabled=true"), "set auditExport.exporter.endpoint")?;

    let commands = example("Send from the chart").replace("deploy/helm/nova", CHART);
    cluster.on("control", &format!("mkdir /run/audit; cd /run/audit\n{CREATE_TLS_FILES}{commands}"))?;

    let files = get("configmap")?["data"].take();
    let config = std::fs::read_to_string(format!("{CHART}/files/audit-export.yaml"))?;
    ensure!(files["audit-export.yaml"] == config, "{files}");
    let exporter = files["exporter.yaml"].as_str().context("no exporter.yaml")?;
    ensure!(example("Send from the package").contains(&format!("EOF\n{exporter}\nEOF")), "{exporter}");

    let spec = get("daemonset")?["spec"]["template"]["spec"].take();
    for (pointer, expected) in [
        ("/automountServiceAccountToken", json!(false)),
        ("/containers/0/args/0", json!("--feature-gates=stanza.synchronousLogEmitter")),
        ("/containers/0/securityContext/runAsGroup", json!(2_100_000_002)),
        ("/containers/0/securityContext/capabilities", json!({"drop": ["ALL"]})),
        ("/containers/0/volumeMounts/0", json!({"name": "logs", "mountPath": "/var/lib/nova", "readOnly": true})),
        ("/containers/0/volumeMounts/3/mountPath", json!("/etc/nova/audit-export")),
        ("/volumes/3/secret/secretName", json!("audit-tls")),
    ] {
        ensure!(spec.pointer(pointer) == Some(&expected), "{pointer} in {spec}");
    }

    // The defaults of the variables are the package's paths.
    let env = spec["containers"][0]["env"].as_array().context("no env")?;
    for reference in config.split("${env:").skip(1) {
        let name = reference.split([':', '}']).next();
        ensure!(env.iter().any(|variable| variable["name"].as_str() == name), "{name:?} is not set");
    }

    Ok(())
}

fn inline_volume(driver: &str) -> Value {
    json!({"spec": {"volumes": [{"name": "v", "csi": {"driver": driver}}]}})
}

/// Returns a valid nova pod with `change` merged into it.
fn pod(change: Value) -> Value {
    let mut pod = json!({
        "metadata": {"name": "app", "annotations": {REQUIRED_PLUGINS: "[\"nova\"]"}},
        "spec": {"runtimeClassName": "nova-runc", "containers": [{"name": "app", "image": "app"}]},
    });
    merge(&mut pod, change);
    pod
}

pub(super) fn merge(target: &mut Value, change: Value) {
    match change {
        Value::Object(fields) => fields.into_iter().for_each(|(key, value)| merge(&mut target[key], value)),
        value => *target = value,
    }
    if let Some(fields) = target.as_object_mut() {
        fields.retain(|_, value| !value.is_null());
    }
}

fn try_pod(cluster: &Cluster, pod: &Value) -> anyhow::Result<()> {
    cluster.request("POST", &format!("{PODS}?dryRun=All"), Some(pod)).map(drop)
}

pub(super) fn refused<T>(result: anyhow::Result<T>, expected: &str) -> anyhow::Result<()> {
    let Err(error) = result else { bail!("accepted, but expected a refusal with {expected:?}") };
    ensure!(format!("{error:#}").contains(expected), "expected a refusal with {expected:?}: {error:#}");
    Ok(())
}
