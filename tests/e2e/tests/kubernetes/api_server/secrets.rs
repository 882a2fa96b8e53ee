//! SVID requests and Credentials, with the chart's controller and a real Vault.

use std::fs;

use anyhow::{Context, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use nova_e2e::kubernetes::{Cluster, NAMESPACE, wait_until};
use nova_e2e::lab::artifacts::Artifacts;
use nova_testkit::programs::installed;
use serde_json::{Value, json};

use crate::examples::code_blocks;

const VALUES: &str = "--set runc.enabled=true,identity.lifetime=10m --set-file vault.ca=/run/vault/vault-ca.pem \
                      --set vault.address=https://127.0.0.1:8200,vault.role=nova,vault.refresh=1s,vault.maxStale=10s";

/// `shop/web` runs on `node-1`, and `bank/web` on `node-2`.
#[test]
#[ignore = "needs root and Kubernetes"]
fn secrets_reach_only_their_nodes() -> anyhow::Result<()> {
    let cluster = Cluster::api_server(&Artifacts::from_env()?)?;
    start_vault(&cluster)?;
    cluster.install_chart(VALUES)?;
    cluster.start_controller(0, &[])?;

    for (namespace, node) in [("shop", "node-1"), ("bank", "node-2")] {
        cluster.kubectl(&format!("create namespace {namespace}"))?;
        cluster.kubectl(&format!("create serviceaccount web -n {namespace}"))?;
        let agent = cluster.kubeconfig(NAMESPACE, "nova-node", Some(node))?;
        let containers = json!([{"name": "app", "image": "app"}]);
        let spec = json!({"nodeName": node, "runtimeClassName": "nova-runc", "serviceAccountName": "web", "containers": containers});
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "web", "namespace": namespace}, "spec": spec});
        wait_until("the pod is admitted", || cluster.apply(&pod))?;

        // Any 32 bytes are an X25519 public key.
        let status = json!({"status": {"sealingKey": STANDARD.encode(format!("{node:32}"))}});
        let patch =
            format!("--kubeconfig={agent} patch nodeconfig {node} --subresource=status --type=merge -p {status}");
        wait_until("the agent has published its key", || cluster.kubectl(&patch))?;
    }

    let cases = [signs_only_for_local_pods, delivers_secret, follows_vault, follows_guide, refuses_invalid_keys];
    cases.into_iter().try_for_each(|case| case(&cluster)).with_context(|| cluster.log("controller-0"))?;
    let written = cluster.kubectl("get nodeconfigs,credentials,events -A -o json")? + &cluster.log("controller-0");
    ensure!(!written.contains("s3cret") && !written.contains(&STANDARD.encode("s3cret")), "a value leaked");
    Ok(())
}

