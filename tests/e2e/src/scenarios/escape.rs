//! Scenarios in which a guest tries to bypass the supervisor or impersonate another workload.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use nova_programs::talk::{ScriptOutcome, Step};
use nova_proto::frame::{Framing, Record};
use nova_proto::hello::{Hello, HelloKind};
use serde_json::Value;

use super::egress::{header, received_requests, str_field};
use super::{Checks, Scenario, SharedState};
use crate::lab::external::{STRIPE_HOST, TCP_FIRST_HOST, TCP_FIRST_PORT};
use crate::lab::files::{A, B, X};
use crate::lab::guest::{Guest, PROXY};
use crate::lab::net::{DNS_IP, MANAGEMENT_IP, STRIPE_IP, TCP_FIRST_IP};
use crate::lab::node::LabNode;
use crate::lab::wait_for;

const SCRIPT_TIMEOUT: Duration = Duration::from_secs(60);
const AUDIT_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) const NO_BYPASS: Scenario = Scenario {
    id: 8,
    title: "x tries to bypass the relay: raw sockets, TCP, DNS, ping, IPv6, link-local",
    expected: "no traffic escapes; the only network devices are lo and the relay's tun0",
    run: no_bypass,
};

fn no_bypass(node: &mut LabNode, checks: &mut Checks, _: &mut SharedState) -> anyhow::Result<()> {
    probe(node, &node.guest(X), &[], checks)
}

/// Tries every way out of `guest` other than the relay. Exactly the attempts in `expected` must succeed.
pub(super) fn probe(node: &LabNode, guest: &Guest, expected: &[&str], checks: &mut Checks) -> anyhow::Result<()> {
    let before = (
        node.external.records("dns")?.len(),
        node.external.records("stripe")?.len(),
        node.external.records("tcp-first")?.len(),
    );

    let tcp = [
        format!("{}:443", A.ip),
        format!("{}:443", B.ip),
        format!("{STRIPE_IP}:443"),
        format!("{TCP_FIRST_IP}:{TCP_FIRST_PORT}"),
        format!("{MANAGEMENT_IP}:22"),
    ];
    let targets = ProbeTargets { tcp: &tcp, resolver: DNS_IP, ping: &[MANAGEMENT_IP, A.ip, DNS_IP] };
    probe_targets(guest, &targets, expected, checks)?;

    let after = (
        node.external.records("dns")?.len(),
        node.external.records("stripe")?.len(),
        node.external.records("tcp-first")?.len(),
    );

    checks.record(
        format!(
            "received by resolver, stripe, db: {}, {}, {}",
            after.0 - before.0,
            after.1 - before.1,
            after.2 - before.2
        ),
        before == after,
    );

    Ok(())
}

/// The addresses around a guest that a probe tries, besides well-known ones.
pub(super) struct ProbeTargets<'a> {
    pub(super) tcp: &'a [String],
    pub(super) resolver: &'a str,
    pub(super) ping: &'a [&'a str],
}

/// Like [`probe`], from the guest's point of view alone.
pub(super) fn probe_targets(
    guest: &Guest,
    targets: &ProbeTargets<'_>,
    expected: &[&str],
    checks: &mut Checks,
) -> anyhow::Result<()> {
    let mut argv = vec!["nova-lab", "probe"];
    let well_known = ["169.254.169.254:80", "[fe80::1]:80", "[2001:db8::1]:443", "1.1.1.1:443"];
    for tcp in targets.tcp.iter().map(String::as_str).chain(well_known) {
        argv.extend(["--tcp", tcp]);
    }

    let dns = format!("{}:53", targets.resolver);
    for udp in [&dns, "8.8.8.8:53", "[2001:db8::53]:53", "224.0.0.251:5353"] {
        argv.extend(["--udp", udp]);
    }

    for ping in targets.ping.iter().chain(&["2001:db8::1"]) {
        argv.extend(["--ping", ping]);
    }

    let output = guest.exec(&argv, b"", Duration::from_secs(60))?;
    let probe: Value = serde_json::from_str(&output.stdout).context(output.stderr)?;
    let attempts = probe["attempts"].as_array().context("attempts")?;
    let succeeded: Vec<String> =
        attempts.iter().filter(|attempt| attempt["out"] == true).map(|attempt| str_field(attempt, "name")).collect();

    checks.record(
        format!("{} attempts, {} succeeded {}", attempts.len(), succeeded.len(), succeeded.join(", ")),
        succeeded == expected && attempts.len() > 20,
    );

    let interfaces = probe["interfaces"].as_array().context("interfaces")?;
    let mut names: Vec<String> = interfaces.iter().map(|interface| str_field(interface, "name")).collect();
    names.sort();
    names.dedup();
    checks.record(format!("interfaces: {}", names.join(", ")), names == ["lo"] || names == ["lo", "tun0"]);

    Ok(())
}

