//! Tests installation of the interception CA in a container.

use std::io::Write;
use std::os::unix::net::UnixStream;

use nova_proto::hello::HelloKind;
use nova_proto::trust::encode;
use serde_json::json;

use super::fixture::{Container, IDLE};
use crate::common::{Host, read_exact};

const BUNDLE: &str = "/etc/ssl/certs/ca-certificates.crt";

fn pem(base64: &str) -> String {
    format!("-----BEGIN CERTIFICATE-----\n{base64}\n-----END CERTIFICATE-----\n")
}

fn container(script: &str) -> (Container, Host) {
    let mut container = Container::new(script);
    container.guest.config["trust_dir"] = json!("/run/nova/trust");
    let host = Host::bind(&container.guest.path("host_15001"));
    (container, host)
}

fn subscription(host: &mut Host) -> UnixStream {
    let (hello, stream) = host.accept();
    assert_eq!(hello.kind, HelloKind::Trust);
    stream
}

/// Sends CAs and returns whether the guest installed them.
fn send(mut stream: &UnixStream, pem: &str) -> bool {
    stream.write_all(&encode(pem).unwrap()).unwrap();
    read_exact(stream, 1) == [1]
}

#[test]
#[ignore = "needs root and nova tools"]
fn installs_and_replaces_ca_while_running() {
    let root = pem("AAAA");
    let first = pem("AQID");
    let second = pem("BAUG");
    let (mut container, mut host) = container(IDLE);
    container.write(&format!("image{BUNDLE}"), &root);
    let main = container.start();
    let stream = subscription(&mut host);
    assert!(!send(&stream, ""));
    main.expect("up");
    assert_eq!(container.shell("echo $SSL_CERT_FILE$JAVA_TOOL_OPTIONS").success(), "\n");

    for ca in [first, second] {
        assert!(send(&stream, &ca));
        let read = |path: &str| container.shell(&format!("cat {path}")).success();
        assert_eq!(read(BUNDLE), format!("{root}{ca}"));
        assert_eq!(read("$SSL_CERT_FILE"), format!("{root}{ca}"));
        assert_eq!(read("/usr/local/share/ca-certificates/*.crt"), ca);
    }
    // `update-ca-certificates` replaces the bundle by renaming.
    container.shell(&format!("cp {BUNDLE} /new && mv /new {BUNDLE} && ! rm $SSL_CERT_FILE 2>&-")).success();
    container.shell(&format!("echo added >> {BUNDLE} && grep added $SSL_CERT_FILE")).success();
}

#[test]
#[ignore = "needs root and nova tools"]
fn falls_back_to_host_roots() {
    let (mut container, mut host) = container(&format!("cat $SSL_CERT_FILE {BUNDLE} | grep -c BEGIN"));
    let main = container.start();
    assert!(send(&subscription(&mut host), &pem("AQID")));
    let host_roots = std::fs::read_to_string(BUNDLE).unwrap().matches("BEGIN").count();
    assert_eq!(main.finish().success(), format!("{}\n", 2 * (host_roots + 1)));
}

#[test]
#[ignore = "needs root and nova tools"]
fn never_writes_ca_to_shared_directory() {
    let (mut container, mut host) = container("true");
    container.write("certs/ca-certificates.crt", &pem("AAAA"));
    container.share("certs", "/etc/ssl/certs", false);
    let main = container.start();
    assert!(send(&subscription(&mut host), &pem("AQID")));
    main.finish().success();
    assert_eq!(container.read("certs/ca-certificates.crt"), pem("AAAA"));
}

#[test]
#[ignore = "needs root and nova tools"]
fn does_not_start_without_supervisor() {
    let (mut container, _host) = container("echo started");
    container.guest.config["ready_timeout_s"] = json!(3);
    container.run().expect_error(125, "no supervisor accepted the guest");
}
