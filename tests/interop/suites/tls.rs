//! Checks with openssl and curl that TLS session resumption and renegotiation are disabled.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use libtest_mimic::Trial;
use nova_testkit::programs::{ProcessOutput, installed, run, run_with_input};

use super::ingress;
use crate::fixture::SERVICE;
use crate::routes::{Mode, Protocol, Route};
use crate::task::Target;
use crate::trial::trials;

const EDGE: Route = Route::In(Mode::Tls, Protocol::Http);
const MTLS: Route = Route::In(Mode::Mtls, Protocol::Http);

pub(crate) fn trials() -> Vec<Trial> {
    trials![openssl_cannot_resume_session, openssl_cannot_renegotiate_tls12, curl_does_not_reuse_session_id]
}

fn s_client(openssl: &Path, target: &Target, args: &[&str]) -> Command {
    let mut command = Command::new(openssl);
    command.args(["s_client", "-connect", &target.address(), "-servername", SERVICE]);
    command.args(["-CAfile", &target.ca, "-verify_return_error", "-verify_hostname", SERVICE]);
    command.args(args);

    if !target.cert.is_empty() {
        command.args(["-cert", &target.cert, "-key", &target.key]);
    }

    command
}

fn assert_full_handshake(output: &ProcessOutput) {
    assert!(output.stdout.contains("Verify return code: 0 (ok)"), "{output:#?}");
    assert!(output.stdout.contains("New, TLSv1."), "{output:#?}");
    for marker in ["Reused, ", "session ticket", "Session ticket"] {
        assert!(!output.stdout.contains(marker), "{marker} in {output:#?}");
    }
}

fn openssl_cannot_resume_session() {
    let openssl = installed("openssl");
    let (fixture, _app) = ingress::start();
    for (route, version) in [(EDGE, "-tls1_2"), (EDGE, "-tls1_3"), (MTLS, "-tls1_3")] {
        let target = fixture.proxied(route);
        let file = fixture.file(&format!("session{version}-{}", target.address()));
        let connect = |args: &[&str]| run(fixture.dir(), s_client(&openssl, &target, &[version]).args(args));
        assert_full_handshake(&connect(&["-sess_out", &file]));

        // If no session was saved, there is none to resume.
        let saved: &[&str] = if fs::exists(&file).unwrap() { &["-sess_in", &file] } else { &[] };
        assert_full_handshake(&connect(saved));

        let reconnected = connect(&["-reconnect"]);
        assert_full_handshake(&reconnected);
        assert_eq!(reconnected.stdout.matches("New, TLSv1.").count(), 6, "{reconnected:#?}");
    }
}

fn openssl_cannot_renegotiate_tls12() {
    let openssl = installed("openssl");
    let (fixture, _app) = ingress::start();
    let target = fixture.proxied(EDGE);
    let input = fixture.file("renegotiate");
    fs::write(&input, "R\n").unwrap();
    let input = Stdio::from(fs::File::open(&input).unwrap());
    let output = run_with_input(input, fixture.dir(), &mut s_client(&openssl, &target, &["-tls1_2"]));
    assert!(output.stdout.contains("RENEGOTIATING") || output.stderr.contains("RENEGOTIATING"), "{output:#?}");
    assert!(!output.success && output.stderr.contains("no renegotiation"), "{output:#?}");
}

fn curl_does_not_reuse_session_id() {
    let curl = installed("curl");
    let (fixture, app) = ingress::start();
    for (route, version) in [(EDGE, "1.2"), (EDGE, "1.3"), (MTLS, "1.3")] {
        let target = fixture.proxied(route);
        let mut command = Command::new(&curl);
        command.args(["-q", "-sSv", "--max-time", "20", "--http1.1", "-H", "Connection: close"]);
        command.args(["--connect-to", &format!("::{}", target.address())]);
        command.args(["--cacert", &target.ca]);
        command.args([&format!("--tlsv{version}"), "--tls-max", version]);

        if route == MTLS {
            command.args(["--cert", &target.cert, "--key", &target.key]);
        }

        let url = format!("{}/v1/orders/1", target.base);
        let output = run(fixture.dir(), command.args([&url, &url]));
        assert!(output.success && !output.stderr.contains("re-using session ID"), "{output:#?}");
        assert_eq!(output.stderr.matches("Connected to").count(), 2, "{output:#?}");
        assert!(output.stderr.contains(&format!("TLSv{version} (")), "{output:#?}");
    }

    assert_eq!(app.requests().len(), 6);
}
