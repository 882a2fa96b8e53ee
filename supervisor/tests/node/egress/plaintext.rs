//! An app that relies on a rule to add TLS never has its plaintext forwarded by accident.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Command;
use std::sync::Arc;

use nova_bundle::VerifyKeys;
use nova_model::Table;
use nova_policy::compile::Compiled;
use nova_policy::review::{Approvals, BundleSigner, Gate, plaintext_warnings};
use nova_policy::rules::{Proposal, SourceText, parse_sources};
use nova_testkit::node::relay::TestRelay;
use nova_testkit::programs::{combined_output, package_dir};
use nova_testkit::{
    GuestStream, Node, NodeOptions, POD_X, Shared, Upstream, assert_fields, boot_token, client_hello, issue_cert,
    read_head, read_response, server_config, wait_until,
};
use rustls::{ServerConnection, StreamOwned};
use serde_json::{Value, json};
use strum::{EnumIter, IntoEnumIterator};

use super::paths::socks_connect;
use crate::credentials::support::{BEARER, write_secret};
use crate::names::support::start_echo;

/// The hosts are `api.DOMAIN`. Each has its own rules, so that one bundle tests several pairs.
const DOMAINS: [&str; 5] = ["a.test", "b.test", "c.test", "d.test", "e.test"];
const TLS_PORTS: [u16; 2] = [443, 8443];
const DEPENDENCY_HELLO: u8 = 2;
const SSH_BANNER: &[u8] = b"SSH-2.0-OpenSSH_9.2\r\n";

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, EnumIter)]
enum Hosts {
    Any,
    Domain,
    Named,
}

/// A rule that adds TLS, for the pods with `tier: pay`.
#[derive(Debug, Clone, Copy)]
struct SecureRule {
    hosts: Hosts,
    keys: &'static str,
}

/// A way to forward plaintext, for all pods.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Fallback {
    Rule { hosts: Hosts, kind: RuleKind, is_on_port_80: bool },
    AuditMode,
}

#[derive(Debug, Clone, Copy, PartialEq, EnumIter)]
enum RuleKind {
    Passthrough,
    TcpWithoutTls,
    HttpWithoutTls,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, EnumIter)]
enum Edit {
    /// The fallback is added and approved. The other edits start from the result, and are not approved.
    AddFallback,
    RemoveRule,
    RevokeCredential,
    AddCeiling,
    RelabelPod,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, EnumIter)]
enum Transport {
    UrlWithoutPort,
    Url,
    Connect,
    /// Transparent capture also reaches the supervisor in this way.
    Socks,
    Dependency,
    /// CONNECT, followed by a protocol other than HTTP.
    Stream,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Call {
    /// An index into [`DOMAINS`].
    domain: usize,
    port: u16,
    transport: Transport,
}

/// A node, and servers that accept both TLS and plaintext on every port.
struct Lab {
    node: Node,
    over_tls: Shared<BTreeSet<String>>,
    in_plaintext: Shared<BTreeSet<String>>,
    sent: usize,
    _servers: Vec<Upstream>,
}

impl Hosts {
    fn pattern(self, domain: &str) -> String {
        match self {
            Self::Any => "*".to_owned(),
            Self::Domain => format!("*.{domain}"),
            Self::Named => format!("api.{domain}"),
        }
    }
}

impl Fallback {
    fn all() -> Vec<Self> {
        let mut all = vec![Self::AuditMode];
        for hosts in Hosts::iter() {
            for kind in RuleKind::iter() {
                all.extend([false, true].map(|is_on_port_80| Self::Rule { hosts, kind, is_on_port_80 }));
            }
        }
        all
    }