fn signs_only_for_local_pods(cluster: &Cluster) -> anyhow::Result<()> {
    let agent = cluster.kubeconfig(NAMESPACE, "nova-node", Some("node-1"))?;
    let request = |name: &str, kubeconfig: &str, workload: &str| {
        let key = rcgen::KeyPair::generate()?;
        let pem = rcgen::CertificateParams::new(["forged.test".to_owned()])?.serialize_request(&key)?.pem()?;
        let request = json!({
            "apiVersion": "certificates.k8s.io/v1", "kind": "CertificateSigningRequest",
            "metadata": {"name": name, "annotations": {"nova.io/workload": workload}},
            "spec": {
                "signerName": "nova.io/svid", "request": STANDARD.encode(pem), "usages": ["client auth"],
                "extra": {"authentication.kubernetes.io/node-name": ["node-2"]},
            },
        });

        cluster.kubectl_input(&format!("--kubeconfig={kubeconfig} create -f -"), &request.to_string())?;
        wait_until("the request is decided", || {
            let status = cluster.get(&format!("csr {name}"))?["status"].take();
            ensure!(status["certificate"].is_string() || status["conditions"][0]["type"] == "Denied", "{status}");
            Ok(status)
        })
    };

    // Nesting that exceeds the JSON parser's limit must not hide other requests from a new leader.
    request("deep", &agent, "bank/web")?;
    let fields = format!("{}{{}}{}", r#"{"f:a":"#.repeat(200), "}".repeat(200));
    let entry = format!(
        r#"{{"manager":"a","operation":"Update","apiVersion":"certificates.k8s.io/v1","fieldsType":"FieldsV1","fieldsV1":{fields}}}"#
    );
    cluster.kubectl(&format!(r#"patch csr deep --type=merge -p {{"metadata":{{"managedFields":[{entry}]}}}}"#))?;
    restart_controller(cluster)?;
    let chain = request("own", &agent, "shop/web")?["certificate"].take();
    fs::write(cluster.path("/run/svid.pem"), STANDARD.decode(chain.as_str().context("the request was denied")?)?)?;

    let script = format!(
        "kubectl get configmap nova-trust -n {NAMESPACE} -o jsonpath='{{.data.bundle\\.pem}}' >/run/roots.pem
         openssl verify -CAfile /run/roots.pem /run/svid.pem
         openssl x509 -in /run/svid.pem -noout -checkend 601 || openssl x509 -in /run/svid.pem -noout -text"
    );

    let text = cluster.on("control", &script)?;
    ensure!(text.contains("URI:spiffe://cluster.local/t/shop/w/web") && !text.contains("forged"), "{text}");

    for (name, kubeconfig, workload, cause) in [
        ("other-node", &*agent, "bank/web", "node node-1 runs no nova pod of bank/web"),
        ("unbound", &cluster.kubeconfig(NAMESPACE, "nova-node", None)?, "shop/web", "not bound to a node"),
        ("not-an-agent", "/run/kubernetes/admin.kubeconfig", "shop/web", "only the ServiceAccount nova-node"),
    ] {
        let status = request(name, kubeconfig, workload)?;
        ensure!(status["certificate"].is_null() && status.to_string().contains(cause), "{name}: {status}");
    }

    Ok(())
}

fn delivers_secret(cluster: &Cluster) -> anyhow::Result<()> {
    let create = |args: &str| cluster.kubectl(&format!("create secret generic api --from-literal=value=s3cret {args}"));
    create("-n shop --type=nova.io/credential")?;
    create(&format!("-n {NAMESPACE}"))?;
    bind(cluster, "api", json!({"secret": {"name": "api"}}))?;
    // Neither a Secret of the workload's namespace nor one of another type, such as nova's keys, is a source.
    wait_credential(cluster, "api", "Missing", false)?;
    cluster.kubectl(&format!("delete secret api -n {NAMESPACE}"))?;
    create(&format!("-n {NAMESPACE} --type=nova.io/credential"))?;
    wait_credential(cluster, "api", "Available", true)?;

    let rule = json!({
        "from": {"workload": "web"}, "to": {"external": "api.test", "port": 443}, "credential": "api",
        "http": {"methods": ["GET"], "paths": ["/"]},
    });
    for (namespace, state) in [("shop", "Active"), ("bank", "Invalid")] {
        let metadata = json!({"name": "api", "namespace": namespace});
        cluster.apply(json!({"apiVersion": "nova.io/v1alpha1", "kind": "Policy", "metadata": metadata, "spec": {"rules": [rule]}}))?;
        cluster.kubectl(&format!(
            "wait policy/api -n {namespace} --for=jsonpath={{.status.state}}={state} --timeout=2m"
        ))?;
    }
    ensure!(cluster.get("nodeconfig node-2")?["spec"]["credentials"] == json!({}), "the other node has a value");
    cluster.kubectl(&format!("delete secret api -n {NAMESPACE}"))?;
    wait_credential(cluster, "api", "Missing", false).map(drop)
}

fn follows_vault(cluster: &Cluster) -> anyhow::Result<()> {
    vault(cluster, "vault kv put secret/shop/key value=s3cret; vault kv put secret/bank/key value=s3cret")?;
    bind(cluster, "foreign", json!({"vault": {"path": "secret/data/bank/key"}}))?;
    bind(cluster, "key", json!({"vault": {"path": "secret/data/shop/key"}}))?;
    wait_credential(cluster, "foreign", "Missing", false)?;
    let first = wait_credential(cluster, "key", "Available", true)?;
    vault(cluster, "vault kv put secret/shop/key value=s3cret-2")?;

    wait_until("the value is rotated", || {
        ensure!(wait_credential(cluster, "key", "Available", true)? != first);
        Ok(())
    })?;

    vault(cluster, "vault kv delete secret/shop/key")?;
    wait_credential(cluster, "key", "Missing", false)?;
    vault(cluster, "vault kv undelete -versions=2 secret/shop/key")?;
    wait_credential(cluster, "key", "Available", true)?;
    vault(cluster, "vault operator seal")?;
    wait_credential(cluster, "key", "Missing", false)?;
    let events = cluster.kubectl("events -A --for=credential/key")?;
    ensure!(events.contains("Stale") && events.contains("has expired"), "{events}");
    Ok(())
}

/// Runs the guide's sections on client certificates and tokens, with the pod `web` as its workload.
fn follows_guide(cluster: &Cluster) -> anyhow::Result<()> {
    let page = crate::source::document("docs/kubernetes/credentials.md").replace("checkout", "web");
    let (_, sections) = page.split_once("## Present a client certificate").context("the section is missing")?;
    let manifests = code_blocks(sections, "yaml").join("---\n");

    let setup = format!(
        "mkdir /run/guide; cd /run/guide; ln -s '{}/deploy' .
         for name in client partner-ca; do
             openssl req -x509 -newkey ed25519 -nodes -subj /CN=$name -keyout $name.key -out $name.crt
         done\n",
        nova_testkit::workspace_root().display()
    );
    cluster.on("control", &(setup + &code_blocks(sections, "sh").concat()))?;
    restart_controller(cluster)?;
    wait_until("the manifests are admitted", || cluster.apply(&manifests))?;

    wait_credential(cluster, "bank", "Available", true)?;
    wait_credential(cluster, "partner", "Available", false)?;
    wait_credential(cluster, "billing", "NeedsSpire", false)?;
    for name in ["bank", "partner", "billing"] {
        wait_warnings(cluster, name, None)?;
    }

    let pods = cluster.get("nodeconfig node-1")?["spec"]["pods"].to_string();
    ensure!(pods.contains(r#""identityCredentials":["billing","partner"]"#), "{pods}");

    let typo = cluster.apply(manifests.replace("scope:", "scopes:")).err().context("an unknown key was admitted")?;
    ensure!(format!("{typo:#}").contains("unknown key"), "{typo:#}");

    let spec = json!({"namespaceSelector": {}, "deny": [{"external": "auth.example.com"}]});
    cluster.apply(
        json!({"apiVersion": "nova.io/v1alpha1", "kind": "PolicyCeiling", "metadata": {"name": "c"}, "spec": spec}),
    )?;
    wait_warnings(cluster, "billing", Some("forbids the token endpoint of Credential billing"))?;

    cluster.install_chart("--reuse-values --set identity.spire.enabled=true,identity.spire.register=false")?;
    restart_controller(cluster)?;
    wait_credential(cluster, "billing", "Available", false).map(drop)
}

fn restart_controller(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.stop_controller(0)?;
    cluster.start_controller(0, &[])
}

/// Waits until a Policy of `shop` is active, and has the `expected` warning or none.
fn wait_warnings(cluster: &Cluster, name: &str, expected: Option<&str>) -> anyhow::Result<()> {
    wait_until(&format!("Policy {name} is active"), || {
        let status = cluster.get(&format!("policy {name} -n shop"))?["status"].take();
        let warning = &status["warnings"][0];
        let is_expected = expected.map_or(warning.is_null(), |text| warning.to_string().contains(text));
        ensure!(status["state"] == "Active" && is_expected, "{status}");
        Ok(())
    })
}

fn refuses_invalid_keys(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.kubectl(&format!(r#"patch secret nova-keys -n {NAMESPACE} -p {{"stringData":{{"ca.key":"x"}}}}"#))?;
    let error = cluster.start_controller(1, &[]).err().context("a replica started with invalid keys")?;
    ensure!(format!("{error:#}").contains("ca.key of the Secret nova-keys is not"), "{error:#}");
    Ok(())
}

/// Starts Vault with Kubernetes authentication for the controller, which may read `secret/shop/*`.
fn start_vault(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.on("control", &format!("mkdir /run/vault; ln -sf '{}' /usr/local/bin/", installed("vault").display()))?;
    cluster.start_program(
        "vault",
        "vault server -dev-tls -dev-tls-cert-dir=/run/vault -dev-root-token-id=root".split(' '),
    )?;

    wait_until("Vault is ready", || vault(cluster, "vault kv put secret/first a=b"))
        .with_context(|| cluster.log("vault"))?;
    let script = format!(
        r#"kubectl create clusterrolebinding vault --clusterrole=system:auth-delegator --serviceaccount=default:default
           vault auth enable kubernetes
           vault write auth/kubernetes/config kubernetes_host=https://10.88.0.1:6443 \
               kubernetes_ca_cert=@{}/pki/apiserver.crt token_reviewer_jwt="$(kubectl create token default)"
           vault policy write shop - <<<'path "secret/data/shop/*" {{ capabilities = ["read"] }}'
           vault write auth/kubernetes/role/nova bound_service_account_names=nova-controller \
               bound_service_account_namespaces={NAMESPACE} audience=vault policies=shop"#,
        cluster.dir()?.display()
    );
    vault(cluster, &script).map(drop)
}

fn vault(cluster: &Cluster, script: &str) -> anyhow::Result<String> {
    cluster.on("control", &format!("export VAULT_TOKEN=root VAULT_CACERT=/run/vault/vault-ca.pem; {script}"))
}

fn bind(cluster: &Cluster, name: &str, source: Value) -> anyhow::Result<()> {
    let workloads = json!({"namespace": "shop", "serviceAccounts": ["web"]});
    let spec = json!({"form": "bearer", "hosts": ["api.test"], "workloads": workloads, "source": source});
    cluster.apply(
        json!({"apiVersion": "nova.io/v1alpha1", "kind": "Credential", "metadata": {"name": name}, "spec": spec}),
    )
}

/// Waits for a Credential's state, and returns its sealed value on `node-1`.
fn wait_credential(cluster: &Cluster, name: &str, state: &str, is_delivered: bool) -> anyhow::Result<Value> {
    wait_until(&format!("Credential {name} is {state}"), || {
        let status = cluster.get(&format!("credential {name}"))?["status"].take();
        let sealed = cluster.get("nodeconfig node-1")?["spec"]["credentials"][name].take();
        ensure!(status["conditions"][0]["reason"] == state && sealed.is_object() == is_delivered, "{status} {sealed}");
        Ok(sealed)
    })
}
