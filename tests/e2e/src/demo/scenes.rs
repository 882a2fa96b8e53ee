//! The scenes of the demo. Each shows commands, and checks their output.

use std::fs;
use std::time::Duration;

use anyhow::{Context, ensure};
use serde_json::Value;

use super::shell::Shell;
use super::workloads::{ORDERS, WEB};
use crate::lab::node::LabNode;
use crate::lab::{files, wait_for};

/// Time allowed for an audit record to be written, or for a bundle to become active.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
const PARTNER_ID: &str = "spiffe://partner/billing";

struct Scene {
    title: &'static str,
    show: fn(&LabNode, &Shell) -> anyhow::Result<()>,
}

const SCENES: [Scene; 6] = [
    Scene { title: "The agent streams two endpoints (SyncEndpoints). Once READY, they serve", show: endpoints },
    Scene { title: "The node owns their IPs. A guest has no NIC: tun0 leads to its own relay", show: addresses },
    Scene { title: "An external caller of a workload IP needs a client certificate", show: external_caller },
    Scene { title: "web calls out through HTTP_PROXY. The supervisor adds mTLS or an API key", show: egress },
    Scene { title: "An operator replays a denial, and publishes a bundle that allows the call", show: denial },
    Scene { title: "An exploit in orders starts a shell, and the syscall supervisor denies it", show: exploit },
];

/// Shows the scenes in order, until one fails.
pub(super) fn show_all(node: &LabNode, shell: &Shell) -> anyhow::Result<()> {
    for (number, scene) in (1..).zip(SCENES) {
        println!("\n# {number}. {}", scene.title);
        (scene.show)(node, shell).with_context(|| format!("scene {number}"))?;
    }
    Ok(())
}

fn endpoints(_: &LabNode, shell: &Shell) -> anyhow::Result<()> {
    let status = shell.show("nova-agent status --run-dir ../novalet")?;
    for workload in [WEB, ORDERS] {
        // A pod is running once the supervisor has confirmed its READY endpoint.
        status.check_line(&[workload.pod, workload.ip, "running"])?;
        status.check_line(&[workload.pod, "SERVING"])?;
    }
    Ok(())
}

fn addresses(_: &LabNode, shell: &Shell) -> anyhow::Result<()> {
    let routes = shell.show("ip route show table local root 10.64.3.0/26")?;
    for workload in [WEB, ORDERS] {
        // `ip` omits the length of a /32.
        routes.check_line(&[&format!("local {} dev lo", workload.ip)])?;
    }

    let devices = shell.show("in-web ls -x /sys/class/net")?;
    ensure!(devices.0.split_whitespace().eq(["lo", "tun0"]), "expected only lo and tun0");
    Ok(())
}