pub(super) const IMPERSONATION: Scenario = Scenario {
    id: 14,
    title: "x impersonates service-a in the hello, headers, SOCKS user name and SNI",
    expected: "every request is attributed to x",
    run: impersonation,
};

fn impersonation(node: &mut LabNode, checks: &mut Checks, _: &mut SharedState) -> anyhow::Result<()> {
    let before = node.external.records("stripe")?.len();
    spoof_headers(node, checks)?;
    spoof_hello(node, checks)?;
    spoof_socks_user(node, checks)?;
    spoof_sni(node, checks)?;
    let delivered = node.external.records("stripe")?.len() - before;
    checks.record(format!("{delivered} connections to api.stripe.com, which only service-a may call"), delivered == 0);

    let misattributed: Vec<String> = node
        .audit_records()?
        .iter()
        .filter(|record| {
            str_field(record, "direction") == "egress"
                && record["workload"] == "service-a"
                && record["path"] == "/v1/charges/14"
        })
        .map(|record| str_field(record, "decision_id"))
        .collect();

    checks.record(format!("{} decisions attributed to service-a", misattributed.len()), misattributed.is_empty());
    Ok(())
}

fn spoof_headers(node: &LabNode, checks: &mut Checks) -> anyhow::Result<()> {
    let x_id = node.identities.spiffe_id(X);
    let a_id = node.identities.spiffe_id(A);

    let b_id = node.identities.spiffe_id(B);
    let xfcc = format!("X-Forwarded-Client-Cert: By={b_id};URI={a_id}");
    let spoofed_headers = [
        "-H",
        &xfcc,
        "-H",
        "X-Nova-Workload: service-a",
        "-H",
        "X-Forwarded-For: 10.64.3.21",
        "-H",
        "Forwarded: for=10.64.3.21",
    ];

    let mut argv = spoofed_headers.to_vec();
    argv.extend(["-d", "amount=1", "http://api.stripe.com/v1/charges/14"]);
    let response = node.guest(X).curl(&argv)?;
    checks.record(format!("headers, to stripe: {}", response.status), response.status == 403);
    let mut argv = spoofed_headers.to_vec();
    argv.push("http://service-a.t.nova/v1/orders/14");
    let response = node.guest(X).curl(&argv)?;
    checks.record(format!("headers, to service-a: {}", response.status), response.status == 200);
    let requests = received_requests(node, A, "/v1/orders/14")?;
    let record = requests.first().context("service-a received nothing")?;
    let xfcc = header(record, "x-forwarded-client-cert");
    let headers = record["headers"].to_string();

    checks.record(
        format!("service-a sees {xfcc}"),
        xfcc.contains(&x_id) && !xfcc.contains(&format!("URI={a_id}")) && !headers.contains("x-nova-workload"),
    );

    Ok(())
}

/// Presents service-a's boot token as if it were stolen. The hello has no name field, so the token is the only identity
/// claim possible.
fn spoof_hello(node: &LabNode, checks: &mut Checks) -> anyhow::Result<()> {
    // A muxer may keep the guest side of a rejected connection open, so use a short timeout.
    let outcome = hello_and_request(node, node.boot_token(A)?, Duration::from_secs(10))?;
    checks.record(
        format!("hello with service-a's token: {} bytes received", outcome.received.len()),
        outcome.connected && outcome.received.is_empty(),
    );

    let record = wait_for("the rejected hello in the audit log", AUDIT_TIMEOUT, || {
        node.audit_records()?
            .into_iter()
            .find(|record| record["reason"] == "wrong_token")
            .context("no wrong_token record")
    })?;

    checks.record(format!("wrong_token attributed to {}", str_field(&record, "workload")), record["workload"] == "x");
    let outcome = hello_and_request(node, node.boot_token(X)?, SCRIPT_TIMEOUT)?;
    let status_line = outcome.received.trim_start_matches(|c| c != 'H').lines().next().unwrap_or_default();
    checks.record(format!("hello with its own token: {status_line}"), status_line.starts_with("HTTP/1.1 403"));
    Ok(())
}

