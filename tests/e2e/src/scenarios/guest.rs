//! Scenario for the facilities inside a guest: static dependencies, egress sockets and ping.

use std::time::Duration;

use anyhow::{Context, bail};
use nova_programs::talk::Step;
use nova_programs::tcp_first::GREETING;
use serde_json::Value;

use super::egress::str_field;
use super::{Checks, Scenario, SharedState};
use crate::lab::artifacts::GuestKind;
use crate::lab::files::X;
use crate::lab::net::{STRIPE_IP, TCP_FIRST_IP};
use crate::lab::node::LabNode;
use crate::lab::wait_for;

const SCRIPT_TIMEOUT: Duration = Duration::from_secs(60);
const AUDIT_TIMEOUT: Duration = Duration::from_secs(60);
const EGRESS_SOCKET_DIR: &str = "/run/nova/egress";

pub(super) const GUEST_FACILITIES: Scenario = Scenario {
    id: 15,
    title: "x: two dependencies on port 443, egress sockets, ping",
    expected: "service-a and db respond, b is denied; only the allowed address replies to ping; root owns the sockets",
    run: guest_facilities,
};

fn guest_facilities(node: &mut LabNode, checks: &mut Checks, _: &mut SharedState) -> anyhow::Result<()> {
    check_dependencies(node, checks)?;
    check_egress_sockets(node, checks)?;
    check_container_environment(node, checks)?;
    check_ping(node, checks)
}

/// Checks the parts of the environment that containerized programs expect.
fn check_container_environment(node: &LabNode, checks: &mut Checks) -> anyhow::Result<()> {
    if node.kind == GuestKind::Process {
        return Ok(());
    }

    // This command's stdout is a pipe. Its parent is the app, whose stdout is the console.
    let script = "echo ok > /dev/stdout && echo ok > /proc/$PPID/fd/1 && ulimit -Hn && echo $HOME && ls -d \
         /run/from-image && cat /proc/sys/kernel/ctrl-alt-del";
    let output = node.guest(X).exec(&["sh", "-c", script], b"", SCRIPT_TIMEOUT)?;
    let lines: Vec<&str> = output.stdout.lines().collect();
    let ok = lines == ["ok", "524288", "/tmp", "/run/from-image", "0"];

    checks.record(
        format!("stdout, open file limit, home, image directory, Ctrl-Alt-Del: {} {}", lines.join(" "), output.stderr),
        ok,
    );

    Ok(())
}

fn check_dependencies(node: &LabNode, checks: &mut Checks) -> anyhow::Result<()> {
    let hosts = node.guest(X).exec(&["cat", "/etc/hosts"], b"", SCRIPT_TIMEOUT)?.stdout;
    checks.record("hosts", hosts.contains("127.0.1.1 service-a.t.nova\n127.0.1.2 b.t.nova\n"));
    check_get(node, checks, "tcp:127.0.1.1:443", "/v1/orders/15")?;

    let denied = node.guest(X).run_script(
        "tcp:127.0.1.2:443",
        &[Step::Send(request("b.t.nova:443", "/")), Step::ReadAll],
        SCRIPT_TIMEOUT,
    )?;

    checks.record(format!("b: {} bytes, {}", denied.received.len(), denied.end), denied.received.is_empty());
    let record =
        wait_for_egress_record(node, |record| record["dest_host"] == "b.t.nova" && record["dest_port"] == 443)?;
    checks.record(format!("b: {}", str_field(&record, "reason")), record["reason"] == "no_grant");
    Ok(())
}

fn check_egress_sockets(node: &LabNode, checks: &mut Checks) -> anyhow::Result<()> {
    let socket_address = |name: &str| format!("unix:{EGRESS_SOCKET_DIR}/{name}");
    check_get(node, checks, &socket_address("service-a.t.nova_443.sock"), "/v1/orders/15")?;
    check_get(node, checks, &socket_address("egress.sock"), "http://service-a.t.nova/v1/orders/15")?;
    let db = socket_address("db.example.net_5432.sock");
    let outcome = node.guest(X).run_script(&db, &[Step::ReadUntil(GREETING.to_owned())], SCRIPT_TIMEOUT)?;
    checks.record("db greeting received", outcome.received.contains(GREETING));

    if node.kind == GuestKind::Microvm {
        let remove =
            node.guest(X).exec(&["rm", "-f", &format!("{EGRESS_SOCKET_DIR}/egress.sock")], b"", SCRIPT_TIMEOUT)?;
        checks.record("x cannot remove a socket", remove.exit.is_some_and(|code| code != 0));
    }

    Ok(())
}

