//! Operator scenarios: explaining a denial, changing a rule and draining an endpoint.

use std::fs;
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context, bail};
use nova_programs::talk::{ScriptOutcome, Step};

use super::egress::check_denied;
use super::{Checks, Scenario, SharedState};
use crate::lab::artifacts::GuestKind;
use crate::lab::files::{A, RULE_X_TO_B, RULES, X};
use crate::lab::guest::{EXEC_TIMEOUT, Guest, PROXY};
use crate::lab::node::LabNode;
use crate::lab::wait_for;

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) const REPLAY: Scenario = Scenario {
    id: 10,
    title: "nova-supervisor replay <decision ID from scenario 3>",
    expected: "lists the candidate rules and the condition that each one failed",
    run: replay,
};

fn replay(node: &mut LabNode, checks: &mut Checks, state: &mut SharedState) -> anyhow::Result<()> {
    let id = state.denial_id.as_deref().context("scenario 3 did not record a decision ID")?;
    let text = node.supervisor_cli(&["replay", id])?;
    let (candidates, tests) = failed_tests(node, id)?;
    checks.record(format!("candidates {}", candidates.join(", ")), !candidates.is_empty());
    checks.record(format!("failed: {}", tests.join(", ")), !tests.is_empty());
    checks.record("the text output lists them too", candidates.iter().all(|rule| text.contains(rule.as_str())));
    Ok(())
}

/// Returns the candidate rule IDs and their failed conditions, from `replay --json`.
fn failed_tests(node: &LabNode, id: &str) -> anyhow::Result<(Vec<String>, Vec<String>)> {
    let json: serde_json::Value = serde_json::from_str(&node.supervisor_cli(&["replay", id, "--json"])?)?;
    let rules = json["then"]["rules"].as_array().context("no rules in the replay")?;

    let mut candidates = Vec::new();
    let mut tests = Vec::new();
    for rule in rules {
        let name = rule["rule"].as_str().context("rule")?;
        candidates.push(name.to_owned());

        for test in rule["tests"].as_array().context("tests")?.iter().filter(|test| test["ok"] == false) {
            tests.push(format!(
                "{name}: {} expected {} got {}",
                test["test"].as_str().unwrap_or("?"),
                test["expected"],
                test["actual"]
            ));
        }
    }

    Ok((candidates, tests))
}

pub(super) const RULE_CHANGE: Scenario = Scenario {
    id: 11,
    title: "a rule allowing x to call b is published, then revoked",
    expected: "the request of scenario 3 succeeds without a restart and replay's verdict changes; revocation \
         closes the open connection",
    run: rule_change,
};

fn rule_change(node: &mut LabNode, checks: &mut Checks, state: &mut SharedState) -> anyhow::Result<()> {
    let id = state.denial_id.clone().context("scenario 3 did not record a decision ID")?;
    let pid = node.supervisor_pid();
    let before = current_verdict(node, &id)?;
    node.publish_rules(&format!("{RULES}{RULE_X_TO_B}"))?;

    let x = node.guest(X);
    let response = wait_for("x reaches b", WAIT_TIMEOUT, || {
        let response = x.curl(&["http://b.t.nova/v1/things"])?;
        if response.status == 200 { Ok(response) } else { bail!("{}", response.status) }
    })?;

    checks.record(format!("published: {}", response.status), response.status == 200);
    let after = current_verdict(node, &id)?;
    checks.record(format!("replay verdict: {before} before, {after} after"), before == "deny" && after == "allow");
    let in_flight = start_slow_request(&x, "http://b.t.nova/v1/slow?s=90", "b.t.nova")?;
    node.publish_rules(RULES)?;

    let outcome = in_flight.join().map_err(|_| anyhow::anyhow!("request thread panicked"))??;
    let completed = outcome.received.contains("piece 9");
    checks.record(
        format!("revoked: the open connection ended with {} after {} pieces", outcome.end, count_pieces(&outcome)),
        !completed && count_pieces(&outcome) > 0 && outcome.end != "timeout",
    );

    check_denied(checks, &x.curl(&["http://b.t.nova/v1/things"])?);
    checks.record("no restart", node.check_alive().is_ok() && node.supervisor_pid() == pid);
    Ok(())
}

