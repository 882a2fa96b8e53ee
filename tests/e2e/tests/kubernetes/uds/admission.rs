//! Tests `nova-controller webhook` as a webhook of a real API server.

use anyhow::{Context, bail, ensure};
use nova_e2e::kubernetes::{Cluster, TIMEOUT};
use nova_e2e::lab::wait_for;
use nova_proto::uds::{ANNOTATION, MANAGED_LABEL, MAX_FILE_NAME_LEN};
use serde_json::{Value, json};

use super::{GROUP, app_pod};

/// Name of this test case.
pub(crate) const CASE: &str = "the webhook rejects objects that no node could serve";
/// A dry run persists nothing, but still runs admission.
const PODS: &str = "/api/v1/namespaces/default/pods?dryRun=All";
const POLICIES: &str = "/apis/config.aether.io/v1/namespaces/default/endpointpolicies?dryRun=All";

pub(crate) fn rejects_invalid_objects(node: &Cluster) -> anyhow::Result<()> {
    node.start_controller(1, &[])?;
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

    Ok(())
}

fn policy(kind: &str, file: &str) -> Value {
    json!({
        "apiVersion": "config.aether.io/v1", "kind": "EndpointPolicy", "metadata": {"name": "candidate"},
        "spec": {"targetRef": {"kind": kind, "name": "app"}, "udsSocket": format!("uds/{file}")},
    })
}

fn expect_rejected(node: &Cluster, collection: &str, object: &Value, expected: &str) -> anyhow::Result<()> {
    match node.request("POST", collection, Some(object)) {
        Ok(_) => bail!("object was accepted; expected rejection with {expected:?}"),
        Err(error) => {
            let text = format!("{error:#}");
            ensure!(text.replace("\\\"", "\"").contains(expected), "rejection does not contain {expected:?}: {text}");
            Ok(())
        }
    }
}
