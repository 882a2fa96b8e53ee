//! Tests `nova-admission` as a webhook of a real API server.

use anyhow::{Context, bail, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use nova_e2e::kubernetes::{Node, TIMEOUT};
use nova_e2e::lab::artifacts::Artifacts;
use nova_e2e::lab::files::write_secret;
use nova_e2e::lab::pki::Ca;
use nova_e2e::lab::wait_for;
use nova_proto::uds::{ANNOTATION, MANAGED_LABEL, MAX_FILE_NAME_LEN};
use nova_testkit::workspace_root;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::{GROUP, app_pod};

/// Name of this test case.
pub(crate) const CASE: &str = "the webhook rejects objects that no node could serve";
/// Listen address of the webhook on the node.
const ADDRESS: &str = "localhost:8443";
const CONFIGURATION: &str = "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations/nova-admission";
/// A dry run persists nothing, but still runs admission.
const PODS: &str = "/api/v1/namespaces/default/pods?dryRun=All";
const POLICIES: &str = "/apis/config.aether.io/v1/namespaces/default/endpointpolicies?dryRun=All";

pub(crate) fn rejects_invalid_objects(node: &Node, stage: &Artifacts) -> anyhow::Result<()> {
    let _files = start_webhook(node, stage)?;
    let pod = |managed: &str, socket: &str, group| {
        let annotations = json!({ANNOTATION: socket});
        json!({"metadata": {"name": "candidate", "labels": {MANAGED_LABEL: managed}, "annotations": annotations}, "spec": app_pod(node, group)})
    };
    // Retry, because the API server accepts everything until it has loaded the webhook configuration, or if the webhook
    // times out.
    wait_for("the webhook rejects invalid objects", TIMEOUT, || {
        expect_rejected(node, PODS, &pod("true", "uds/app.sock", None), "securityContext.fsGroup")?;
        expect_rejected(node, PODS, &pod("true", "other/app.sock", Some(GROUP)), "no volume \"other\"")?;
        expect_rejected(
            node,
            POLICIES,
            &policy("Service", &"f".repeat(MAX_FILE_NAME_LEN + 1)),
            &format!("the limit is {MAX_FILE_NAME_LEN}"),
        )
    })?;
    // The CRD's own schema rejects this one.
    expect_rejected(node, POLICIES, &policy("Pod", "app.sock"), "Unsupported value")?;
    for (collection, object) in [
        (PODS, pod("true", "uds/app.sock", Some(GROUP))),
        (PODS, pod("false", "other/app.sock", None)),
        (POLICIES, policy("Service", "app.sock")),
    ] {
        node.request("POST", collection, Some(&object)).context("valid object was rejected")?;
    }
    accepts_example(node)
}

/// Starts the webhook with a new certificate and registers it with the API server. The returned directory must outlive
/// the webhook.
fn start_webhook(node: &Node, stage: &Artifacts) -> anyhow::Result<TempDir> {
    let (ca, files) = (Ca::new("webhook CA", None)?, tempfile::tempdir()?);
    let file = files.path().join("certificate.pem");
    write_secret(&file, &ca.leaf(None, Some("localhost"))?)?;
    let [program, file] = [stage.binary("nova-admission"), file].map(|path| path.display().to_string());
    node.start_program(
        "admission",
        [&program, "serve", "--listen", "127.0.0.1:8443", "--certificate", &file, "--key", &file],
    )?;
    let mut configuration = node.request("GET", CONFIGURATION, None)?;
    for webhook in configuration["webhooks"].as_array_mut().into_iter().flatten() {
        let path = webhook["clientConfig"]["service"]["path"].as_str().context("webhook manifest has no path")?;
        let url = format!("https://{ADDRESS}{path}");
        webhook["clientConfig"] = json!({"url": url, "caBundle": STANDARD.encode(ca.certificate())});
    }
    node.request("PUT", CONFIGURATION, Some(&configuration))?;
    Ok(files)
}

fn policy(kind: &str, file: &str) -> Value {
    json!({
        "apiVersion": "config.aether.io/v1", "kind": "EndpointPolicy", "metadata": {"name": "candidate"},
        "spec": {"targetRef": {"kind": kind, "name": "app"}, "udsSocket": format!("uds/{file}")},
    })
}

fn expect_rejected(node: &Node, collection: &str, object: &Value, expected: &str) -> anyhow::Result<()> {
    match node.request("POST", collection, Some(object)) {
        Ok(_) => bail!("object was accepted; expected rejection with {expected:?}"),
        Err(error) => {
            let text = format!("{error:#}");
            ensure!(text.replace("\\\"", "\"").contains(expected), "rejection does not contain {expected:?}: {text}");
            Ok(())
        }
    }
}

/// Checks that the documented example is accepted. Retries until a controller has created the namespace's service
/// account.
fn accepts_example(node: &Node) -> anyhow::Result<()> {
    node.request("POST", "/api/v1/namespaces", Some(&json!({"metadata": {"name": "shop"}})))?;
    let example = workspace_root().join("deploy/kubernetes/example.yaml");
    wait_for("the example is accepted", TIMEOUT, || node.dry_run(&example).map(drop))
}
