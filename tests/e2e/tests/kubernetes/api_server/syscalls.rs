//! The status of SyscallProfiles, and what the controller publishes for them. Shares the cluster of `controller`.

use anyhow::{Context, ensure};
use nova_bundle::VerifyKeys;
use nova_e2e::kubernetes::{Cluster, NAMESPACE, wait_until};
use nova_e2e::lab::artifacts::Artifacts;
use serde_json::{Value, json};

const PROFILES: &str = "/apis/nova.io/v1alpha1/namespaces/jail/syscallprofiles";
const IMAGE: &str = "sha256:1111111111111111111111111111111111111111111111111111111111111111";

/// Needs a running controller, the Node `node-1`, and the keys `approver`, `security` and `untrusted` in `/run`.
pub(super) fn review_profiles(cluster: &Cluster, stage: &Artifacts) -> anyhow::Result<()> {
    let approve = |key: &str| {
        let id = if key == "untrusted" { "approver" } else { key };
        let approve = format!("approve --held - --key /run/{key}.key --key-id {id} --kubernetes -o -");
        let status = "kubectl get syscallprofile app -n jail -o jsonpath='{.status}'";
        let program = stage.bins.join("nova-policy");
        cluster.on("control", &format!("{status} | {} {approve} | kubectl create -n jail -f -", program.display()))
    };
    put(cluster, None, &["read"], json!({}))?;
    wait_status(cluster, "app", "Held", "read")?;
    add_pod(cluster)?;
    wait_published(cluster, &[], "not in force yet")?;
    approve("untrusted")?;
    wait_until("the untrusted's Approval is refused", || {
        let state = cluster.kubectl("get approvals -n jail --output=jsonpath={.items[0].status.state}")?;
        ensure!(state == "Refused", "{state}");
        Ok(())
    })?;
    approve("approver")?;
    wait_status(cluster, "app", "Active", "container log runs unconfined")?;
    let first = wait_published(cluster, &["read"], "")?;
    wait_until("only one Approval is accepted", || {
        let states = cluster.kubectl("get approvals -n jail --output=jsonpath={.items[*].status.state}")?;
        ensure!(states.matches("Accepted").count() == 1, "{states}");
        Ok(())
    })?;

    put(cluster, None, &["read", "setuid"], json!({}))?;
    wait_status(cluster, "app", "Held", "setuid")?;
    put(cluster, None, &["read"], json!({"arg": []}))?;
    wait_status(cluster, "app", "Invalid", "unknown field `arg`")?;
    put(cluster, Some("copy"), &["read"], json!({}))?;
    wait_status(cluster, "copy", "Invalid", "same ServiceAccount and image")?;
    ensure!(wait_published(cluster, &["read"], "")? == first, "the approved form must stay in force");

    put(cluster, None, &[], json!({}))?;
    wait_status(cluster, "app", "Active", "")?;
    ensure!(wait_published(cluster, &[], "")? > first, "a narrowing needs no approval, and has a higher serial");
    put(cluster, None, &["read"], json!({}))?;
    wait_status(cluster, "app", "Held", "read").context("an approval works only once")?;

    for (first, second, missing) in
        [("approver", "security", "securityApprovers;"), ("security", "approver", "approvers;")]
    {
        put(cluster, None, &["read", "chroot"], json!({}))?;
        wait_status(cluster, "app", "Held", "and one from securityApprovers")?;
        approve(first)?;
        wait_status(cluster, "app", "Held", &format!("needs a key from {missing}"))?;
        approve(second)?;
        wait_published(cluster, &["read", "chroot"], "")?;

        put(cluster, None, &[], json!({}))?;
        wait_published(cluster, &[], "")?;
    }

    for (patch, message) in [
        (r#"--subresource=status -p {"status":{"signed":"old"}}"#, "only nova's controller"),
        (r#"-p {"spec":{"serviceAccount":"other"}}"#, "is immutable"),
    ] {
        let error = cluster.kubectl(&format!("patch syscallprofile app -n jail --type=merge {patch}")).err();
        ensure!(format!("{error:?}").contains(message), "{error:?}");
    }
    cluster.kubectl("delete syscallprofiles --all -n jail")?;
    wait_published(cluster, &[], "has no SyscallProfile")?;
    let events = cluster.kubectl("get events -n jail --field-selector=involvedObject.kind=SyscallProfile")?;
    ensure!(events.contains("Held"), "{events}");
    Ok(())
}

/// Applies a profile with one rule, which has the additional fields of `rule`.
fn put(cluster: &Cluster, name: Option<&str>, names: &[&str], mut rule: Value) -> anyhow::Result<()> {
    rule["names"] = json!(names);
    rule["action"] = json!("SCMP_ACT_ALLOW");

    let seccomp = json!({"defaultAction": "SCMP_ACT_ERRNO", "architectures": ["SCMP_ARCH_X86_64"], "syscalls": [rule]});
    let nova = json!({"programs": [], "execute": ["/bin"]});
    let profile = json!({
        "apiVersion": "nova.io/v1alpha1", "kind": "SyscallProfile",
        "metadata": {"name": name.unwrap_or("app"), "namespace": "jail"},
        "spec": {"serviceAccount": "app", "image": IMAGE, "seccomp": seccomp, "nova": nova},
    });

    let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "jail"}});
    cluster.kubectl_input("apply --server-side --validate=false -f -", &format!("{namespace}{profile}")).map(drop)
}