    /// Returns whether "When plaintext can leave" in `docs/reference/rules.md` lists this case.
    fn may_forward(self, secure: SecureRule, edit: Edit, call: Call) -> bool {
        let has_lost_rule = matches!(edit, Edit::RemoveRule | Edit::RelabelPod);
        match self {
            Self::AuditMode => has_lost_rule && call.port != 443,
            Self::Rule { hosts, is_on_port_80: true, .. } => {
                call.port == 80 && (has_lost_rule || hosts > secure.hosts || secure.hosts == Hosts::Any)
            }
            _ if call.port == 80 => false,
            Self::Rule { kind: RuleKind::Passthrough, hosts, .. } => edit == Edit::RelabelPod && hosts == Hosts::Named,
            Self::Rule { .. } => true,
        }
    }
}

impl Call {
    fn all(domains: usize) -> Vec<Self> {
        let mut calls = Vec::new();
        for domain in 0..domains {
            calls.extend(Transport::iter().map(|transport| Self { domain, port: 80, transport }));
            for port in TLS_PORTS {
                let transports = [Transport::Url, Transport::Connect, Transport::Stream];
                calls.extend(transports.map(|transport| Self { domain, port, transport }));
            }
        }
        calls
    }
}

impl Lab {
    fn start() -> Self {
        let hosts = DOMAINS.iter().zip(81..).map(|(domain, n)| (format!("api.{domain}"), format!("NET.{n}")));
        let hosts: Vec<_> = hosts.collect();

        let dependency = |((host, _), n): (&(String, String), u8)| json!({"host": host, "port": 80, "guest_ip": format!("127.0.1.{n}")});
        let dependencies: Vec<_> = hosts.iter().zip(1..).map(dependency).collect();
        let endpoint = json!({"credentials": ["key", "mesh"], "dependencies": dependencies});

        let node = Node::start_with(NodeOptions {
            hosts,
            sections: "[credentials]\ndir = \"secrets\"\n".to_owned(),
            prepare: |dir, ca| {
                std::fs::create_dir(dir.join("secrets")).unwrap();
                write_secret(dir, "key", BEARER);
                std::fs::write(dir.join("roots.pem"), ca.certificate_pem()).unwrap();
            },
            env: vec![("SSL_CERT_FILE", "DIR/roots.pem")],
            audit: "denials_per_second = 1000000",
            log: "warn",
            ..NodeOptions::default().edit_endpoint("x", endpoint)
        });

        let mut lab =
            Self { node, over_tls: Arc::default(), in_plaintext: Arc::default(), sent: 0, _servers: Vec::new() };
        for (domain, n) in DOMAINS.iter().zip(81..) {
            let servers = [80, 443, 8443].map(|port| lab.start_server(domain, &lab.node.addr(n, port)));
            lab._servers.extend(servers);
        }
        lab
    }

    fn start_server(&self, domain: &str, address: &str) -> Upstream {
        let config = server_config(&issue_cert(&self.node.ca, "spiffe://web/api", &format!("api.{domain}")));
        let over_tls = Arc::clone(&self.over_tls);
        let in_plaintext = Arc::clone(&self.in_plaintext);

        Upstream::start(address, move |stream| {
            if !starts_with_tls(&stream) {
                return record_secret(stream, &in_plaintext);
            }

            let mut tls = StreamOwned::new(ServerConnection::new(Arc::clone(&config)).unwrap(), stream);
            record_secret(&mut tls, &over_tls);
            tls.conn.send_close_notify();
            let _ = tls.flush();
        })
    }

    /// Publishes what `gate` lets through.
    fn publish(&self, gate: &mut Gate, proposal: &Proposal, table: &Table, approvals: Approvals<'_>) {
        let review = gate.review(proposal, table, approvals);
        let table = Table { tenants: review.tenants, ..table.clone() };

        let data = Compiled::new(&review.rules, &table).node_data("node-1");
        self.node.publish_modified("[]", |published| published.clone_from(&data));
    }

    /// Makes a call, and returns the secret that it had.
    fn send(&mut self, Call { domain, port, transport }: Call) -> String {
        self.sent += 1;
        let secret = self.sent.to_string();
        let host = format!("api.{}", DOMAINS[domain]);
        let authority = format!("{host}:{port}");

        let start_line = match transport {
            Transport::UrlWithoutPort => format!("POST http://{host}/pay HTTP/1.1"),
            Transport::Url => format!("POST http://{authority}/pay HTTP/1.1"),
            Transport::Connect | Transport::Socks | Transport::Dependency => "POST /pay HTTP/1.1".to_owned(),
            Transport::Stream => "*2 AUTH".to_owned(),
        };
        let message = format!("{start_line}\r\nHost: {host}\r\nConnection: close\r\nx-card: {secret}\r\n\r\n");

        // A denied call may be closed at any point.
        if let Some(mut link) = self.open(transport, &host, port)
            && link.write_all(message.as_bytes()).is_ok()
        {
            let _ = link.read_remaining();
        }
        secret
    }

