//! Client certificates for external hosts, and servers that are verified by SPIFFE ID.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::time::SystemTime;

use nova_engine::data::CredentialForm;
use nova_identity::{DevCa, IssuedCertificate};
use nova_testkit::node::svids;
use nova_testkit::programs::{KillOnDrop, installed, server_command};
use nova_testkit::upstream::tls::{TlsServer, TlsUpstream};
use nova_testkit::{
    GuestStream, HttpResponse, Node, NodeOptions, POD_A, POD_B, POD_X, assert_fields, client_config, client_hello,
    issue_cert, read_request, read_response, read_until, wait_until, yaml_patch,
};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::{ClientConnection, RootCertStore, ServerConfig, StreamOwned};
use serde_json::{Value, json};
use x509_parser::extensions::GeneralName;

use super::support::{BEARER, get, write_secret};
use crate::egress::paths::socks_connect;
use crate::identity::secrecy::contains_secret;
use crate::intercept::support as intercept;

const X: &str = "spiffe://dev.invalid/t/t/w/x";
const B: &str = "spiffe://dev.invalid/t/t/w/b";
const STORED: &str = "spiffe://bank/first";
const ANONYMOUS: &str = "anonymous";
const REQUEST: &str = "GET /svid HTTP/1.1\r\nHost: api.test:9443\r\n\r\n";

const RULES: &str = "
external_cas: [{name: web-ca, pem_file: web-ca.pem}, {name: partner-ca, pem_file: partner-ca.pem}]
credentials:
  - {name: mesh, form: svid, hosts: [api.test], owner: o}
  - {name: bank, form: certificate, hosts: [api.test], owner: o}
  - {name: key, form: bearer, hosts: [api.test], owner: o}
rules:
  - {id: svid, FROM_TO, http: {paths: [/svid]}, credential: mesh}
  - {id: stored, FROM_TO, http: {paths: [/stored]}, credential: bank}
  - {id: both, FROM_TO, http: {paths: [/both]}, credential: key, additional_credentials: [bank]}
  - {id: plain, FROM_TO, http: {paths: [/plain]}}
";
const FROM_TO: &str =
    "tenant: t, from: {workload: '*'}, to: {external: api.test, port: 9443, ca: web-ca, addresses: [NET.0/24]}";
const ANY_HOST: &str = "{id: any, tenant: t, from: {workload: x}, to: {external: '*', port: 9443}}";

/// Returns [`RULES`] with `patch` applied to its rules.
fn rules(patch: Value) -> String {
    yaml_patch::edit(&RULES.replace("FROM_TO", FROM_TO), json!({"rules": patch}))
}

/// Returns a TCP rule with `credential`, followed by `others`.
fn tcp_rules(credential: &str, others: &str) -> String {
    let (declarations, _) = RULES.split_once("rules:").unwrap();
    let text = format!("{declarations}rules: [{{id: tcp, FROM_TO, credential: {credential}}}, {others}]");
    text.replace("FROM_TO", FROM_TO)
}

/// Returns a node with one thread, so that all requests could share a pool. `service-a` lists no credential.
fn options(rules: String) -> NodeOptions {
    let listed = json!({"credentials": ["mesh", "bank", "key"]});
    NodeOptions {
        rules,
        workers: 1,
        sections: "[credentials]\ndir = \"secrets\"\n".to_owned(),
        prepare: |dir, ca| {
            fs::create_dir(dir.join("secrets")).unwrap();
            write_secret(dir, "key", BEARER);
            write_secret(dir, "bank", &pem(&issue_cert(ca, STORED, "client.test")));
            svids::write_all(dir, ca);
        },
        ..NodeOptions::default().edit_endpoint("x", listed.clone()).edit_endpoint("b", listed)
    }
}

fn start(rules: String) -> (Node, TlsUpstream) {
    let node = Node::start_with(options(rules));
    let server = start_server(&node, "");
    (node, server)
}

fn pem(identity: &IssuedCertificate) -> String {
    format!("{}{}", identity.chain_pem(), *identity.key_pem())
}

