//! Every rule that compiles can carry a call: each kind of destination and source, with each block and `tls` mode.
//!
//! The compiler chooses the cases, and `docs/reference/rules.md` says how each is called.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::{Arc, LazyLock};

use nova_identity::IssuedCertificate;
use nova_policy::compile::{CompileOptions, SourceText, compile_texts};
use nova_testkit::http::h2::{Event, H2Conn};
use nova_testkit::tokens::{ISSUER, IssuerKey, now, sign};
use nova_testkit::{
    Node, NodeOptions, POD_A, POD_X, TlsClient, Upstream, client_config, dial, issue_cert, read_head, read_response,
    server_config,
};
use rustls::{ClientConfig, ServerConnection, StreamOwned};
use serde_json::json;

use super::Fixture;
use crate::intercept::support::{handshake, read_trust_update, subscribe_trust};

const BLOCKS: [&str; 3] = ["", "http: {}", "grpc: {services: [a.B]}"];
const TLS_MODES: [&str; 5] = ["", "tls: none", "tls: passthrough", "tls: originate", "tls: intercept"];
const PORT_MODES: [&str; 3] = ["mtls", "tls", "tcp"];
const PROTOCOLS: [&str; 3] = ["http", "grpc", "tcp"];
const PATH: &str = "/a.B/C";
const HOST: &str = "api.kinds.test";

static ISSUER_KEY: LazyLock<IssuerKey> = LazyLock::new(|| IssuerKey::ec("k1"));

trait Io: Read + Write {}

impl<T: Read + Write> Io for T {}

/// One call, and what its server must see.
struct Call {
    authority: String,
    is_http2: bool,
    token: Option<String>,
    arrives_over_tls: bool,
}

/// Responds to HTTP of either version, with 200 over TLS and 203 otherwise.
fn serve(mut stream: impl Read + Write, is_tls: bool) {
    let status = if is_tls { "200" } else { "203" };
    while let Ok(head) = read_head(&mut stream) {
        if !head.starts_with("PRI") {
            let _ = write!(stream, "HTTP/1.1 {status} X\r\nContent-Length: 0\r\n\r\n").and_then(|()| stream.flush());
            continue;
        }

        stream.read_exact(&mut [0; b"SM\r\n\r\n".len()]).unwrap();
        let mut h2 = H2Conn::from_raw(stream);
        h2.settings(&[]);

        while let Ok(event) = h2.next_event() {
            if let Event::Headers { stream, .. } = event {
                h2.headers(stream, &[(":status", status)], true);
            }
        }
        return;
    }
}

/// Starts a server that accepts both TLS and plaintext.
fn start_server(node: &Node, n: u8, port: u16) -> Upstream {
    let mut config = Arc::unwrap_or_clone(server_config(&issue_cert(&node.ca, "spiffe://web/api", HOST)));
    config.alpn_protocols = vec!["h2".into(), "http/1.1".into()];
    let config = Arc::new(config);

    Upstream::start(&node.addr(n, port), move |tcp: TcpStream| {
        let mut first = [0];
        if tcp.peek(&mut first).is_ok() && first == [0x16] {
            serve(StreamOwned::new(ServerConnection::new(Arc::clone(&config)).unwrap(), tcp), true);
        } else {
            serve(tcp, false);
        }
    })
}

impl Call {
    fn tls_config(&self, identity: Option<&IssuedCertificate>) -> Arc<ClientConfig> {
        let mut config = Arc::unwrap_or_clone(client_config(identity));
        config.alpn_protocols = vec![if self.is_http2 { "h2" } else { "http/1.1" }.into()];
        Arc::new(config)
    }

    /// Opens a tunnel from x, with the app's own TLS if `uses_tls` is set.
    fn open_tunnel(&self, node: &Node, uses_tls: bool) -> Box<dyn Io> {
        let link = node.open_tunnel(POD_X, &self.authority);
        if !uses_tls {
            return Box::new(link);
        }

        let (host, _) = self.authority.split_once(':').unwrap();
        Box::new(handshake(link, &self.tls_config(None), host).unwrap())
    }

