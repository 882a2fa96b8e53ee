//! The way of [`web`] from an app that nobody has approved to one that serves under its profile, step by step as an operator goes it.

use std::fs;
use std::time::Duration;

use anyhow::bail;

use super::files::{self, RULES, WEB, X};
use super::guest::Curl;
use super::node::Node;
use super::{wait_for, web};

const PROMPT: Duration = Duration::from_secs(60);
/// The last calls of an answer, which every recording must have.
const LAST_CALLS: [&str; 2] = ["sendto", "shutdown"];

/// From the log to a signed profile: one person proposes, two approve, the release key signs.
const MAKE_PROFILE: &str = "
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
pub fn place(node: &Node) -> anyhow::Result<String> {
    let placements = files::placements(node.kind, node.identities.trust_domain()) + &web::placement()?;
    fs::write(node.run.join("node/placements.yaml"), placements)?;
    node.publish(&format!("{RULES}{}", web::RULE))?;
    wait_for("the node agent's word about web", PROMPT, || {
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
pub fn record(node: &mut Node) -> anyhow::Result<()> {
    node.syscalls.run(true)?;
    start(node)
}

/// Makes a profile of what was recorded, and starts the app under it on a node that records no more.
///
/// # Errors
/// When a step fails, with what it printed.
pub fn enforce(node: &mut Node) -> anyhow::Result<()> {
    wait_for("the recording", PROMPT, || {
        let lines = node.syscalls.audit()?;
        let missing = LAST_CALLS.iter().find(|call| !lines.iter().any(|line| line["call"] == **call));
        missing.map_or(Ok(()), |call| bail!("no {call} yet"))
    })?;
    node.syscalls.shell(MAKE_PROFILE)?;
    node.syscalls.run(false)?;
    start(node)
}

/// What x gets of it: its answer to `code`, or the list of its files.
///
/// # Errors
/// When x's guest cannot be reached.
pub fn ask(node: &Node, code: Option<&str>) -> anyhow::Result<Curl> {
    let url = format!("http://{}/", WEB.host());
    match code {
        Some(code) => node.guest(X).curl(&["--data-binary", code, url.as_str()]),
        None => node.guest(X).curl(&[url.as_str()]),
    }
}

fn start(node: &mut Node) -> anyhow::Result<()> {
    node.novalet(&["restart", WEB.pod])?;
    node.wait_until_these_serve(&[WEB])
}
