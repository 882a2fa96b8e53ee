//! Checks with openssl and curl that TLS session resumption and renegotiation are disabled.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use nova_testkit::Node;
use nova_testkit::programs::{ProcessOutput, installed, run, run_with_input};

use super::fixture;
use super::fixture::{ClientTarget, EDGE_PORT, MTLS_PORT, SERVER_NAME};

fn s_client(openssl: &Path, target: ClientTarget<'_>, args: &[&str]) -> Command {
    let mut command = Command::new(openssl);
    command.args(["s_client", "-connect", &target.node.addr(21, target.port), "-servername", SERVER_NAME]);
    command.args(["-CAfile", &target.file("ca.pem"), "-verify_return_error", "-verify_hostname", SERVER_NAME]);
    command.args(args);

    if target.port == MTLS_PORT {
        command.args(["-cert", &target.file("x.crt"), "-key", &target.file("x.key")]);
    }

    command
}

fn targets(node: &Node) -> [(ClientTarget<'_>, &'static str); 3] {
    let target = |port| ClientTarget { node, port, protocol: "h1" };
    [(target(EDGE_PORT), "-tls1_2"), (target(EDGE_PORT), "-tls1_3"), (target(MTLS_PORT), "-tls1_3")]
}

fn assert_full_handshake(output: &ProcessOutput) {
    assert!(output.stdout.contains("Verify return code: 0 (ok)"), "{output:#?}");
    assert!(output.stdout.contains("New, TLSv1."), "{output:#?}");
    for marker in ["Reused, ", "session ticket", "Session ticket"] {
        assert!(!output.stdout.contains(marker), "{marker} in {output:#?}");
    }
}

#[test]
#[ignore = "interop: needs openssl"]
fn openssl_cannot_resume_session() {
    let openssl = installed("openssl");
    let (node, _app) = fixture::start_http_node();
    for (target, version) in targets(&node) {
        let file = target.file(&format!("session{version}-{}", target.port));
        let connect = |args: &[&str]| run(node.dir.path(), s_client(&openssl, target, &[version]).args(args));
        assert_full_handshake(&connect(&["-sess_out", &file]));

        // If no session was saved, there is none to resume.
        let saved: &[&str] = if fs::exists(&file).unwrap() { &["-sess_in", &file] } else { &[] };
        assert_full_handshake(&connect(saved));

        let reconnected = connect(&["-reconnect"]);
        assert_full_handshake(&reconnected);
        assert_eq!(reconnected.stdout.matches("New, TLSv1.").count(), 6, "{reconnected:#?}");
    }
}

#[test]
#[ignore = "interop: needs openssl"]
fn openssl_cannot_renegotiate_tls12() {
    let openssl = installed("openssl");
    let (node, _app) = fixture::start_http_node();
    let target = ClientTarget { node: &node, port: EDGE_PORT, protocol: "h1" };
    let input = target.file("renegotiate");
    fs::write(&input, "R\n").unwrap();
    let input = Stdio::from(fs::File::open(&input).unwrap());
    let output = run_with_input(input, node.dir.path(), &mut s_client(&openssl, target, &["-tls1_2"]));
    assert!(output.stdout.contains("RENEGOTIATING") || output.stderr.contains("RENEGOTIATING"), "{output:#?}");
    assert!(!output.success && output.stderr.contains("no renegotiation"), "{output:#?}");
}

#[test]
#[ignore = "interop: needs curl"]
fn curl_does_not_reuse_session_id() {
    let curl = installed("curl");
    let (node, app) = fixture::start_http_node();
    for (port, version) in [(EDGE_PORT, "1.2"), (EDGE_PORT, "1.3"), (MTLS_PORT, "1.3")] {
        let target = ClientTarget { node: &node, port, protocol: "h1" };
        let mut command = Command::new(&curl);
        command.args(["-q", "-sSv", "--max-time", "20", "--http1.1", "-H", "Connection: close"]);
        command.args(["--resolve", &format!("{SERVER_NAME}:{port}:{}", target.address())]);
        command.args(["--cacert", &target.file("ca.pem")]);
        command.args([&format!("--tlsv{version}"), "--tls-max", version]);

        if port == MTLS_PORT {
            command.args(["--cert", &target.file("x.crt"), "--key", &target.file("x.key")]);
        }

        let url = format!("{}/v1/orders/1", target.url());
        let output = run(node.dir.path(), command.args([&url, &url]));
        assert!(output.success && !output.stderr.contains("re-using session ID"), "{output:#?}");
        assert_eq!(output.stderr.matches("Connected to").count(), 2, "{output:#?}");
        assert!(output.stderr.contains(&format!("TLSv{version} (")), "{output:#?}");
    }

    assert_eq!(app.requests().len(), 6);
}