fn add_pod(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.kubectl("create serviceaccount app -n jail")?;
    let app = json!({"name": "app", "image": format!("app@{IMAGE}"), "livenessProbe": {"exec": {"command": ["true"]}}});
    let containers = json!([app, {"name": "log", "image": "log:1"}]);
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": "jailed", "namespace": "jail"},
        "spec": {"nodeName": "node-1", "runtimeClassName": "nova", "serviceAccountName": "app", "containers": containers},
    });
    wait_until("the pod is admitted", || cluster.apply(&pod))
}

fn wait_status(cluster: &Cluster, name: &str, state: &str, text: &str) -> anyhow::Result<()> {
    wait_until(&format!("SyscallProfile {name} is {state} with {text:?}"), || {
        let profile = cluster.request("GET", &format!("{PROFILES}/{name}"), None)?;
        let status = &profile["status"];
        let message = format!("{} {}", status["message"], status["held"]);
        ensure!(status["observedGeneration"] == profile["metadata"]["generation"], "{status}");
        ensure!(status["state"] == state && message.contains(text), "{status}");
        ensure!((status["conditions"][0]["status"] == "True") == (state == "Active"), "{status}");
        Ok(())
    })
}

/// Waits until the container is refused with `refusal` and the node has no profile or, if `refusal` is empty, until it
/// has one that allows `calls`. Returns that profile's serial.
fn wait_published(cluster: &Cluster, calls: &[&str], refusal: &str) -> anyhow::Result<u64> {
    let trust = cluster.request("GET", &format!("/api/v1/namespaces/{NAMESPACE}/configmaps/nova-trust"), None)?;
    let keys = VerifyKeys::from_json(trust["data"]["keys.json"].as_str().unwrap_or_default())?;
    wait_until(&format!("the node has {calls:?} or {refusal:?}"), || {
        let spec = cluster.request("GET", "/apis/nova.io/v1alpha1/nodeconfigs/node-1", None)?["spec"].take();
        let pod = spec["pods"].as_object().and_then(|pods| pods.values().find(|pod| pod["name"] == "jailed"));
        let reason = pod.context("no pod")?["containers"]["app"]["refusal"].as_str().unwrap_or_default();
        let signed = spec["syscallProfiles"].as_object().and_then(|profiles| profiles.values().next()?.as_str());
        ensure!(
            reason.contains(refusal) && [reason.is_empty(), signed.is_some()] == [refusal.is_empty(); 2],
            "{reason}"
        );

        let Some(signed) = signed else { return Ok(0) };
        let profile = nova_profile::verify(signed.as_bytes(), &keys)?.profile;
        ensure!(profile.seccomp.syscalls[0].names == calls, "{profile:?}");
        Ok(profile.serial)
    })
}