/// Returns a configuration that asks for a client certificate from `clients`, but does not require one.
fn server_config(identity: &IssuedCertificate, clients: &DevCa) -> ServerConfig {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(clients.certificate_pem().as_bytes()).unwrap()).unwrap();

    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let verifier = WebPkiClientVerifier::builder_with_provider(roots.into(), Arc::clone(&provider));
    let verifier = verifier.allow_unauthenticated().build().unwrap();

    let key = PrivatePkcs8KeyDer::from(identity.key_der().to_vec());
    let builder = ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
    builder.with_client_cert_verifier(verifier).with_single_cert(identity.chain.clone(), key.into()).unwrap()
}

/// Starts a server that sends `greeting`, and then responds to each request with the client's SPIFFE ID.
fn start_server(node: &Node, greeting: &'static str) -> TlsUpstream {
    let config = Arc::new(server_config(&node.web_cert("api.test"), &node.ca));
    TlsUpstream::start(&node.addr(80, 9443), config, move |connection, mut tls| {
        let id = client_id(&tls);
        let response = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{id}", id.len());

        let mut output = greeting;
        while tls.write_all(output.as_bytes()).is_ok()
            && let Ok(request) = read_request(&mut tls)
        {
            connection.record(request);
            output = &response;
        }
    })
}

fn client_id(tls: &TlsServer) -> String {
    let Some([leaf, ..]) = tls.conn.peer_certificates() else { return ANONYMOUS.to_owned() };
    let (_, leaf) = x509_parser::parse_x509_certificate(leaf).unwrap();

    let names = &leaf.subject_alternative_name().unwrap().unwrap().value.general_names;
    names.iter().find_map(|name| if let GeneralName::URI(uri) = name { Some((*uri).to_owned()) } else { None }).unwrap()
}

fn call(node: &Node, pod: &str, path: &str) -> HttpResponse {
    node.connect_proxy(pod).round_trip(get("api.test", path, ""))
}

fn tunnel(node: &Node) -> GuestStream {
    node.open_tunnel(POD_X, "api.test:9443")
}

fn start_own_tls(node: &Node) -> StreamOwned<ClientConnection, GuestStream> {
    let client = ClientConnection::new(client_config(None), "api.test".try_into().unwrap()).unwrap();
    StreamOwned::new(client, tunnel(node))
}

fn round_trip(stream: &mut (impl Read + Write)) -> HttpResponse {
    stream.write_all(REQUEST.as_bytes()).unwrap();
    read_response(stream).unwrap()
}

fn call_with_own_tls(node: &Node) -> HttpResponse {
    round_trip(&mut start_own_tls(node))
}

#[track_caller]
fn wait_for_detail(node: &Node, path: &str, detail: &str) {
    wait_until(detail, || {
        let mut stream = node.connect_proxy(POD_X);
        stream.send(get("api.test", path, ""));

        // A removal closes the calls that are in flight.
        let Ok(response) = read_response(&mut stream) else { return false };
        response.status != 200 && node.egress_record(&response)["detail"] == detail
    });
}

#[test]
fn certificate_goes_only_with_its_rule() {
    let (node, server) = start(rules(json!({})));
    let calls = [
        (POD_X, "/svid", X),
        (POD_B, "/svid", B),
        (POD_X, "/plain", ANONYMOUS),
        (POD_X, "/stored", STORED),
        (POD_X, "/both", STORED),
    ];

    for (pod, path, expected) in calls.repeat(2) {
        assert_eq!(call(&node, pod, path).text(), expected, "{pod} {path}");
        assert_eq!(server.log.requests().pop().unwrap().head.contains(BEARER), path == "/both");
    }
    assert_eq!(server.log.connections().len(), calls.len());

    assert_eq!(node.expect_records(4, &[("path", "/svid"), ("credential", "mesh")])[0]["credential_injected"], true);
    assert_eq!(node.expect_records(2, &[("path", "/both")])[0]["additional_credentials"], json!(["bank"]));

    let unlisted = call(&node, POD_A, "/svid");
    assert_fields(&node.egress_record(&unlisted), &[("detail", "credential_pod")]);
}

#[test]
fn removed_certificate_leaves_the_pool() {
    let (node, _server) = start(rules(json!({})));
    assert_eq!(call(&node, POD_X, "/svid").text(), X);

    node.publish(&rules(json!({"svid": {"credential": null}})));
    assert_eq!(call(&node, POD_X, "/svid").text(), ANONYMOUS);
}