    #[track_caller]
    fn assert_succeeds(&self, mut client: Box<dyn Io>) {
        let bearer = self.token.as_ref().map(|token| format!("Bearer {token}"));
        let status = if self.is_http2 {
            let mut head =
                vec![(":method", "POST"), (":scheme", "http"), (":authority", &self.authority), (":path", PATH)];
            head.extend(bearer.as_deref().map(|value| ("authorization", value)));

            let mut h2 = H2Conn::client(client);
            h2.headers(1, &head, true);
            h2.read_response(1).status()
        } else {
            let field = bearer.map(|value| format!("Authorization: {value}\r\n")).unwrap_or_default();
            let head = format!("POST {PATH} HTTP/1.1\r\nHost: {}\r\n{field}\r\n", self.authority);
            client.write_all(head.as_bytes()).and_then(|()| client.flush()).unwrap();
            read_response(&mut client).unwrap().status
        };

        assert_eq!(status, if self.arrives_over_tls { 200 } else { 203 });
    }
}

/// Publishes a rule with these keys, unless the compiler rejects it.
fn try_publish(node: &Node, keys: &[&str]) -> bool {
    let keys: Vec<_> = keys.iter().copied().filter(|key| !key.is_empty()).collect();
    let cas = "external_cas: [{name: partner-ca, pem_file: partner-ca.pem}]";
    let rules = node.template(&format!("{cas}\nrules: [{{id: r, tenant: t, {}}}]", keys.join(", ")));

    let endpoints = std::fs::read_to_string(node.dir.path().join("endpoints.yaml")).unwrap();
    let compiled = compile_texts(
        SourceText { file: "rules.yaml", text: &rules },
        SourceText { file: "endpoints.yaml", text: &endpoints },
        &CompileOptions { node: "node-1".to_owned(), lab: true },
        &|_| Ok(node.partner_ca.certificate_pem().into_bytes()),
    );

    // A failed test shows this output, whose last line is the rule at fault.
    println!("{}: {keys:?}", if compiled.is_ok() { "calling" } else { "rejected" });
    compiled.map(|_| node.publish(&rules)).is_ok()
}

/// Acknowledges each interception CA, as the relay of x would.
fn install_trust(node: &Node) {
    let mut link = subscribe_trust(node, POD_X);
    std::thread::spawn(move || while read_trust_update(&mut link).is_some() && link.write_all(&[1]).is_ok() {});
}

fn blocks_and_modes() -> impl Iterator<Item = (&'static str, &'static str)> {
    BLOCKS.into_iter().flat_map(|block| TLS_MODES.map(|tls| (block, tls)))
}

/// Calls every kind of destination outside nova on `port`, and returns the number of rules.
fn call_destinations(port: u16) -> usize {
    let node = Node::start_with(NodeOptions {
        sections: format!("[[host_services]]\nname = 'otel'\naddress = 'NET.85:{port}'\n"),
        prepare: |dir, ca| std::fs::write(dir.join("roots.pem"), ca.certificate_pem()).unwrap(),
        env: vec![("SSL_CERT_FILE", "DIR/roots.pem")],
        log: "warn",
        ..NodeOptions::default().with_host(HOST, "NET.86")
    });
    let _servers = [85, 86].map(|n| start_server(&node, n, port));

    install_trust(&node);

    let address = node.ip(86);
    let mut count = 0;
    for (to, host) in [
        (format!("external: {HOST}"), HOST),
        ("external: '*.kinds.test'".to_owned(), HOST),
        ("external: '*'".to_owned(), HOST),
        ("cidr: NET.86/31".to_owned(), &address),
        ("host_service: otel".to_owned(), "otel.host.internal"),
    ] {
        for (block, tls) in blocks_and_modes() {
            if !try_publish(&node, &["from: {workload: x}", &format!("to: {{{to}, port: {port}}}"), block, tls]) {
                continue;
            }

            let is_name = host == HOST;
            let default = if block.is_empty() {
                "tls: passthrough"
            } else if port == 80 {
                "tls: none"
            } else {
                "tls: originate"
            };
            let mode = if !is_name {
                "tls: none"
            } else if tls.is_empty() {
                default
            } else {
                tls
            };

            let is_http2 = block.starts_with("grpc");
            let call = Call {
                authority: format!("{host}:{port}"),
                is_http2,
                token: None,
                arrives_over_tls: mode != "tls: none",
            };
            call.assert_succeeds(call.open_tunnel(&node, matches!(mode, "tls: passthrough" | "tls: intercept")));
            count += 1;
        }
    }

    count
}

#[test]
fn every_destination_is_reachable() {
    assert_eq!(call_destinations(8080), 40);
}