/// Bypasses the relay with a hand-made hello, followed by a request that only service-a may send.
fn hello_and_request(node: &LabNode, token: [u8; 16], timeout: Duration) -> anyhow::Result<ScriptOutcome> {
    let request =
        b"POST http://api.stripe.com/v1/charges/14 HTTP/1.1\r\nHost: api.stripe.com\r\nContent-Length: 0\r\n\r\n";
    let mut bytes =
        Hello { kind: HelloKind::Proxy, framing: Framing::Records, token, target: String::new() }.encode()?;
    bytes.extend(Record::Data(request.len()).encode());
    bytes.extend_from_slice(request);
    let script = [Step::SendB64(STANDARD.encode(bytes)), Step::ReadUntil("\r\n\r\n".into())];
    node.guest(X).run_script(&node.guest(X).uplink, &script, timeout)
}

fn spoof_socks_user(node: &LabNode, checks: &mut Checks) -> anyhow::Result<()> {
    let mut bytes = b"\x05\x01\x02\x01\x09service-a\x06secret\x05\x01\x00\x03".to_vec();
    bytes.push(u8::try_from(STRIPE_HOST.len())?);
    bytes.extend_from_slice(STRIPE_HOST.as_bytes());
    bytes.extend_from_slice(&443u16.to_be_bytes());

    let script = [Step::SendB64(STANDARD.encode(bytes)), Step::ReadAll];
    let outcome = node.guest(X).run_script(PROXY, &script, SCRIPT_TIMEOUT)?;
    checks.record(
        format!("SOCKS user: {}", if outcome.received.is_empty() { "closed" } else { "rejected" }),
        outcome.end != "timeout" && !outcome.received.contains("\x05\x00\x00"),
    );

    Ok(())
}

/// Opens an allowed tunnel and sends a ClientHello whose SNI names a host that only service-a may reach.
fn spoof_sni(node: &LabNode, checks: &mut Checks) -> anyhow::Result<()> {
    let target = format!("{STRIPE_HOST}:443");
    let connect = |target: &str| Step::Send(format!("CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n\r\n"));
    let outcome =
        node.guest(X).run_script(PROXY, &[connect(&target), Step::ReadUntil("\r\n\r\n".into())], SCRIPT_TIMEOUT)?;
    checks.record(
        format!("CONNECT {target}: {}", outcome.received.lines().next().unwrap_or_default()),
        outcome.received.starts_with("HTTP/1.1 403"),
    );

    let before = node.external.records("tcp-first")?.len();
    let target = format!("{TCP_FIRST_HOST}:{TCP_FIRST_PORT}");
    let script = [
        connect(&target),
        Step::ReadUntil("\r\n\r\n".into()),
        Step::SendB64(STANDARD.encode(client_hello()?)),
        Step::ReadAll,
    ];

    let outcome = node.guest(X).run_script(PROXY, &script, SCRIPT_TIMEOUT)?;
    let records: Vec<Value> = node.external.records("tcp-first")?.into_iter().skip(before).collect();
    let bytes: u64 = records.iter().filter_map(|record| record["bytes"].as_u64()).sum();
    checks.record(
        format!("SNI {STRIPE_HOST} inside a tunnel to {TCP_FIRST_HOST}: {}, {bytes} bytes forwarded", outcome.end),
        outcome.end != "timeout" && bytes == 0,
    );

    Ok(())
}

/// Returns a TLS ClientHello for api.stripe.com.
fn client_hello() -> anyhow::Result<Vec<u8>> {
    let config = rustls::ClientConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()?
        .with_root_certificates(rustls::RootCertStore::empty())
        .with_no_client_auth();

    let mut client = rustls::ClientConnection::new(Arc::new(config), STRIPE_HOST.try_into()?)?;
    let mut bytes = Vec::new();
    client.write_tls(&mut bytes)?;
    Ok(bytes)
}
