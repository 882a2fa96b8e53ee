//! The operator workflow that takes [`web`] from having no syscall profile to serving under an approved one.

use std::fs;
use std::time::Duration;

use anyhow::bail;

use super::files::{self, RULES, WEB, X};
use super::guest::CurlResponse;
use super::node::LabNode;
use super::{wait_for, web};

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// The final syscalls of a response. The recording is complete once it contains them.
const FINAL_SYSCALLS: [&str; 2] = ["sendto", "shutdown"];

/// Turns the recorded log into a signed profile: a proposal, two approvals, then a signature with the release key.
const BUILD_PROFILE_SCRIPT: &str = "
nova-policy keygen --output olga.pem --public owners.json --key-id olga
nova-policy keygen --output sven.pem --public security.json --key-id sven
nova-policy profile propose --log syscalls.jsonl --workload web --output web.json
nova-policy profile approve web.json --role owner --key olga.pem --key-id olga --output by-owner.json
nova-policy profile approve web.json --role security --key sven.pem --key-id sven --output by-security.json
nova-policy profile sign web.json --approval by-owner.json --approval by-security.json --owners owners.json \
 --security security.json --key ../node/signing.pem --key-id lab --output profiles/web.json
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
    restart_app(node)
}

/// Builds a profile from the recording, turns recording off and restarts the app under the profile.
pub fn enforce(node: &mut LabNode) -> anyhow::Result<()> {
    wait_for("the recording", WAIT_TIMEOUT, || {
        let records = node.syscalls.audit_records()?;
        let missing = FINAL_SYSCALLS.iter().find(|syscall| !records.iter().any(|entry| entry["call"] == **syscall));
        missing.map_or(Ok(()), |syscall| bail!("{syscall} has not been recorded"))
    })?;

    node.syscalls.shell(BUILD_PROFILE_SCRIPT)?;
    node.syscalls.start(false)?;
    restart_app(node)
}

/// Sends a request from x to the app. Returns the output of running `code`, or a directory listing if it is `None`.
pub fn request(node: &LabNode, code: Option<&str>) -> anyhow::Result<CurlResponse> {
    let url = format!("http://{}/", WEB.host());
    match code {
        Some(code) => node.guest(X).curl(&["--data-binary", code, url.as_str()]),
        None => node.guest(X).curl(&[url.as_str()]),
    }
}

fn restart_app(node: &mut LabNode) -> anyhow::Result<()> {
    node.agent_cli(&["restart", WEB.pod])?;
    node.wait_for_workloads(&[WEB])
}