fn check_get(node: &LabNode, checks: &mut Checks, to: &str, target: &str) -> anyhow::Result<()> {
    let script = [Step::Send(request("service-a.t.nova", target)), Step::ReadAll];
    let outcome = node.guest(X).run_script(to, &script, SCRIPT_TIMEOUT)?;
    let status = outcome.received.get(9..12).unwrap_or(&outcome.end);
    checks.record(format!("{to}: {status}"), status == "200");
    Ok(())
}

fn request(host: &str, target: &str) -> String {
    format!("GET {target} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n")
}

fn check_ping(node: &LabNode, checks: &mut Checks) -> anyhow::Result<()> {
    let (interfaces, replied) = probe(node, STRIPE_IP)?;
    if !interfaces.iter().any(|interface| interface["name"] == "tun0") {
        // Process guests use the host's TUN device, which unprivileged users cannot always open.
        checks.record("no tun0, so no pings", node.kind == GuestKind::Process);
        return Ok(());
    }

    checks.record(format!("replies without a grant: {}", replied.len()), replied.is_empty());
    let replied = wait_for("a ping reply", SCRIPT_TIMEOUT, || match probe(node, TCP_FIRST_IP)?.1 {
        replied if replied.is_empty() => bail!("no reply"),
        replied => Ok(replied),
    })?;

    checks.record(format!("replies: {}", replied.join(", ")), replied == [format!("ping {TCP_FIRST_IP}")]);
    for (to, reason, rule) in [(TCP_FIRST_IP, "rule", "x-pings-db"), (STRIPE_IP, "no_grant", "")] {
        let record =
            wait_for_egress_record(node, |record| record["input"]["icmp"] == "echo" && record["dest_host"] == to)?;
        checks.record(
            format!("{to}: {}", str_field(&record, "reason")),
            record["reason"] == reason && str_field(&record, "rule") == rule && record["workload"] == X.id,
        );
    }

    if node.kind == GuestKind::Microvm {
        let summary = wait_for("replies to all pings", SCRIPT_TIMEOUT, || {
            let ping = node.guest(X).exec(
                &["ping", "-c", "2", "-W", "20", "-s", "1000", TCP_FIRST_IP],
                b"",
                SCRIPT_TIMEOUT,
            )?;

            let summary = ping.stdout.lines().find(|line| line.contains("packets")).unwrap_or(&ping.stderr);
            // A late reply counts as lost.
            if summary.contains(" 0% packet loss") { Ok(summary.to_owned()) } else { bail!("{summary}") }
        })?;
        checks.record(summary, true);
    }

    Ok(())
}

/// Pings `to` from x. Returns the guest's interfaces and the pings that got a reply.
fn probe(node: &LabNode, to: &str) -> anyhow::Result<(Vec<Value>, Vec<String>)> {
    let output = node.guest(X).exec(&["nova-lab", "probe", "--ping", to], b"", SCRIPT_TIMEOUT)?;
    let probe: Value = serde_json::from_str(&output.stdout).context(output.stderr)?;
    let attempts = probe["attempts"].as_array().context("attempts")?;
    let replied =
        attempts.iter().filter(|attempt| attempt["out"] == true).map(|attempt| str_field(attempt, "name")).collect();
    Ok((probe["interfaces"].as_array().context("interfaces")?.clone(), replied))
}

/// Waits for the first egress request record that satisfies `predicate`.
fn wait_for_egress_record(node: &LabNode, predicate: impl Fn(&Value) -> bool) -> anyhow::Result<Value> {
    wait_for("an audit record", AUDIT_TIMEOUT, || {
        let is_match =
            |record: &&Value| record["direction"] == "egress" && record["kind"] == "request" && predicate(record);
        match node.audit_records()?.iter().find(is_match) {
            Some(record) => Ok(record.clone()),
            None => bail!("no matching record"),
        }
    })
}
