//! Tests installation of the supervisor's TLS interception CA in the guest.

use std::fs;
use std::io::{Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::channel;

use nova_proto::hello::{HEADER_LEN, HelloKind, parse_header};
use nova_proto::trust::encode;
use nova_testkit::wait_until;
use serde_json::json;

use crate::common::data_record;
use crate::common::process_guest::{ProcessGuest, expect_exit};

const CA: &str = "-----BEGIN CERTIFICATE-----\nAQID\n-----END CERTIFICATE-----\n";
const OTHER_CA: &str = "-----BEGIN CERTIFICATE-----\nBAUG\n-----END CERTIFICATE-----\n";

struct Guest(ProcessGuest);

impl Guest {
    fn new(script: &str, ports: &[u32]) -> Self {
        let mut guest = ProcessGuest::shell(script);
        guest.config["host_ports"] = json!(ports);
        guest.config["trust_dir"] = json!(guest.path("trust"));
        guest.config["env"]["JAVA_TOOL_OPTIONS"] = json!("-Xmx1g");
        Self(guest)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path(name)
    }

    /// Runs a mock supervisor that sends `pem` once. It closes the first request without a response to force a retry.
    fn serve_ca(&self, port: u32, pem: &str) {
        let pem = pem.to_owned();
        self.serve_trust(port, move |attempt, connection| {
            if attempt > 1 {
                connection.send_pem(&pem);
                let is_installed = u8::from(!pem.is_empty());
                assert_eq!(connection.read_ack(), Some(is_installed), "only a non-empty bundle is installed");
                connection.read_ack();
            }
        });
    }

    /// Runs a mock supervisor that calls `handler` for each trust request with its 1-based attempt number.
    fn serve_trust(&self, port: u32, handler: impl Fn(usize, &mut TrustConnection) + Send + Sync + 'static) {
        let listener = UnixListener::bind(self.path(&format!("host_{port}"))).unwrap();
        let handler = Arc::new(handler);
        std::thread::spawn(move || {
            let mut held = Vec::new();
            let mut attempt = 0;
            for mut stream in listener.incoming().flatten() {
                let mut head = [0; HEADER_LEN];
                if stream.read_exact(&mut head).is_err() {
                    continue;
                }

                if parse_header(&head).unwrap().kind != HelloKind::Trust {
                    held.push(stream);
                    continue;
                }

                attempt += 1;
                let handler = Arc::clone(&handler);
                std::thread::spawn(move || handler(attempt, &mut TrustConnection(stream)));
            }
        });
    }

    /// Runs the guest with umask 077 and returns its stdout and stderr. Panics unless the app exits with 42.
    #[track_caller]
    fn run(&self) -> (String, String) {
        expect_exit(self.0.start_under(&["sh", "-c", "umask 077 && exec unshare -Urn \"$@\"", "sh"]), 42)
    }
}

/// The supervisor's end of a framed trust connection.
struct TrustConnection(UnixStream);

impl TrustConnection {
    fn send_pem(&mut self, pem: &str) {
        let _ = self.0.write_all(&data_record(&encode(pem).unwrap()));
    }

    /// Reads the guest's acknowledgement (1 if installed), or returns `None` if the guest has disconnected.
    fn read_ack(&mut self) -> Option<u8> {
        let mut record = [0; 4];
        self.0.read_exact(&mut record).ok()?;
        assert_eq!(record[..3], [0, 0, 1], "expected a one-byte data record");
        Some(record[3])
    }
}

/// App script that exits with 42 once its bundle contains `OTHER_CA`. Every poll checks that the bundle is complete.
const WAIT_FOR_OTHER_CA: &str = r#"
echo started > $DIR/started
for _ in $(seq 6000); do
    bundle=$(cat $SSL_CERT_FILE) || exit 1
    case "$bundle" in *-----BEGIN*-----END*) ;; *) exit 2 ;; esac
    case "$bundle" in *BAUG*) cat $DIR/trust/ca.pem; exit 42 ;; esac
    sleep 0.01
done
exit 3"#;

const PRINT_TRUST: &str = "env; cat $DIR/trust/ca.pem $SSL_CERT_FILE; exit 42";