#[test]
#[ignore = "needs root (ports 80 and 443)"]
fn every_destination_is_reachable_on_default_ports() {
    assert_eq!([80, 443].map(call_destinations), [40; 2]);
}

/// Returns the name, number, mode and protocol of a port of each kind.
fn ports() -> Vec<(String, u16, &'static str, &'static str)> {
    let kinds = PORT_MODES.into_iter().flat_map(|mode| PROTOCOLS.map(|protocol| (mode, protocol)));
    kinds.zip(9000..).map(|((mode, protocol), port)| (format!("{mode}-{protocol}"), port, mode, protocol)).collect()
}

fn start_callee() -> Fixture {
    let mut options = NodeOptions {
        sections: format!(
            "[[tokens]]\nissuer = '{ISSUER}'\naudiences = ['a']\njwks = 'jwks.json'\nalgorithms = ['ES256']\n"
        ),
        prepare: |dir, _| {
            std::fs::write(dir.join("jwks.json"), json!({"keys": [ISSUER_KEY.jwk()]}).to_string()).unwrap()
        },
        log: "warn",
        ..NodeOptions::default()
    };
    for (name, port, mode, protocol) in ports() {
        options = options.with_port(&format!(
            "{{name: {name}, port: {port}, target_port: 18080, mode: {mode}, protocol: {protocol}}}"
        ));
    }
    for workload in ["x", "service-a"] {
        options = options.edit_endpoint(workload, json!({"labels": {"app": workload}}));
    }

    let mut fixture = Fixture::start(options);
    fixture.add_pods("ops", "", &[100]);
    fixture.node.guest(POD_A).serve(|link, _| serve(link, false));
    fixture
}

#[test]
fn every_workload_port_is_reachable() {
    let fixture = start_callee();
    let node = &fixture.node;
    install_trust(node);

    let mut count = 0;
    for (from, to) in [
        ("workload: x", "workload: service-a"),
        ("labels: {app: x}", "labels: {app: service-a}"),
        ("workload: '*'", "workload: '*'"),
    ] {
        for (name, port, _, protocol) in ports() {
            for (block, tls) in blocks_and_modes() {
                if !try_publish(
                    node,
                    &[&format!("from: {{{from}}}"), &format!("to: {{{to}, port: {name}}}"), block, tls],
                ) {
                    continue;
                }

                let call = Call {
                    authority: format!("service-a.t.nova:{port}"),
                    is_http2: protocol == "grpc",
                    token: None,
                    arrives_over_tls: false,
                };
                call.assert_succeeds(call.open_tunnel(node, tls == "tls: intercept"));
                count += 1;
            }
        }
    }

    assert_eq!(count, 54);
}

#[test]
fn every_outside_source_is_admitted() {
    let fixture = start_callee();
    let node = &fixture.node;
    let partner = issue_cert(&node.partner_ca, "spiffe://partner/a", "gw.partner.test");

    let claims = json!({"iss": ISSUER, "sub": "alice", "aud": "a", "exp": now() + 3600});
    let token = sign(&ISSUER_KEY.header(), &claims, &ISSUER_KEY);

    let mut count = 0;
    for (from, identity, token) in [
        ("cidr: NET.96/28".to_owned(), None, None),
        ("ordinary_pods: {namespace: ops}".to_owned(), None, None),
        ("external_ca: partner-ca, uri: 'spiffe://partner/*'".to_owned(), Some(&partner), None),
        (format!("jwt: {{issuer: '{ISSUER}', subject: alice}}"), None, Some(&token)),
    ] {
        for (name, port, mode, protocol) in ports() {
            for (block, tls) in blocks_and_modes() {
                if !try_publish(
                    node,
                    &[&format!("from: {{{from}}}"), &format!("to: {{workload: service-a, port: {name}}}"), block, tls],
                ) {
                    continue;
                }

                let call = Call {
                    authority: format!("service-a.t.nova:{port}"),
                    is_http2: protocol == "grpc",
                    token: token.cloned(),
                    arrives_over_tls: false,
                };
                let tcp = dial(&node.ip(100), &node.addr(21, port)).unwrap();
                call.assert_succeeds(if mode == "tls" || identity.is_some() {
                    Box::new(TlsClient::handshake(tcp, call.tls_config(identity), "service-a.t.nova").unwrap())
                } else {
                    Box::new(tcp)
                });
                count += 1;
            }
        }
    }

    assert_eq!(count, 71);
}