fn current_verdict(node: &LabNode, id: &str) -> anyhow::Result<String> {
    let json: serde_json::Value = serde_json::from_str(&node.supervisor_cli(&["replay", id, "--json"])?)?;
    Ok(json["now"]["verdict"].as_str().context("no verdict in the replay")?.to_owned())
}

pub(super) const DRAIN: Scenario = Scenario {
    id: 12,
    title: "service-a's endpoint is drained and removed",
    expected: "the open request completes, new connections are refused, then the address is unreachable; a microVM \
         exits on its own",
    run: drain,
};

fn drain(node: &mut LabNode, checks: &mut Checks, _: &mut SharedState) -> anyhow::Result<()> {
    let in_flight =
        start_slow_request(&node.guest(X), "http://service-a.t.nova/v1/orders/slow?s=10", "service-a.t.nova")?;
    let address = format!("{}:443", A.ip).parse()?;
    let refused = std::thread::scope(|scope| {
        let node = &*node;
        let draining = scope.spawn(|| node.agent_cli(&["drain", A.pod]));

        // Once the drain starts, new connections are refused while the open request continues.
        let refused = wait_for("new connections are refused", WAIT_TIMEOUT, || {
            let outcome = node.net.run_script_from_outside(address, &[], Duration::from_secs(3))?;
            // A connection in flight when the listener closes is reset. All later ones are refused.
            if outcome.end.contains("refused") { Ok(outcome.end) } else { bail!("{}", outcome.end) }
        });

        let still_open = !in_flight.is_finished();
        draining.join().map_err(|_| anyhow::anyhow!("drain thread panicked"))??;
        refused.map(|end| (end, still_open))
    })?;

    let outcome = in_flight.join().map_err(|_| anyhow::anyhow!("request thread panicked"))??;
    checks.record(format!("open request: {} of 10 pieces", count_pieces(&outcome)), count_pieces(&outcome) == 10);
    checks.record(format!("new connection during the drain: {}", refused.0), refused.1);
    let outcome = node.net.run_script_from_outside(address, &[], Duration::from_secs(4))?;
    checks.record(format!("afterwards: {}", outcome.end), !outcome.connected && !outcome.end.contains("refused"));

    if node.kind == GuestKind::Microvm {
        // QEMU logs the signal if it was killed.
        let qemu_log = fs::read_to_string(node.run_dir.join("novalet/pods").join(A.pod).join("qemu.log"))?;
        checks.record(format!("QEMU log: {:?}", qemu_log.trim()), !qemu_log.contains("terminating on signal"));
    }

    Ok(())
}

/// Starts a streaming request through x's proxy on another thread, and returns once the first piece of the response has
/// arrived.
fn start_slow_request(x: &Guest, url: &str, host: &str) -> anyhow::Result<JoinHandle<anyhow::Result<ScriptOutcome>>> {
    let marker = format!("/tmp/begun-{host}");
    let script = [
        Step::Send(format!("GET {url} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n")),
        Step::ReadUntil("piece 0".into()),
        Step::MakeFile(marker.clone().into()),
        Step::ReadAll,
    ];

    let guest = x.clone();
    let in_flight = std::thread::spawn(move || guest.run_script(PROXY, &script, EXEC_TIMEOUT));

    wait_for("the slow response has started", WAIT_TIMEOUT, || {
        match x.exec(&["cat", &marker], b"", EXEC_TIMEOUT)?.exit {
            Some(0) => Ok(()),
            _ => bail!("marker file does not exist"),
        }
    })?;

    Ok(in_flight)
}

fn count_pieces(outcome: &ScriptOutcome) -> usize {
    outcome.received.matches("piece ").count()
}
