//! Runs two replicas of the controller under the chart's RBAC, and checks the objects that they write.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use anyhow::{Context, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use nova_bundle::{KeyPair, VerifyKeys, VerifyOptions};
use nova_e2e::kubernetes::{Cluster, NAMESPACE, wait_until};
use nova_e2e::lab::artifacts::Artifacts;
use serde_json::{Value, json};

const API: &str = "/apis/nova.io/v1alpha1";
const LEASE: &str = "/apis/coordination.k8s.io/v1/namespaces/nova-system/leases/nova-controller";
const NODE: &str = "node-1";

struct Fixture {
    cluster: Cluster,
    stage: Artifacts,
}

#[test]
#[ignore = "needs root and Kubernetes"]
fn controller_publishes_policies() -> anyhow::Result<()> {
    let stage = Artifacts::from_env()?;
    let fixture = Fixture { cluster: Cluster::api_server(&stage)?, stage };
    fixture.install()?;
    let cases = [
        publishes_pods,
        reports_statuses,
        needs_both_halves,
        holds_new_port_number,
        holds_risky_changes,
        survives_failover,
    ];
    let profiles: fn(&Fixture) -> _ = |f| super::syscalls::review_profiles(&f.cluster, &f.stage);
    let logs = || format!("{}\n{}", fixture.cluster.log("controller-0"), fixture.cluster.log("controller-1"));
    cases.into_iter().chain([profiles]).try_for_each(|case| case(&fixture)).with_context(logs)
}

