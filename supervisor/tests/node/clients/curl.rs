//! Drives curl, with one invocation per shared connection, and converts its output to the report format of the other
//! test clients.

use std::fs;
use std::path::Path;
use std::process::Command;

use nova_testkit::programs::run;
use serde_json::{Value, json};

use super::app::{BODY_LEN, CONCURRENT_REQUESTS};
use super::fixture::{ClientTarget, MTLS_PORT, PLAIN_PORT, SERVER_NAME};

pub(crate) fn run_all(curl: &Path, target: ClientTarget<'_>) -> Vec<Value> {
    let body: Vec<u8> = (0..BODY_LEN).map(|offset| u8::try_from(offset % 251).unwrap()).collect();
    fs::write(target.node.dir.path().join("sent"), &body).unwrap();
    let sent = target.file("sent");
    let upload = ["-X", "POST", "-T", sent.as_str(), "-H", "Transfer-Encoding: chunked", "-H", "TE: trailers"];
    let expect_header = "Expect: 100-continue";
    let reuse: Vec<String> = (0..20).map(|index| format!("/v1/orders/{index}")).collect();

    let mut sequence = vec![
        ("get", vec![], "/v1/orders/42?color=blue&color=%20red"),
        ("echo", [&upload[..], &["-H", "Expect:"]].concat(), "/v1/orders/echo"),
        ("expect", [&upload[..], &["-H", expect_header, "--expect100-timeout", "20"]].concat(), "/v1/orders/echo"),
        ("head", vec!["-I"], "/v1/orders/42"),
        ("none", vec![], "/v1/orders/none"),
        ("denied", vec!["-X", "DELETE"], "/v1/orders/42"),
    ];

    sequence.extend(reuse.iter().map(|path| ("reuse", vec![], path.as_str())));
    let output = run_transfers(curl, target, &sequence);
    let mut results: Vec<Value> = output.iter().take(6).cloned().collect();
    let statuses: Vec<_> = output[6..].iter().map(|result| &result["status"]).collect();
    results.push(json!({"call": "reuse", "statuses": statuses}));
    results.push(run_parallel(curl, target));
    let denied_upload = ("denied_upload", [&upload[..], &["-H", "Expect:"]].concat(), "/v2/upload");
    results.extend(run_transfers(curl, target, &[denied_upload]));
    results
}

/// Runs one process per request, because curl 7.88 cannot reuse a prior-knowledge HTTP/2 connection.
pub(crate) fn run_separately(curl: &Path, target: ClientTarget<'_>) {
    let sent = target.file("sent");
    fs::write(&sent, vec![7; BODY_LEN]).unwrap();

    for (call, args, path, status) in [
        ("get", &[][..], "/v1/orders/1", 200),
        ("echo", &["-X", "POST", "-T", &sent], "/v1/orders/echo", 200),
        ("denied", &["-X", "DELETE"], "/v1/orders/1", 403),
    ] {
        let result = run_transfers(curl, target, &[(call, args.to_vec(), path)]).remove(0);
        assert_eq!((&result["status"], &result["protocol"]), (&json!(status), &json!("HTTP/2.0")), "{result}");
        assert!(call != "echo" || result["same"] == true, "{result}");
    }
}

fn common_args(target: ClientTarget<'_>) -> Vec<String> {
    let resolve = format!("{SERVER_NAME}:{}:{}", target.port, target.address());
    let version = match (target.protocol, target.port) {
        ("h2", PLAIN_PORT) => "--http2-prior-knowledge",
        ("h2", _) => "--http2",
        _ => "--http1.1",
    };

    let mut args = ["-sS", "--max-time", "20", "--resolve", resolve.as_str(), version].map(str::to_owned).to_vec();
    if target.port != PLAIN_PORT {
        args.extend(["--cacert".to_owned(), target.file("ca.pem")]);
    }
    if target.port == MTLS_PORT {
        args.extend(["--cert".to_owned(), target.file("x.crt"), "--key".to_owned(), target.file("x.key")]);
    }

    args
}

/// Runs the requests sequentially in one process so that they share its connections.
fn run_transfers(curl: &Path, target: ClientTarget<'_>, calls: &[(&str, Vec<&str>, &str)]) -> Vec<Value> {
    let mut command = Command::new(curl);
    command.arg("-q");

    for (index, (_, args, path)) in calls.iter().enumerate() {
        if index > 0 {
            command.arg("--next");
        }
        command.args(common_args(target)).args(args).args(["-w", "%{json}\n"]);
        command.args(["-o", &target.file(&format!("body-{index}")), "-D", &target.file(&format!("head-{index}"))]);
        command.arg(format!("{}{path}", target.url()));
    }

    let output = run(target.node.dir.path(), &mut command).json_lines();
    assert_eq!(output.len(), calls.len());
    calls.iter().enumerate().map(|(index, (call, ..))| to_report(target, call, index, &output[index])).collect()
}

fn to_report(target: ClientTarget<'_>, call: &str, index: usize, output: &Value) -> Value {
    let read = |kind: &str| fs::read(target.file(&format!("{kind}-{index}"))).unwrap_or_default();
    // For HEAD, curl writes the headers to the body file.
    let body = if call == "head" { Vec::new() } else { read("body") };

    let heads = String::from_utf8_lossy(&read("head")).into_owned();
    let last_header = |name: &str| {
        let has_name = |line: &&str| line.split(':').next().is_some_and(|key| key.eq_ignore_ascii_case(name));
        heads.lines().rev().find(has_name).and_then(|line| line.split_once(": ")).map_or("", |(_, value)| value)
    };

    let sent = || fs::read(target.file("sent")).unwrap();
    json!({
        "call": call,
        "status": output["http_code"],
        "protocol": if output["http_version"] == "2" { "HTTP/2.0" } else { "HTTP/1.1" },
        "length": body.len(),
        "body": String::from_utf8_lossy(&body[..body.len().min(200)]),
        "same": call != "get" && body == sent(),
        "content_length": last_header("content-length"),
        "type": last_header("content-type"),
        "decision_id": last_header("x-nova-decision-id"),
        "trailer": last_header("x-length"),
        "continued": heads.lines().any(|line| line.contains(" 100")),
        "problem_status": serde_json::from_slice::<Value>(&body).map_or(json!(0), |problem| problem["status"].clone()),
    })
}

/// Sends parallel requests, which the app holds until all have arrived.
fn run_parallel(curl: &Path, target: ClientTarget<'_>) -> Value {
    let mut command = Command::new(curl);
    command.args(["-q", "-Z", "--parallel-max", "8"]).args(common_args(target)).args(["-w", "%{json}\n"]);
    for _ in 0..CONCURRENT_REQUESTS {
        command.args(["-o", "/dev/null", &format!("{}/v1/orders/together", target.url())]);
    }
    let output = run(target.node.dir.path(), &mut command).json_lines();
    json!({"call": "together", "statuses": output.iter().map(|result| result["http_code"].clone()).collect::<Vec<_>>()})
}