#[test]
#[ignore = "needs user namespaces"]
fn starts_without_ca_on_timeout() {
    let guest = Guest::new("env; ls $DIR/trust; exit 42", &[15001]);
    let (stdout, stderr) = guest.run();
    assert!(!stdout.contains("SSL_CERT_FILE") && !stdout.contains("NODE_EXTRA_CA_CERTS"), "{stdout}");
    assert!(stderr.contains("timed out fetching the interception CA"), "{stderr}");
    assert!(!guest.path("trust").exists());
}

#[test]
#[ignore = "needs user namespaces"]
fn installs_nothing_without_interception() {
    let guest = Guest::new("env; ls $DIR/trust; exit 42", &[15001]);
    guest.serve_ca(15001, "");
    let (stdout, stderr) = guest.run();
    assert!(!stdout.contains("SSL_CERT_FILE") && !stdout.contains("trustStore"), "{stdout}");
    assert!(!stderr.contains("timed out fetching"), "{stderr}");
    assert!(!guest.path("trust").exists());
}

#[test]
#[ignore = "needs user namespaces"]
fn installs_ca_for_common_runtimes() {
    let guest = Guest::new(PRINT_TRUST, &[15001]);
    guest.serve_ca(15001, CA);
    let (stdout, _) = guest.run();
    let dir = guest.path("trust").display().to_string();
    let mode = fs::metadata(&dir).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o755, "the directory must be readable by the app's user");

    for variable in [
        "SSL_CERT_FILE",
        "CURL_CA_BUNDLE",
        "REQUESTS_CA_BUNDLE",
        "GIT_SSL_CAINFO",
        "AWS_CA_BUNDLE",
        "PIP_CERT",
        "CARGO_HTTP_CAINFO",
        "npm_config_cafile",
    ] {
        assert!(stdout.contains(&format!("{variable}={dir}/bundle.pem\n")), "{variable} in {stdout}");
    }

    for variable in ["NODE_EXTRA_CA_CERTS", "DENO_CERT"] {
        assert!(stdout.contains(&format!("{variable}={dir}/ca.pem\n")), "{variable} in {stdout}");
    }

    let java = format!("-Djavax.net.ssl.trustStore={dir}/truststore.p12 -Djavax.net.ssl.trustStoreType=PKCS12 -Xmx1g");
    assert!(stdout.contains(&java), "{stdout}");
    assert!(!stdout.contains("SSL_CERT_DIR="), "{stdout}");
    assert_eq!(stdout.matches(CA).count(), 2, "the CA should be in both ca.pem and the bundle: {stdout}");

    let store = fs::read(guest.path("trust/truststore.p12")).unwrap();
    assert!(store.windows(3).any(|bytes| bytes == [1, 2, 3]), "the Java truststore should contain the CA");
}

#[test]
#[ignore = "needs user namespaces"]
fn fetches_ca_from_each_instance() {
    let guest = Guest::new(PRINT_TRUST, &[15001, 15002]);
    guest.serve_ca(15001, CA);
    guest.serve_ca(15002, OTHER_CA);

    // Retry, because the guest waits only briefly for the second instance, which may be slow on a loaded machine.
    wait_until("both CAs to be installed at startup", || {
        let (stdout, _) = guest.run();
        stdout.matches(CA).count() == 2 && stdout.matches(OTHER_CA).count() == 2
    });
}

#[test]
#[ignore = "needs user namespaces"]
fn starts_despite_absent_instance() {
    let guest = Guest::new(PRINT_TRUST, &[15001, 15002]);
    guest.serve_ca(15002, CA);
    // The unit test `absent_instance_delays_start_only_briefly` checks the delay.
    let (stdout, stderr) = guest.run();
    assert_eq!(stdout.matches(CA).count(), 2, "{stdout}{stderr}");
}