#[test]
fn audit_mode_presents_no_certificate() {
    let (node, _server) = start(rules(json!({})));
    let tenants = json!({"t": {"audit": true}});
    node.publish_modified(&rules(json!({})), |data| data.tenants = serde_json::from_value(tenants.clone()).unwrap());

    assert_eq!(call(&node, POD_X, "/svid").text(), X);
    assert_eq!(call(&node, POD_X, "/unlisted").text(), ANONYMOUS);
}

#[test]
fn intercepted_request_gets_certificate() {
    let (node, _server) = start(rules(json!({"*": {"tls": "intercept"}})));
    let config = intercept::client_config(&intercept::fetch_trust_bundle(&node, POD_X).unwrap());
    let mut tls = intercept::connect_tls(&node, &config, "api.test").unwrap();

    for (path, expected) in [("/svid", X), ("/plain", ANONYMOUS), ("/stored", STORED)] {
        assert_eq!(intercept::send_request(&mut tls, "GET", path, "api.test").text(), expected);
    }
}

#[test]
fn keeps_certificate_if_key_mismatches() {
    let node = Node::start_with(NodeOptions { log: "trace", ..options(rules(json!({}))) });
    let _server = start_server(&node, "");
    let second = issue_cert(&node.ca, "spiffe://bank/second", "client.test");

    write_secret(node.dir.path(), "bank", &format!("{}{}", node.svid("x").chain_pem(), *second.key_pem()));
    node.wait_for_warning("key and certificate do not match");
    assert_eq!(call(&node, POD_X, "/stored").text(), STORED);

    write_secret(node.dir.path(), "bank", &format!("{}{}", *second.key_pem(), second.chain_pem()));
    wait_until("the new certificate is used", || call(&node, POD_X, "/stored").text() == "spiffe://bank/second");

    // These bytes of a PKCS#8 P-256 key are part of its private scalar.
    assert!(!contains_secret(node.log().as_bytes(), &second.key_der()[48..64]));
}

#[test]
fn denies_expired_client_certificate() {
    let (node, _server) = start(rules(json!({})));
    let expired = svids::issue_for_one_hour(&node.ca, "x", SystemTime::now() - 2 * svids::HOUR);

    write_secret(node.dir.path(), "bank", &pem(&expired));
    node.wait_for_warning("the client certificate of credential bank has expired");

    let denied = call(&node, POD_X, "/stored");
    assert_fields(&node.egress_record(&denied), &[("detail", "credential_expired")]);
}

#[test]
fn explains_missing_certificate() {
    let (node, _server) = start(rules(json!({})));
    let secrets = node.dir.path().join("secrets");

    fs::rename(secrets.join("bank"), secrets.join("bank.pem")).unwrap();
    node.wait_for_warning("credential bank has no value: write it to");

    let denied = call(&node, POD_X, "/both");
    assert!(denied.text().contains("credential bank has no value on this node"), "{denied:?}");

    let record = node.egress_record(&denied);
    let replay = node.cli(&["replay", record["decision_id"].as_str().unwrap()]);
    let replay = String::from_utf8(replay.stdout).unwrap();
    assert!(replay.contains("uses credential bank") && !replay.contains("http://"), "{replay}");
}

#[test]
fn warns_of_premature_certificate() {
    let (node, _server) = start(rules(json!({})));
    let premature = svids::issue_for_one_hour(&node.ca, "x", SystemTime::now() + 2 * svids::HOUR);

    write_secret(node.dir.path(), "bank", &pem(&premature));
    node.wait_for_warning("the client certificate of credential bank is not valid yet");
}

#[test]
fn never_injects_private_key() {
    let (node, server) = start(rules(json!({})));
    node.publish_modified(&rules(json!({})), |data| {
        data.credentials.get_mut("bank").unwrap().form = CredentialForm::Query { parameter: "key".to_owned() };
    });

    wait_for_detail(&node, "/stored", "credential_form");
    assert_eq!(server.upstream.accepted(), 0);
}