fn external_caller(node: &LabNode, shell: &Shell) -> anyhow::Result<()> {
    let identity = node.partner_ca.issue_pem(Some(PARTNER_ID), None);
    files::write_secret(&node.run_dir.join("node/partner.pem"), &identity.combined())?;

    let curl = "outside curl -sS --cacert workload-ca.pem --connect-to ::10.64.3.21\n\
                https://orders.shop.nova/v1/orders/42";
    let response = shell.show(&format!("{curl} --cert partner.pem"))?;
    response.check_line(&["GET /v1/orders/42", PARTNER_ID])?;

    // curl's message depends on its TLS library, so the cause is taken from the audit log.
    shell.show_failure(curl)?;
    wait_for_denial("reason", "no_client_cert", || node.audit_records())?;

    let reason = shell.show(r#"grep '"verdict":"deny"' audit.jsonl | grep -o '"reason":"[a-z_]*"'"#)?;
    reason.check_line(&["no_client_cert"])
}

fn egress(node: &LabNode, shell: &Shell) -> anyhow::Result<()> {
    let variable = shell.show("in-web env | grep ^HTTP_PROXY")?;
    variable.check_lines(&["HTTP_PROXY=http://127.0.0.1:3128"])?;

    let response = shell.show("in-web curl -sS http://orders/v1/orders/42")?;
    response.check_line(&["GET /v1/orders/42", &node.identities.spiffe_id(WEB)])?;

    let response = shell.show("in-web curl -sS -d amount=100 http://api.stripe.com/v1/charges")?;
    response.check_line(&[r#""served_by":"stripe""#])?;

    let credential = fs::read_to_string(files::credential_path(&node.run_dir.join("node")))?;
    let received = shell.show(r#"grep -o 'Bearer [^"]*' ../world/stripe    # the simulated API's log"#)?;
    received.check_lines(&[&format!("Bearer {credential}")])
}

fn denial(node: &LabNode, shell: &Shell) -> anyhow::Result<()> {
    let response = shell.show("in-web curl -si -X DELETE http://orders/v1/orders/42 | grep -E '^HTTP|-id:'")?;
    response.check_line(&["403 Forbidden"])?;

    let record = wait_for_denial("method", "DELETE", || node.audit_records())?;
    let id = record["decision_id"].as_str().context("the record has no decision ID")?;
    response.check_line(&[id])?;

    let replay = shell.show(&format!(
        "nova-supervisor replay --socket admin.sock {id}\n\
         | grep -E '^(then|hint| rule| web-to-orders)'"
    ))?;
    replay.check_line(&["then: deny (l7_mismatch)"])?;
    replay.check_line(&["web-to-orders", "method", "DELETE", "NO"])?;

    allow_delete(node, shell)?;

    let response = shell.show("in-web curl -sS -X DELETE http://orders/v1/orders/42")?;
    response.check_line(&["DELETE /v1/orders/42", &node.identities.spiffe_id(WEB)])
}

/// Publishes a wider rule, and waits until the supervisor has activated it.
fn allow_delete(node: &LabNode, shell: &Shell) -> anyhow::Result<()> {
    let edit = shell.show("sed -i 's/GET, POST]/GET, POST, DELETE]/' rules.yaml")?;
    edit.check_lines(&[])?;

    let summary = shell.show(
        "nova-policy bundle build --rules rules.yaml --workloads placements.yaml\n\
         --node node-1 --key signing.pem --key-id lab --output bundle.tar.gz",
    )?;
    let (revision, _) = summary.0.split_once(':').context("expected a revision")?;

    wait_for("the new bundle", WAIT_TIMEOUT, || {
        let policy = node.supervisor_cli(&["policy", "--json"])?;
        let policy: Value = serde_json::from_str(&policy)?;
        ensure!(policy["revision"] == revision, "the active policy is {policy}");
        Ok(())
    })
}

fn exploit(node: &LabNode, shell: &Shell) -> anyhow::Result<()> {
    let response = shell.show("in-web curl -sS 'http://orders/v1/orders/42?exec=/bin/sh'")?;
    response.check_line(&["/bin/sh", "Operation not permitted"])?;

    let record = wait_for_denial("reason", "program_not_listed", || node.syscalls.audit_records())?;
    let id = record["id"].as_str().context("the record has no ID")?;

    let replay = shell.show(&format!("nova-syscall-supervisor replay {id}\n--socket ../syscalls/syscalls.sock"))?;
    replay.check_line(&["orders.shop: execve"])?;
    replay.check_line(&["then", "deny", "program_not_listed"])
}

/// Waits until an audit log has a denial whose `field` is `value`.
fn wait_for_denial(field: &str, value: &str, read: impl Fn() -> anyhow::Result<Vec<Value>>) -> anyhow::Result<Value> {
    wait_for("the audit record", WAIT_TIMEOUT, || {
        let mut denials = read()?.into_iter().filter(|record| record["verdict"] == "deny");
        denials.find(|record| record[field] == value).with_context(|| format!("no denial has the {field} {value}"))
    })
}