#[test]
#[ignore = "needs user namespaces"]
fn installs_and_acks_ca_update() {
    let guest = Guest::new(WAIT_FOR_OTHER_CA, &[15001]);
    let (tx, rx) = channel();

    let started = guest.path("started");
    let acknowledged = AtomicBool::new(false);
    guest.serve_trust(15001, move |_, connection| {
        connection.send_pem(CA);

        // The guest may have timed out and reconnected.
        let Some(first) = connection.read_ack() else { return };
        assert!(!acknowledged.swap(true, Ordering::Relaxed), "the guest should keep its connection");

        wait_until("the app to start", || started.exists());
        connection.send_pem(&format!("{CA}{OTHER_CA}"));
        let _ = tx.send((first, connection.read_ack()));

        // Hold the connection until the guest exits. Otherwise it reconnects and reinstalls only the first CA.
        connection.read_ack();
    });

    let (stdout, _) = guest.run();
    assert_eq!(stdout, format!("{CA}{OTHER_CA}"), "both CAs should be trusted");
    assert_eq!(rx.recv().unwrap(), (1, Some(1)));

    let store = fs::read(guest.path("trust/truststore.p12")).unwrap();
    assert!([[1, 2, 3], [4, 5, 6]].iter().all(|bytes| store.windows(3).any(|window| window == bytes)));
}

#[test]
#[ignore = "needs user namespaces"]
fn replaces_ca_after_supervisor_restart() {
    let guest = Guest::new(WAIT_FOR_OTHER_CA, &[15001]);
    let started = guest.path("started");
    guest.serve_trust(15001, move |attempt, connection| match attempt {
        1 => {
            connection.send_pem(CA);
            connection.read_ack();
            wait_until("the app to start", || started.exists());
        }
        // The supervisor is still restarting.
        2 | 3 => {}
        _ => {
            connection.send_pem(OTHER_CA);
            connection.read_ack();
            connection.read_ack();
        }
    });
    assert_eq!(guest.run().0, OTHER_CA, "the old CA should have been removed");
}

#[test]
#[ignore = "needs user namespaces"]
fn declines_ca_if_app_started_without_one() {
    let guest = Guest::new("until [ -e $DIR/over ]; do sleep 0.01; done; ls $DIR/trust; exit 42", &[15001]);
    let done = guest.path("over");
    let (tx, rx) = channel();
    guest.serve_trust(15001, move |_, connection| {
        connection.send_pem("");
        // The guest may have timed out and reconnected.
        let Some(first) = connection.read_ack() else { return };
        connection.send_pem(CA);
        let _ = tx.send((first, connection.read_ack()));
        fs::write(&done, "").unwrap();
        connection.read_ack();
    });

    let (_, stderr) = guest.run();
    assert_eq!(rx.recv().unwrap(), (0, Some(0)));
    assert!(stderr.contains("restart the guest"), "{stderr}");
    assert!(!guest.path("trust").exists());
}

#[test]
#[ignore = "needs user namespaces (a system CA bundle)"]
fn updates_system_bundle_only_in_guest() {
    let bundle = nova_proto::trust::SYSTEM_BUNDLE_PATHS.into_iter().find(|path| fs::exists(path).unwrap());
    let bundle = bundle.expect("this test requires a system CA bundle");
    let before = fs::read_to_string(bundle).unwrap();

    let script = format!(
        "grep -qx AQID {bundle} || exit 1; touch $DIR/started
         for _ in $(seq 6000); do grep -qx BAUG $SSL_CERT_FILE && exec cat {bundle}; sleep 0.01; done; exit 2"
    );

    let guest = Guest::new(&script, &[15001]);
    let started = guest.path("started");
    guest.serve_trust(15001, move |_, connection| {
        connection.send_pem(CA);
        connection.read_ack();
        wait_until("the app to start", || started.exists());
        connection.send_pem(OTHER_CA);
        while connection.read_ack().is_some() {}
    });

    // The outer shell stands in for a host that shares its mount namespace with nova-init.
    let host = format!("\"$@\" && ! grep -qx BAUG {bundle}");
    let init = guest.0.start_under(&["unshare", "-Urnm", "--propagation=shared", "sh", "-c", &host, "sh"]);
    let (stdout, _) = expect_exit(init, 0);
    assert!(stdout.ends_with(OTHER_CA) && !stdout.contains(CA));
    assert_eq!(stdout.matches("BEGIN CERT").count(), before.matches("BEGIN CERT").count() + 1);
}