    fn open(&self, transport: Transport, host: &str, port: u16) -> Option<GuestStream> {
        if transport == Transport::Dependency {
            return Some(self.node.guest(POD_X).dial(DEPENDENCY_HELLO, boot_token(POD_X), &format!("{host}:{port}")));
        }

        let mut link = self.node.connect_proxy(POD_X);
        let is_open = match transport {
            Transport::Socks => socks_connect(&mut link, &[0], host, port).unwrap() == 0,
            Transport::Connect | Transport::Stream => {
                link.send(format!("CONNECT {host}:{port} HTTP/1.1\r\nHost: {host}:{port}\r\n\r\n"));
                read_head(&mut link).unwrap().starts_with("HTTP/1.1 200")
            }
            _ => true,
        };
        is_open.then_some(link)
    }

    fn leaves_over_tls(&mut self, call: Call) -> bool {
        let secret = self.send(call);
        self.over_tls.lock().unwrap().contains(&secret)
    }
}

fn starts_with_tls(stream: &TcpStream) -> bool {
    let mut first = [0];
    stream.peek(&mut first).is_ok() && first == [0x16]
}

fn record_secret(mut stream: impl Read + Write, secrets: &Shared<BTreeSet<String>>) {
    let Ok(head) = read_head(&mut stream) else { return };

    let head = head.to_ascii_lowercase();
    secrets.lock().unwrap().extend(head.lines().filter_map(|line| line.strip_prefix("x-card: ")).map(str::to_owned));
    let _ = stream.write_all(b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 0\r\n\r\n");
}

/// Returns the rules for the first domains, which get one of `secure` each.
fn proposal(secure: &[SecureRule], fallback: Option<Fallback>, edit: Edit) -> Proposal {
    let mut destinations = BTreeSet::new();
    for (rule, domain) in secure.iter().zip(DOMAINS) {
        if edit != Edit::RemoveRule {
            destinations
                .extend(TLS_PORTS.map(|port| ("labels: {tier: pay}", rule.hosts.pattern(domain), port, rule.keys)));
        }

        if let Some(Fallback::Rule { hosts, kind, is_on_port_80 }) = fallback {
            let keys = match kind {
                RuleKind::Passthrough => "",
                RuleKind::TcpWithoutTls => "tls: none",
                RuleKind::HttpWithoutTls => "http: {}, tls: none",
            };
            let ports = if is_on_port_80 { &[80][..] } else { &TLS_PORTS };
            destinations.extend(ports.iter().map(|port| ("workload: '*'", hosts.pattern(domain), *port, keys)));
        }
    }

    let mut text = String::new();
    if edit != Edit::RevokeCredential {
        let hosts = DOMAINS.map(|domain| format!("api.{domain}")).join(", ");
        let keys = format!("tenant: t, hosts: [{hosts}], owner: o");
        text += &format!("credentials: [{{name: key, form: bearer, {keys}}}, {{name: mesh, form: svid, {keys}}}]\n");
    }

    text += "rules:\n";
    for (from, host, port, keys) in destinations {
        let id = format!("{}-{}-{port}", &from[..5], host.replace('*', "any").replace('.', "-"));
        text +=
            &format!("- {{id: {id}, tenant: t, from: {{{from}}}, to: {{external: '{host}', port: {port}}}, {keys}}}\n");
    }

    let proposal = parse_sources(&[SourceText { file: "rules.yaml", text: &text }], true, &|_| Ok(Vec::new()));
    assert!(proposal.report.is_empty() || edit == Edit::RevokeCredential, "{}", proposal.report);
    proposal
}

fn table(fallback: Option<Fallback>, edit: Edit) -> Table {
    let mut settings = json!({"audit": fallback == Some(Fallback::AuditMode)});
    if edit == Edit::AddCeiling {
        settings["ceilings"] = json!([{"name": "c", "deny": [{"external": "*", "ports": [443]}]}]);
    }

    let labels = json!({"tier": if edit == Edit::RelabelPod { "other" } else { "pay" }});
    let pod =
        json!({"workload_id": "x", "tenant": "t", "pod_uid": POD_X, "workload_ip": "10.64.0.11", "labels": labels});
    nova_model::parse("endpoints.yaml", &json!({"endpoints": [pod], "tenants": {"t": settings}}).to_string()).unwrap()
}

/// Checks every fallback, edit and call with each of `secure`.
fn assert_no_downgrade(secure: &[SecureRule]) {
    let mut lab = Lab::start();
    let no_keys = VerifyKeys::default();
    let unapproved = Approvals::Signed { approvals: &[], approvers: &no_keys, signer: BundleSigner::Keys(&no_keys) };

    let alone = proposal(secure, None, Edit::AddFallback);
    lab.publish(&mut Gate::new("test"), &alone, &table(None, Edit::AddFallback), Approvals::NotRequired);

    let mut calls = Call::all(secure.len());
    calls.retain(|call| {
        let has_tls = lab.leaves_over_tls(*call);
        let is_allowed = call.transport != Transport::Stream || !secure[call.domain].keys.contains("http");
        assert_eq!(has_tls, is_allowed, "{:?} alone: {call:?}", secure[call.domain]);
        has_tls
    });

    let mut attempts = Vec::new();
    for fallback in Fallback::all() {
        let mut approved = Gate::new("test");
        for edit in Edit::iter() {
            let proposal = proposal(secure, Some(fallback), edit);
            let table = table(Some(fallback), edit);
            if edit == Edit::AddFallback {
                lab.publish(&mut approved, &proposal, &table, Approvals::NotRequired);
            } else {
                lab.publish(&mut approved.clone(), &proposal, &table, unapproved);
            }

            attempts.extend(calls.iter().map(|call| (lab.send(*call), fallback, edit, *call)));
        }
    }

    let in_plaintext = lab.in_plaintext.lock().unwrap();
    let mut leaking_edits = BTreeSet::new();
    for (_, fallback, edit, call) in attempts.into_iter().filter(|(secret, ..)| in_plaintext.contains(secret)) {
        let rule = secure[call.domain];
        assert!(fallback.may_forward(rule, edit, call), "{rule:?} beside {fallback:?}, {edit:?}: {call:?}");
        assert!(rule.keys.contains("intercept") || is_warned_of(rule, fallback), "{rule:?} beside {fallback:?}");
        leaking_edits.insert(edit);
    }

    // The servers do see the plaintext of the documented cases.
    assert_eq!(leaking_edits, Edit::iter().collect());
}

fn is_warned_of(rule: SecureRule, fallback: Fallback) -> bool {
    let rules = proposal(&[rule], Some(fallback), Edit::AddFallback).rules.rules;
    !plaintext_warnings(&rules, &table(Some(fallback), Edit::AddFallback).tenants).is_empty()
}

#[test]
#[ignore = "needs root (ports 80 and 443)"]
fn tls_never_becomes_plaintext() {
    assert_no_downgrade(&[
        SecureRule { hosts: Hosts::Named, keys: "http: {paths: [/pay]}, credential: key" },
        SecureRule { hosts: Hosts::Named, keys: "http: {}, credential: key, tls: intercept" },
        SecureRule { hosts: Hosts::Named, keys: "credential: mesh" },
        SecureRule { hosts: Hosts::Named, keys: "http: {}" },
        SecureRule { hosts: Hosts::Domain, keys: "http: {}" },
    ]);
}

#[test]
#[ignore = "needs root (ports 80 and 443)"]
fn tls_for_any_host_never_becomes_plaintext() {
    assert_no_downgrade(&[SecureRule { hosts: Hosts::Any, keys: "http: {}" }]);
}

#[test]
#[ignore = "needs root and interop tools (ports 80 and 443, Node.js)"]
fn node_fetch_gets_tls() {
    const SCRIPT: &str = "
        for (const [path, card] of [['/pay', 'first'], ['/other', 'second']]) {
            const response = await fetch('http://api.a.test' + path, {method: 'POST', headers: {'x-card': card}});
            console.log(response.status);
        }";

    let lab = Lab::start();
    let relay = TestRelay::start(lab.node.dir.path(), POD_X, &json!({}));
    let secure = [SecureRule { hosts: Hosts::Named, keys: "http: {paths: [/pay]}, credential: key" }];
    let wildcard = Fallback::Rule { hosts: Hosts::Any, kind: RuleKind::Passthrough, is_on_port_80: true };

    for (fallback, statuses) in
        [(None, "200\n403\n"), (Some(wildcard), "200\n403\n"), (Some(Fallback::AuditMode), "200\n200\n")]
    {
        let proposal = proposal(&secure, fallback, Edit::AddFallback);
        lab.publish(&mut Gate::new("test"), &proposal, &table(fallback, Edit::AddFallback), Approvals::NotRequired);

        let mut node = Command::new(package_dir("nodejs").join("bin/node"));
        node.env_clear().envs(relay.environment()).args(["--input-type=module", "--eval", SCRIPT]);
        let output = node.output().unwrap();

        assert_eq!(String::from_utf8_lossy(&output.stdout), statuses, "{fallback:?}: {}", combined_output(&output));
        assert!(lab.over_tls.lock().unwrap().remove("first"), "{fallback:?}");
        assert!(lab.in_plaintext.lock().unwrap().is_empty(), "{fallback:?}");
    }

    // Unlike curl, `fetch` opens a tunnel for `http://`.
    wait_until("a tunnel is logged as upgraded", || {
        !lab.node.audit_matching(|record| record["method"] == "CONNECT" && record["upgraded"] == true).is_empty()
    });
}

fn wildcard_rule(keys: &str) -> String {
    format!("- {{id: any, tenant: t, from: {{workload: x}}, to: {{external: '*', port: 2222}}, {keys}}}\n")
}

fn start_echo_node(rules: String) -> (Node, Upstream) {
    let node = Node::start_with(NodeOptions { rules, ..NodeOptions::default() });
    let server = start_echo(&node.addr(80, 2222));
    (node, server)
}

/// Opens a tunnel, and checks that it carries `opening`.
#[track_caller]
fn assert_echoes(node: &Node, opening: &[u8]) -> GuestStream {
    let mut tunnel = node.open_tunnel(POD_X, "tcp.test:2222");
    tunnel.send(opening);

    let mut echoed = vec![0; opening.len()];
    tunnel.read_exact(&mut echoed).unwrap();
    assert_eq!(echoed, opening);
    tunnel
}

fn replay(node: &Node, record: &Value) -> String {
    combined_output(&node.cli(&["replay", record["decision_id"].as_str().unwrap()]))
}

#[test]
fn wildcard_carries_only_tls() {
    let (node, _server) = start_echo_node(wildcard_rule(""));
    assert_echoes(&node, &client_hello("tcp.test"));

    let mut tunnel = node.open_tunnel(POD_X, "tcp.test:2222");
    tunnel.send(SSH_BANNER);
    let in_tunnel = read_response(&mut tunnel).unwrap();
    drop(tunnel);

    let as_request = node.send_egress("GET http://tcp.test:2222/ HTTP/1.1\r\nHost: tcp.test:2222\r\n\r\n");
    for denial in [in_tunnel, as_request] {
        assert!(denial.status == 403 && denial.text().contains("for SSH, a database or plain HTTP"), "{denial:?}");
    }

    let records = node.expect_records(2, &[("verdict", "deny"), ("reason", "tls_required")]);
    for record in &records {
        let replay = replay(&node, record);
        assert!(replay.contains("now: deny (tls_required") && replay.contains("`tls: none`"), "{replay}");
    }

    let named = "- {id: ssh, tenant: t, from: {workload: x}, to: {external: tcp.test, port: 2222}}\n";
    for rules in [wildcard_rule("tls: none"), wildcard_rule("") + named] {
        node.publish(&rules);
        assert_echoes(&node, SSH_BANNER);
        assert!(records.iter().all(|record| replay(&node, record).contains("now: allow")));
    }
}

#[test]
fn plaintext_tunnel_closes_when_tls_is_required() {
    let (node, _server) = start_echo_node(wildcard_rule("tls: none"));
    let mut plain = assert_echoes(&node, SSH_BANNER);
    let mut secure = assert_echoes(&node, &client_hello("tcp.test"));

    node.publish(&wildcard_rule(""));
    plain.wait_closed();

    secure.send("more");
    secure.read_exact(&mut [0; 4]).unwrap();
}

#[test]
fn audit_mode_reports_plaintext_under_wildcard() {
    let (node, _server) = start_echo_node(wildcard_rule(""));
    let tenants = json!({"t": {"audit": true}});
    node.publish_modified(&wildcard_rule(""), |data| data.tenants = serde_json::from_value(tenants.clone()).unwrap());

    drop(assert_echoes(&node, SSH_BANNER));
    let record = node.expect_record(&[("kind", "close"), ("rule", "any")]);
    assert_fields(&record, &[("verdict", "would_deny"), ("reason", "tls_required")]);
}
