//! The operator workflow that takes [`web`] from having no syscall profile to serving under an approved one.

use std::fs;
use std::time::Duration;

use anyhow::bail;

use super::files::{self, RULES, WEB, Workload, X};
use super::guest::CurlResponse;
use super::node::LabNode;
use super::{wait_for, web};

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// The final syscalls of a response. The recording is complete once it contains them.
const FINAL_SYSCALLS: [&str; 2] = ["sendto", "shutdown"];

/// Turns the log of `$workload` into a signed profile: a proposal, two approvals, then the release key's signature.
const BUILD_PROFILE_SCRIPT: &str = "
nova-policy keygen --output owner.pem --public owners.json --key-id owner
nova-policy keygen --output security.pem --public security.json --key-id security
nova-policy profile propose --log syscalls.jsonl --workload $workload --output $workload.json
nova-policy profile approve $workload.json --role owner --key owner.pem --key-id owner --output by-owner.json
nova-policy profile approve $workload.json --role security --key security.pem --key-id security --output by-security.json
nova-policy profile sign $workload.json --approval by-owner.json --approval by-security.json --owners owners.json \
 --security security.json --key ../node/signing.pem --key-id lab --output profiles/$workload.json
";

/// Places the workload without a profile and returns the node agent's reason for rejecting it.
///
/// # Errors
/// Fails if the agent does not reject it.
pub fn place_without_profile(node: &LabNode) -> anyhow::Result<String> {
    let placements = files::placements_yaml(node.kind, node.identities.trust_domain()) + &web::placement()?;
    fs::write(node.run_dir.join("node/placements.yaml"), placements)?;
    node.publish_rules(&format!("{RULES}{}", web::RULE))?;

    wait_for("the node agent has rejected web", WAIT_TIMEOUT, || {
        let pod = node.pod(WEB.pod)?;
        match (pod["phase"].as_str(), pod["reason"].as_str()) {
            (Some("failed"), Some(reason)) => Ok(reason.to_owned()),
            (phase, _) => bail!("phase is {}", phase.unwrap_or("unknown")),
        }
    })
}

/// Switches the node to recording mode, starts the app and waits until it serves.
pub fn record(node: &mut LabNode) -> anyhow::Result<()> {
    node.syscalls.start(true)?;
    restart_app(node, WEB)
}

/// Builds a profile from the recording, turns recording off and restarts the app under the profile.
pub fn enforce(node: &mut LabNode) -> anyhow::Result<()> {
    enforce_after(node, WEB, &FINAL_SYSCALLS)
}

/// Like [`enforce`], for any workload. Its recording is complete once it contains `final_syscalls`.
pub fn enforce_after(node: &mut LabNode, workload: Workload, final_syscalls: &[&str]) -> anyhow::Result<()> {
    wait_for("the recording", WAIT_TIMEOUT, || {
        let records = node.syscalls.audit_records()?;
        let missing = final_syscalls.iter().find(|syscall| !records.iter().any(|entry| entry["call"] == **syscall));
        missing.map_or(Ok(()), |syscall| bail!("{syscall} has not been recorded"))
    })?;

    node.syscalls.shell(&format!("workload={}{BUILD_PROFILE_SCRIPT}", workload.id))?;
    node.syscalls.start(false)?;
    restart_app(node, workload)
}

/// Sends a request from x to the app. Returns the output of running `code`, or a directory listing if it is `None`.
pub fn request(node: &LabNode, code: Option<&str>) -> anyhow::Result<CurlResponse> {
    let url = format!("http://{}/", WEB.host());
    match code {
        Some(code) => node.guest(X).curl(&["--data-binary", code, url.as_str()]),
        None => node.guest(X).curl(&[url.as_str()]),
    }
}

fn restart_app(node: &mut LabNode, workload: Workload) -> anyhow::Result<()> {
    node.agent_cli(&["restart", workload.pod])?;
    node.wait_for_workloads(&[workload])
}
