//! A bundle server that requires a bearer token.

use std::fs;
use std::io::Write;
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::process::Command;

use nova_testkit::node::admin::send_request;
use nova_testkit::node::pair::read_config;
use nova_testkit::programs::KillOnDrop;
use nova_testkit::{Node, RULES, read_raw_head, supervisor_binary, wait_until};
use serde_json::{Value, json};
use tempfile::NamedTempFile;

fn serve_bundle(listener: &UnixListener, bundle: &[u8]) {
    for mut stream in listener.incoming().flatten() {
        let head = read_raw_head(&mut stream).unwrap_or_default();
        let status = if head.contains("\r\nauthorization: Bearer fresh-secret\r\n") { 200 } else { 401 };

        let head = format!("HTTP/1.1 {status} X\r\nContent-Length: {}\r\n\r\n", bundle.len());
        let _ = stream.write_all(&[head.as_bytes(), bundle].concat());
    }
}

fn replace_token(path: &Path, token: &str) {
    let mut file = NamedTempFile::new_in(path.parent().unwrap()).unwrap();
    writeln!(file, "{token}").unwrap();
    file.persist(path).unwrap();
}

#[test]
fn sends_rotated_token() {
    let node = Node::start();
    let dir = node.dir.path();
    node.kill();

    let socket = dir.join("bundles.sock");
    let listener = UnixListener::bind(&socket).unwrap();
    let bundle = node.bundle(1000, RULES);
    std::thread::spawn(move || serve_bundle(&listener, &bundle));

    // No other setting opens this directory in the sandbox.
    let secrets = tempfile::tempdir().unwrap();
    let token_file = secrets.path().join("token");
    replace_token(&token_file, "split-secret\r\nx: y");

    let config = read_config(dir);
    let file_source = config.lines().find(|line| line.starts_with("bundle =")).unwrap();
    let source = format!("url = 'unix://{}:/b'\ntoken_file = '{}'", socket.display(), token_file.display());
    let supervisor = |action| {
        let mut command = Command::new(supervisor_binary());
        command.args([action, "--config"]).arg(dir.join("token.toml"));
        command
    };

    let plaintext = config.replace(file_source, "url = 'http://127.0.0.1:1/b'\ntoken_file = 'token'");
    fs::write(dir.join("token.toml"), plaintext).unwrap();
    let report = String::from_utf8(supervisor("check").output().unwrap().stderr).unwrap();
    assert!(report.contains("plaintext"), "{report}");

    fs::write(dir.join("token.toml"), config.replace(file_source, &source)).unwrap();
    let report = String::from_utf8(supervisor("check").output().unwrap().stderr).unwrap();
    assert!(report.contains("policy.token_file") && !report.contains("-secret"), "{report}");

    let log = dir.join("token.log");
    let _process = KillOnDrop(supervisor("run").stderr(fs::File::create(&log).unwrap()).spawn().unwrap());
    let policy = || send_request(&dir.join("admin.sock"), &json!({"op": "policy"})).unwrap_or(Value::Null);
    wait_until("the file is rejected", || policy()["failures"]["client_token"].is_u64());

    replace_token(&token_file, "stale-secret");
    wait_until("the token is rejected", || policy()["failures"]["server_unauthorized"].is_u64());

    replace_token(&token_file, "fresh-secret");
    wait_until("the bundle is active", || policy()["serial"] == 1000);

    let log = fs::read_to_string(log).unwrap();
    assert!(log.contains("renew the token") && !log.contains("-secret"), "{log}");
}