#[test]
fn explains_rejected_client_certificate() {
    let (node, server) = start(rules(json!({})));
    for protocol in ["http/1.1", "h2"] {
        let mut config = server_config(&node.web_cert("api.test"), &node.partner_ca);
        config.alpn_protocols = vec![protocol.into()];
        server.set_config(config.into());

        // The server's reset can overtake its alert.
        wait_for_detail(&node, "/svid", "refused_by_peer");
    }

    node.publish(&tcp_rules("mesh", ""));
    wait_until("a tunnel's record has the cause", || {
        tunnel(&node).wait_closed();
        !node.audit_matching(|record| record["rule"] == "tcp" && record["detail"] == "refused_by_peer").is_empty()
    });
}

#[test]
fn verifies_server_by_spiffe_id() {
    let node = Node::start_with(NodeOptions { lint: false, ..options(rules(json!({}))) });
    let server = start_server(&node, "");
    let partner = "spiffe://partner/api";
    let own = "spiffe://dev.invalid/legacy/api";

    let cases = [
        (json!({"spiffe_id": partner, "ca": "partner-ca"}), &node.partner_ca, "spiffe://partner/other", 502),
        (json!({"spiffe_id": partner, "ca": "partner-ca"}), &node.web_ca, partner, 502),
        (json!({"spiffe_id": partner, "ca": "partner-ca"}), &node.partner_ca, partner, 200),
        (json!({"spiffe_id": partner, "ca": null}), &node.partner_ca, partner, 502),
        (json!({"spiffe_id": own, "ca": "web-ca"}), &node.web_ca, own, 502),
        (json!({"spiffe_id": own, "ca": null}), &node.web_ca, own, 502),
        (json!({"spiffe_id": own, "ca": null}), &node.ca, own, 200),
    ];
    for (to, issuer, presented, status) in cases {
        // The DNS name neither helps nor is needed.
        let name = if status == 200 { "other.test" } else { "api.test" };
        server.set_config(server_config(&issue_cert(issuer, presented, name), &node.ca).into());
        node.publish(&rules(json!({"svid": {"to": to}})));

        assert_eq!(call(&node, POD_X, "/svid").status, status, "{to} {presented}");
    }

    assert_eq!(server.log.requests().len(), 2);
    assert_eq!(call(&node, POD_X, "/plain").status, 502, "another rule has borrowed the SPIFFE ID");
}

#[test]
fn tunnel_closes_when_certificate_changes() {
    let (node, _server) = start(tcp_rules("mesh", ""));
    let mut link = tunnel(&node);
    assert_eq!(link.round_trip(REQUEST).text(), X);
    assert_eq!(node.expect_record(&[("kind", "open"), ("credential", "mesh")])["credential_injected"], true);

    node.publish(&tcp_rules("mesh", ""));
    assert_eq!(link.round_trip(REQUEST).text(), X);

    // Another rule keeps the first credential in the bundle.
    let other = "{id: b, tenant: t, from: {workload: b}, to: {external: api.test, port: 1}, credential: mesh}";
    node.publish(&tcp_rules("bank", other));
    link.wait_closed();

    let mut link = tunnel(&node);
    assert_eq!(link.round_trip(REQUEST).text(), STORED);

    node.publish(&tcp_rules("bank", "").replace("form: certificate", "form: svid"));
    link.wait_closed();
}

#[test]
fn tunnel_closes_when_certificate_is_unlisted() {
    let (node, _server) = start(tcp_rules("mesh", ""));
    let mut link = tunnel(&node);
    let mut other = node.open_tunnel(POD_B, "api.test:9443");
    assert_eq!(link.round_trip(REQUEST).text(), X);

    node.edit_endpoint("x", json!({"credentials": ["bank"]}));
    link.wait_closed();

    node.expect_record(&[("kind", "close"), ("workload", "x"), ("close", "policy_revoked")]);
    assert_eq!(other.round_trip(REQUEST).text(), B);
}