fn publishes_pods(f: &Fixture) -> anyhow::Result<()> {
    let names = || {
        let spec = f.node_config()?["spec"].take();
        let mut names: Vec<_> =
            spec["pods"].as_object().context("no pods")?.values().map(|pod| text(&pod["name"])).collect();
        names.sort();
        Ok::<_, anyhow::Error>((names.join(" "), spec["rejectedPods"].to_string()))
    };

    wait_until("the pods are published", || {
        let (names, rejected) = names()?;
        ensure!(names == "api job teller web" && rejected.contains("nova.io/ports is invalid"), "{names} {rejected}");
        Ok(())
    })?;

    f.cluster.kubectl(r#"patch pod job -n shop --subresource=status -p {"status":{"phase":"Succeeded"}}"#)?;

    // No kubelet confirms the deletion, so the pod stays terminating.
    f.cluster.kubectl("delete pod web -n shop --wait=false")?;
    f.cluster.kubectl(&format!(
        r#"patch nodeconfig {NODE} --subresource=status --type=merge -p {{"status":{{"ready":true}}}}"#
    ))?;

    wait_until("the Node is labelled and the finished pod is dropped", || {
        ensure!(f.read(&format!("/api/v1/nodes/{NODE}"))?["metadata"]["labels"]["nova.io/ready"] == "true");
        ensure!(names()?.0 == "api teller web");

        let spec = f.node_config()?["spec"].take();
        let web = spec["pods"].as_object().and_then(|pods| pods.values().find(|pod| pod["name"] == "web"));
        ensure!(web.is_some_and(|web| web["endpoint"]["terminating"] == true), "{web:?}");
        ensure!(spec["formerWorkloads"]["shop/job"].is_u64(), "{}", spec["formerWorkloads"]);
        Ok(())
    })
}

fn reports_statuses(f: &Fixture) -> anyhow::Result<()> {
    let to_redis = json!({"from": {"labels": {"app": "web"}}, "to": {"workload": "api", "port": 6379}, "http": {}});
    f.put_policy("shop", "odd", json!({"rules": [to_redis, get_rule("nobody", "/")]}))?;
    f.approve("shop", "odd", "approver")?;
    f.wait_status(
        "shop",
        "odd",
        "Active",
        &["has protocol tcp", "appProtocol", r#"ServiceAccount \"nobody\" in namespace"#],
    )?;

    // Without server-side validation, an unknown field must not be pruned, however deeply it is nested.
    let mut typo = get_rule("web", "/");
    typo["htpp"] = json!({"paths": ["/"]});
    f.put_policy("shop", "typo", json!({"rules": [typo]}))?;
    f.put_policy("shop", "indent", json!({"rules": [get_rule("web", "/")], "http": {}}))?;
    let deep = format!("{}1{}", r#"{"a":"#.repeat(200), "}".repeat(200));
    let manifest = json!({"apiVersion": "nova.io/v1alpha1", "kind": "Policy", "metadata": {"name": "deep"}, "spec": {"rules": [], "a": "X"}});
    f.cluster.kubectl_input("create -n bank -f -", &manifest.to_string().replace(r#""X""#, &deep))?;
    f.wait_status("shop", "typo", "Invalid", &["htpp", r#""rulesInForce":0"#])?;
    f.wait_status("shop", "indent", "Invalid", &["unknown field spec.http"])?;
    wait_until("the error is an Event and a column", || {
        ensure!(f.cluster.kubectl("events -n shop --for=policy/typo --types=Warning")?.contains("htpp"));
        ensure!(f.cluster.kubectl("get policy deep -n bank")?.contains("Invalid"));
        Ok(())
    })?;
    f.cluster.kubectl("delete policies --all -n shop").map(drop)
}

fn needs_both_halves(f: &Fixture) -> anyhow::Result<()> {
    let from = json!({"workload": "teller", "namespace": "bank"});
    let spec = json!({"rules": [{"from": from, "to": {"workload": "api", "namespace": "shop", "port": "http"}}]});
    f.put_policy("bank", "out", spec.clone())?;
    f.approve("bank", "out", "approver")?;
    f.wait_status("bank", "out", "Active", &["no rule in namespace shop"])?;
    let (data, _) = f.bundle()?;
    ensure!(data["egress"].to_string().contains("out--0") && data["ingress"] == json!({}), "{data}");

    f.put_policy("shop", "in", spec)?;
    f.approve("shop", "in", "approver")?;
    f.wait_status("bank", "out", "Active", &[r#""warnings":[]"#])?;
    ensure!(f.bundle()?.0["ingress"].to_string().contains("in--0"));
    Ok(())
}

fn holds_new_port_number(f: &Fixture) -> anyhow::Result<()> {
    let expose = |number: u16| {
        let metadata = json!({"name": "data", "namespace": "shop"});
        let spec = json!({"selector": {"app": "api"}, "ports": [{"name": "data", "port": 80, "targetPort": number}]});
        f.cluster.apply(json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": spec}))
    };

    // The rule is approved while no port has its name.
    let rule = json!({"from": {"workload": "web"}, "to": {"workload": "api", "port": "data"}});
    f.put_policy("shop", "data", json!({"rules": [rule]}))?;
    f.approve("shop", "data", "approver")?;
    f.wait_status("shop", "data", "Active", &[])?;

    expose(9000)?;
    f.wait_status("shop", "data", "Held", &["allows the port numbers 9000"])?;
    ensure!(!f.bundle()?.0["ingress"].to_string().contains("data--0"));

    f.approve("shop", "data", "approver")?;
    wait_until("the rule applies to the port", || {
        ensure!(f.bundle()?.0["ingress"]["shop/api"]["tcp-9000"].to_string().contains("data--0"));
        Ok(())
    })?;

    expose(9001)?;
    f.wait_status("shop", "data", "Held", &["allows the port numbers 9000, 9001"]).map(drop)
}

fn holds_risky_changes(f: &Fixture) -> anyhow::Result<()> {
    f.put_policy("shop", "web", json!({"rules": [get_rule("web", "/first")]}))?;
    f.approve("shop", "web", "approver")?;
    f.wait_paths(&["/first"])?;
    f.put_policy("shop", "web", json!({"rules": [get_rule("web", "/second")]}))?;
    f.approve("shop", "web", "untrusted")?;

    wait_until("the approval is refused", || {
        let approvals = f.cluster.kubectl("get approvals -n shop")?;
        ensure!(approvals.contains("Refused") && approvals.contains("Accepted"), "{approvals}");
        Ok(())
    })?;

    f.wait_status("shop", "web", "Held", &["new_access", r#""rulesInForce":1"#])?;
    f.wait_paths(&["/first"])
}

/// The successor keeps the approved form and the pending change, and signs nothing until something changes.
fn survives_failover(f: &Fixture) -> anyhow::Result<()> {
    let (_, serial) = f.bundle()?;
    let held = f.wait_status("shop", "web", "Held", &[])?["held"].take();
    f.cluster.start_controller(1, &[])?;
    f.cluster.stop_controller(0)?;
    let holder = text(&f.read(LEASE)?["spec"]["holderIdentity"]);
    ensure!(!holder.starts_with("controller-0"), "the Lease was not released");
    f.put_policy("shop", "probe", json!({"rules": []}))?;
    f.wait_status("shop", "probe", "Active", &[])?;
    ensure!(f.bundle()?.1 == serial && f.wait_status("shop", "web", "Held", &[])?["held"] == held);
    f.approve("shop", "web", "approver")?;
    f.wait_paths(&["/second"])?;
    ensure!(f.bundle()?.1 > serial);

    // A leader that has lost the Lease must not write, and a finalizer must not delay a revocation.
    let set_holder = |holder| {
        let patch = json!({"spec": {"holderIdentity": holder}});
        f.cluster.kubectl(&format!("patch lease nova-controller -n {NAMESPACE} --type=merge -p {patch}"))
    };
    set_holder("other")?;
    wait_until("the leader has stepped down", || {
        ensure!(f.cluster.log("controller-1").contains("stopped leading"));
        Ok(())
    })?;
    f.cluster.kubectl(r#"patch policy web -n shop --type=merge -p {"metadata":{"finalizers":["example.org/x"]}}"#)?;
    f.cluster.kubectl("delete policy web -n shop --wait=false")?;
    let (data, _) = f.bundle()?;
    // On a slow machine, the other holder's Lease may have expired already.
    ensure!(data.to_string().contains("/second") || f.read(LEASE)?["spec"]["holderIdentity"] != "other");
    set_holder("")?;
    f.wait_paths(&[])
}

impl Fixture {
    fn install(&self) -> anyhow::Result<()> {
        let mut approvers = VerifyKeys::default();
        let mut security = VerifyKeys::default();
        for name in ["approver", "security", "untrusted"] {
            let pair = KeyPair::es256()?;
            let path = self.cluster.path(&format!("/run/{name}.key"));
            fs::write(&path, pair.private_pem.as_bytes())?;
            fs::set_permissions(path, fs::Permissions::from_mode(0o600))?;
            match name {
                "approver" => approvers.insert(name, pair.algorithm, pair.public_pem),
                "security" => security.insert(name, pair.algorithm, pair.public_pem),
                _ => {}
            }
        }

        let values =
            format!(r#"{{"approvers": {}, "securityApprovers": {}}}"#, approvers.to_json(), security.to_json());
        fs::write(self.cluster.path("/run/values.json"), values)?;
        self.cluster.install_chart("--set runc.enabled=true --values /run/values.json")?;
        // The controller must also cope with objects that were stored without validation.
        self.cluster.kubectl("delete validatingwebhookconfiguration nova-resources")?;
        self.cluster.start_controller(0, &[])?;
        let mut objects = vec![json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": NODE}})];
        objects.extend(
            ["shop", "bank"].map(|name| json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}})),
        );

        for (namespace, name) in
            [("shop", "web"), ("shop", "api"), ("shop", "job"), ("shop", "bad"), ("bank", "teller")]
        {
            let annotations = json!({"nova.io/ports": if name == "bad" { "8080" } else { "[]" }});
            let metadata =
                json!({"name": name, "namespace": namespace, "labels": {"app": name}, "annotations": annotations});
            let ports = json!([{"name": "http", "containerPort": 8080}, {"containerPort": 6379}]);
            let containers = json!([{"name": "app", "image": "app", "ports": ports}]);
            let spec = json!({"nodeName": NODE, "runtimeClassName": "nova-runc", "serviceAccountName": name, "containers": containers});
            objects.push(json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": metadata}));
            objects.push(json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}));
        }

        let list = json!({"apiVersion": "v1", "kind": "List", "items": objects}).to_string();
        wait_until("the pods are admitted", || self.cluster.kubectl_input("apply --server-side -f -", &list)).map(drop)
    }

    fn read(&self, path: &str) -> anyhow::Result<Value> {
        self.cluster.request("GET", path, None)
    }

    fn node_config(&self) -> anyhow::Result<Value> {
        self.read(&format!("{API}/nodeconfigs/{NODE}"))
    }

    fn put_policy(&self, namespace: &str, name: &str, spec: Value) -> anyhow::Result<()> {
        let metadata = json!({"name": name, "namespace": namespace});
        let policy = json!({"apiVersion": "nova.io/v1alpha1", "kind": "Policy", "metadata": metadata, "spec": spec});
        self.cluster.kubectl_input("apply --server-side --validate=false -f -", &policy.to_string()).map(drop)
    }

    /// Waits for a status of the current generation whose JSON contains all of `texts`.
    fn wait_status(&self, namespace: &str, name: &str, state: &str, texts: &[&str]) -> anyhow::Result<Value> {
        wait_until(&format!("Policy {name} is {state} with {texts:?}"), || {
            let mut policy = self.read(&format!("{API}/namespaces/{namespace}/policies/{name}"))?;
            let status = policy["status"].take();
            ensure!(status["observedGeneration"] == policy["metadata"]["generation"], "{status}");
            ensure!(status["state"] == state && texts.iter().all(|text| status.to_string().contains(text)), "{status}");
            ensure!((status["conditions"][0]["status"] == "True") == (state == "Active"), "{status}");
            Ok(status)
        })
    }

    /// Runs the commands in the status of a held Policy. The key always claims to be the approver's.
    fn approve(&self, namespace: &str, name: &str, key: &str) -> anyhow::Result<()> {
        let status = self.wait_status(namespace, name, "Held", &[])?;
        let commands: Vec<_> = status["approveWith"].as_array().context("no commands")?.iter().map(text).collect();
        let variables = format!("PATH={}:$PATH KEY=/run/{key}.key KEY_ID=approver", self.stage.bins.display());
        self.cluster.on("control", &format!("cd /run; {variables}; {}", commands.join("; "))).map(drop)
    }

    /// Verifies the node's bundle with the published keys, and returns its data and serial.
    fn bundle(&self) -> anyhow::Result<(Value, u64)> {
        let trust = wait_until("the keys are published", || {
            self.read(&format!("/api/v1/namespaces/{NAMESPACE}/configmaps/nova-trust"))
        })?;
        let keys = VerifyKeys::from_json(&text(&trust["data"]["keys.json"]))?;
        let bundle = STANDARD.decode(text(&self.node_config()?["spec"]["bundle"]))?;
        let now = std::time::UNIX_EPOCH.elapsed()?.as_secs();
        let options = VerifyOptions { keys: &keys, key_id: None, scope: NODE, now, stale_grace: 0, newer_than: None };
        let bundle = nova_bundle::verify_with(&bundle, &options, |_, _| Ok(()))?;
        let data = serde_json::from_str::<Value>(&bundle.data_json())?["nova"].take();
        Ok((data, bundle.manifest().serial().context("no serial")?))
    }

    fn wait_paths(&self, paths: &[&str]) -> anyhow::Result<()> {
        wait_until(&format!("the bundle has {paths:?}"), || {
            let data = self.bundle()?.0.to_string();
            ensure!(["/first", "/second"].iter().all(|path| data.contains(path) == paths.contains(path)), "{data}");
            Ok(())
        })
    }
}

fn get_rule(from: &str, path: &str) -> Value {
    json!({"from": {"workload": from}, "to": {"workload": "api", "port": "http"}, "http": {"methods": ["GET"], "paths": [path]}})
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}
