//! Tests for the webhook server: malformed requests, certificate reload, metrics and shutdown.

use std::io::{ErrorKind, Read, Write};
use std::process::Command;

use serde_json::json;

use crate::support::{Webhook, admission_command, review, wait_for, write_certificate};

#[test]
fn rejects_unsupported_reviews() {
    let webhook = Webhook::start();
    let mut old = review("", "Pod", &json!({}));
    old["apiVersion"] = "admission.k8s.io/v1beta1".into();

    for (body, expected) in [
        ("{}".to_owned(), "invalid AdmissionReview"),
        (old.to_string(), "set admissionReviewVersions: [v1]"),
        (review("apps", "Deployment", &json!({})).to_string(), "Deployment of group \"apps\" is not supported"),
        (review("", "Pod", &json!({"spec": 5})).to_string(), "invalid AdmissionReview"),
    ] {
        let (status, response) = webhook.request("POST", "/validate", &body);
        assert!(status == 400 && response.contains(expected), "{status} {response}");
    }

    assert_eq!(webhook.request("GET", "/validate", "").0, 404);
    assert_eq!(webhook.rejection("", "Pod", &json!(null)), None, "a deleted pod");
}

#[test]
fn rejects_reviews_that_expand_in_memory() {
    let webhook = Webhook::start();
    let many = vec![json!({}); 60_000];
    for pod in [
        json!({"spec": {"volumes": many}}),
        json!({"spec": {"containers": [{"name": "\"", "volumeMounts": many}]}}),
        json!({"spec": "\u{7f}".repeat(2 << 20)}),
    ] {
        let (status, response) = webhook.request("POST", "/validate", &review("", "Pod", &pod).to_string());
        assert!(status == 400 && response.contains("make the object smaller"), "{status} {response:.200}");
    }

    let annotated = json!({"metadata": {"annotations": {"a": "\",{[".repeat(60_000)}}});
    assert_eq!(webhook.rejection("", "Pod", &annotated), None, "punctuation in a string is not counted");
}

#[test]
fn shortens_logged_and_echoed_values() {
    let webhook = Webhook::start();
    for field in ["/apiVersion", "/request/uid", "/request/name", "/request/kind/kind", "/request/object/spec"] {
        let mut body = review("config.aether.io", "EndpointPolicy", &json!({"spec": null}));
        body["request"]["name"] = "".into();
        *body.pointer_mut(field).unwrap() = "é".repeat(100_000).into();
        assert!(webhook.request("POST", "/validate", &body.to_string()).1.len() < 4096, "{field}");
    }

    wait_for("log of the last review", || webhook.log().contains("invalid type").then_some(()));
    assert!(webhook.log().len() < 20_000);
}

#[test]
fn slow_clients_do_not_block_others() {
    let webhook = Webhook::start();
    let slow_client = || {
        let mut stream = webhook.connect().unwrap();
        stream.write_all(b"POST /validate HTTP/1.1\r\nhost: nova\r\ncontent-length: 5000000\r\n\r\n{").unwrap();
        stream
    };

    // Retry, because on a loaded machine the slow clients may time out before the review completes.
    wait_for("a response while slow clients are pending", || {
        let mut clients: Vec<_> = (0..8).map(|_| slow_client()).collect();
        assert_eq!(webhook.rejection("", "Pod", &json!({})), None);
        let all_pending = clients.iter_mut().all(|client| {
            client.sock.set_nonblocking(true).unwrap();
            client.read(&mut [0]).is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
        });
        all_pending.then_some(())
    });
}

#[test]
fn counts_decisions_from_zero() {
    let webhook = Webhook::start();
    assert_eq!(webhook.request("GET", "/healthz", "").0, 200);

    let count = |kind: &str, outcome: &str| {
        let (_, text) = webhook.request("GET", "/metrics", "");
        let name = format!("nova_admission_decisions_total{{kind=\"{kind}\",outcome=\"{outcome}\"}} ");
        text.lines().find_map(|line| line.strip_prefix(&name)?.parse::<u64>().ok())
    };
    assert_eq!(count("Pod", "allowed"), Some(0));
    assert_eq!(count("EndpointPolicy", "bad_target"), Some(0));

    webhook.rejection("", "Pod", &json!({}));
    webhook.rejection("config.aether.io", "EndpointPolicy", &json!({}));
    assert_eq!(count("Pod", "allowed"), Some(1));
    assert_eq!(count("EndpointPolicy", "bad_target"), Some(1));
}

#[test]
fn reloads_only_valid_certificates() {
    let webhook = Webhook::start();
    let old = std::fs::read(webhook.dir.path().join("tls.crt")).unwrap();
    write_certificate(webhook.dir.path());

    // The client trusts only the certificate on disk.
    wait_for("new certificate", || webhook.try_request("GET", "/healthz", "").ok());
    let new = std::fs::read(webhook.dir.path().join("tls.crt")).unwrap();
    assert_ne!(old, new);

    let key = webhook.dir.path().join("tls.key");
    std::fs::write(&key, "nonsense").unwrap();
    wait_for("the key to be rejected", || webhook.log().contains("does not contain a PEM private key").then_some(()));
    assert_eq!(webhook.request("GET", "/healthz", "").0, 200);
}

#[test]
fn exits_on_sigterm_or_missing_certificate() {
    let mut webhook = Webhook::start();
    let status = Command::new("sh").args(["-c", "kill $0"]).arg(webhook.process.0.id().to_string()).status().unwrap();
    assert!(status.success());
    assert!(webhook.process.0.wait().unwrap().success());

    let output = admission_command()
        .args(["webhook", "--webhook-certificate", "/none", "--webhook-key", "/none"])
        .output()
        .unwrap();

    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success(), "{stderr}");
    assert!(stderr.contains("/none does not exist; publish the file at this path"), "{stderr}");
}

#[test]
fn filters_every_thread() {
    let webhook = Webhook::start();
    nova_testkit::kernel::assert_filtered(webhook.process.0.id());
}

#[test]
fn requires_landlock() {
    nova_testkit::kernel::without_landlock(|| {
        let mut program = Command::new(env!("CARGO_BIN_EXE_nova-controller"));
        let output =
            program.args(["webhook", "--webhook-certificate", "none", "--webhook-key", "none"]).output().unwrap();
        assert!(String::from_utf8_lossy(&output.stderr).contains("pass --allow-no-landlock"), "{output:?}");
    });
}