#[test]
fn tunnel_closes_when_certificate_is_removed() {
    let (node, _server) = start(tcp_rules("bank", ""));
    let mut link = tunnel(&node);
    assert_eq!(link.round_trip(REQUEST).text(), STORED);

    // A renewal leaves it open, even when the next bundle arrives.
    let renewed = issue_cert(&node.ca, "spiffe://bank/second", "client.test");
    write_secret(node.dir.path(), "bank", &pem(&renewed));
    wait_until("the new certificate is used", || tunnel(&node).round_trip(REQUEST).text() != STORED);
    node.publish(&tcp_rules("bank", ""));
    assert_eq!(link.round_trip(REQUEST).text(), STORED);

    fs::remove_file(node.dir.path().join("secrets/bank")).unwrap();
    link.wait_closed();
    node.expect_record(&[("kind", "close"), ("close", "policy_revoked")]);
}

#[test]
fn fallback_file_keeps_no_tunnel_open() {
    let (node, _server) = start(tcp_rules("bank", ""));
    let own = issue_cert(&node.ca, "spiffe://bank/own", "client.test");
    fs::create_dir(node.dir.path().join("secrets/t")).unwrap();
    write_secret(node.dir.path(), "t/bank", &pem(&own));
    wait_until("the tenant's certificate is used", || tunnel(&node).round_trip(REQUEST).text() != STORED);

    let mut link = tunnel(&node);
    assert_eq!(link.round_trip(REQUEST).text(), "spiffe://bank/own");

    fs::remove_file(node.dir.path().join("secrets/t/bank")).unwrap();
    link.wait_closed();
}

#[test]
fn new_certificate_keeps_app_tls_open() {
    let with_certificate = tcp_rules("mesh", ANY_HOST);
    let (node, _server) = start(yaml_patch::edit(&with_certificate, json!({"rules": {"tcp": null}})));

    let mut plaintext = tunnel(&node);
    let mut tls = start_own_tls(&node);
    assert_eq!(round_trip(&mut tls).text(), ANONYMOUS);

    // The node's only thread re-authorizes both tunnels.
    node.publish(&with_certificate);
    plaintext.wait_closed();

    assert_eq!(tunnel(&node).round_trip(REQUEST).text(), X);
    assert_eq!(round_trip(&mut tls).text(), ANONYMOUS);
}

#[test]
fn tcp_certificate_rejects_app_tls() {
    let (node, _server) = start(tcp_rules("mesh", ""));
    let mut link = tunnel(&node);
    link.send(client_hello("api.test"));

    let mut content_type = [0];
    link.read_exact(&mut content_type).unwrap();
    assert_eq!(content_type, [21], "expected a TLS alert");

    let record = node.expect_record(&[("reason", "needs_opaque_grant")]);
    let replay = node.cli(&["replay", record["decision_id"].as_str().unwrap()]);
    let replay = String::from_utf8(replay.stdout).unwrap();
    assert!(replay.contains("now: deny (needs_opaque_grant"), "{replay}");
}

#[test]
fn tcp_certificate_leaves_app_tls_to_wildcard() {
    let (node, _server) = start(tcp_rules("bank", ANY_HOST));
    assert_eq!(tunnel(&node).round_trip(REQUEST).text(), STORED);
    assert_eq!(call_with_own_tls(&node).text(), ANONYMOUS);

    let record = node.expect_record(&[("kind", "open"), ("rule", "any")]);
    assert_eq!(record["credential"], Value::Null);
    let replay = node.cli(&["replay", "--json", record["decision_id"].as_str().unwrap()]);
    let replay = String::from_utf8(replay.stdout).unwrap();
    assert!(replay.contains("app_tls"), "{replay}");

    fs::remove_file(node.dir.path().join("secrets/bank")).unwrap();
    wait_for_detail(&node, "/", "credential_missing");
    assert_eq!(call_with_own_tls(&node).text(), ANONYMOUS);
}

#[test]
fn missing_proxy_leaks_no_plaintext() {
    let rules = tcp_rules("mesh", ANY_HOST).replace("addresses: [", "via: corp, addresses: [");
    let (node, server) = start(rules);

    let mut link = tunnel(&node);
    link.send(REQUEST);
    link.wait_closed();

    node.expect_record(&[("rule", "tcp"), ("detail", "proxy_unknown")]);
    assert_eq!(server.upstream.accepted(), 0);
}

