//! The way of [`web`] from an app that nobody has approved to one that serves under its profile, step by step as an operator goes it.

use std::fs;
use std::time::Duration;

use anyhow::bail;

use super::files::{self, RULES, WEB, X};
use super::guest::CurlResponse;
use super::node::LabNode;
use super::{wait_for, web};

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// The last calls of an answer, which every recording must have.
const FINAL_SYSCALLS: [&str; 2] = ["sendto", "shutdown"];

/// From the log to a signed profile: one person proposes, two approve, the release key signs.
const BUILD_PROFILE_SCRIPT: &str = "
nova-policy keygen --output olga.pem --public owners.json --key-id olga
nova-policy keygen --output sven.pem --public security.json --key-id sven
nova-policy profile propose --log syscalls.jsonl --workload web --output web.json
nova-policy profile approve web.json --role owner --key olga.pem --key-id olga --output by-owner.json
nova-policy profile approve web.json --role security --key sven.pem --key-id sven --output by-security.json
nova-policy profile sign web.json --approval by-owner.json --approval by-security.json --owners owners.json \
 --security security.json --key ../node/signing.pem --key-id lab --output profiles/web.json
";

/// Places it. What the node agent says of an app without a profile.
///
/// # Errors
/// When it does not refuse it.
pub fn place_without_profile(node: &LabNode) -> anyhow::Result<String> {
    let placements = files::placements_yaml(node.kind, node.identities.trust_domain()) + &web::placement()?;
    fs::write(node.run_dir.join("node/placements.yaml"), placements)?;
    node.publish_rules(&format!("{RULES}{}", web::RULE))?;
    wait_for("the node agent's word about web", WAIT_TIMEOUT, || {
        let pod = node.pod(WEB.pod)?;
        match (pod["phase"].as_str(), pod["reason"].as_str()) {
            (Some("failed"), Some(reason)) => Ok(reason.to_owned()),
            (phase, _) => bail!("it is {}", phase.unwrap_or("nowhere")),
        }
    })
}

/// Starts it on a node that records, and waits until it serves.
///
/// # Errors
/// When it does not.
pub fn record(node: &mut LabNode) -> anyhow::Result<()> {
    node.syscalls.start(true)?;
    restart_app(node)
}

/// Makes a profile of what was recorded, and starts the app under it on a node that records no more.
///
/// # Errors
/// When a step fails, with what it printed.
pub fn enforce(node: &mut LabNode) -> anyhow::Result<()> {
    wait_for("the recording", WAIT_TIMEOUT, || {
        let records = node.syscalls.audit_records()?;
        let missing = FINAL_SYSCALLS.iter().find(|syscall| !records.iter().any(|entry| entry["call"] == **syscall));
        missing.map_or(Ok(()), |syscall| bail!("no {syscall} yet"))
    })?;
    node.syscalls.shell(BUILD_PROFILE_SCRIPT)?;
    node.syscalls.start(false)?;
    restart_app(node)
}

/// What x gets of it: its answer to `code`, or the list of its files.
///
/// # Errors
/// When x's guest cannot be reached.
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