#[test]
fn tcp_certificate_leaves_injection_to_its_rule() {
    let (node, server) = start(tcp_rules("mesh", "{id: key, FROM_TO, http: {paths: [/key]}, credential: key}"));
    let mut link = tunnel(&node);

    assert_eq!(link.round_trip(REQUEST).text(), X);
    assert_eq!(link.round_trip(REQUEST.replace("/svid", "/key")).text(), ANONYMOUS);
    assert!(server.log.requests()[1].head.contains(BEARER));
}

#[test]
fn inspection_keeps_tcp_upgrade() {
    let others = "{id: http, FROM_TO, http: {}, credential: mesh}, \
                  {id: any, tenant: t, from: {workload: x}, to: {external: '*', port: 80}}";
    let node = Node::start_with(options(tcp_rules("mesh", others).replace("9443", "443")));

    let mut link = node.connect_proxy(POD_X);
    assert_eq!(socks_connect(&mut link, &[0], "api.test", 80).unwrap(), 0);
    link.send("*1\r\n$4\r\nPING\r\n");

    let record = node.expect_record(&[("dest_host", "api.test")]);
    assert_eq!(record["rule"], "tcp");
    assert_eq!(record["dest_port"], 443);
}

#[test]
fn server_with_certificate_may_speak_first() {
    let node = Node::start_with(options(tcp_rules("mesh", "")));
    let _server = start_server(&node, "220 ready\n");

    for others in ["", ANY_HOST] {
        node.publish(&tcp_rules("mesh", others));
        let mut link = tunnel(&node);

        assert!(read_until(&mut link, "\n").unwrap().starts_with("220"));
        assert_eq!(link.round_trip(REQUEST).text(), X);
    }
}

#[test]
#[ignore = "needs interop tools (nginx)"]
fn nginx_verifies_rotated_certificates() {
    for version in ["TLSv1.2", "TLSv1.3"] {
        let files = svids::node_config();
        let node = Node::start_with(NodeOptions { identity: files.identity, ..options(rules(json!({}))) });
        let _nginx = start_nginx(&node, version);

        assert_eq!(call(&node, POD_X, "/svid").status, 200);
        assert_eq!(call(&node, POD_X, "/stored").status, 200);
        assert!(call(&node, POD_X, "/plain").text().contains("No required SSL certificate"));

        let svid = svids::issue_for(&node.ca, "x");
        svids::write_pair(node.dir.path(), "x", &svid);
        wait_until("nginx sees the new SVID", || call(&node, POD_X, "/svid").text() == svid.chain_pem());

        let stored = issue_cert(&node.ca, STORED, "client.test");
        write_secret(node.dir.path(), "bank", &pem(&stored));
        wait_until("nginx sees the new chain", || call(&node, POD_X, "/stored").text() == stored.chain_pem());

        node.publish(&tcp_rules("mesh", ""));
        assert_eq!(tunnel(&node).round_trip(REQUEST).text(), svid.chain_pem());
    }
}

/// Starts an nginx that requires a client certificate from the node's CA, and responds with that certificate.
fn start_nginx(node: &Node, version: &str) -> KillOnDrop {
    let address = node.addr(80, 9443);
    let temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map(|kind| format!("{kind}_temp_path tmp;"));
    let config = format!(
        "daemon off; master_process off; pid nginx.pid; events {{}}
         http {{
             access_log off; {}
             server {{
                 listen {address} ssl http2; ssl_protocols {version};
                 ssl_certificate server.pem; ssl_certificate_key server.pem;
                 ssl_client_certificate clients.pem; ssl_verify_client on;
                 return 200 $ssl_client_raw_cert;
             }}
         }}",
        temporary.concat()
    );

    node.write_file("nginx.conf", config.as_bytes());
    node.write_file("server.pem", pem(&node.web_cert("api.test")).as_bytes());
    node.write_file("clients.pem", node.ca.certificate_pem().as_bytes());

    let mut nginx = server_command(&installed("nginx"));
    let nginx =
        KillOnDrop(nginx.args(["-e", "stderr", "-c", "nginx.conf", "-p"]).arg(node.dir.path()).spawn().unwrap());
    wait_until("nginx listens", || TcpStream::connect(&address).is_ok());
    nginx
}
