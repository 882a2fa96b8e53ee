//! Distribution with `deploy/nginx/bundles.conf`.

use std::fs;
use std::net::TcpStream;
use std::process::Command;

use nova_testkit::programs::{KillOnDrop, installed, try_run};
use nova_testkit::{free_port, supervisor_binary, wait_until, workspace_root};

use super::fixture::{Fixture, table};
use crate::cli_support::assert_success;

#[test]
#[ignore = "needs interop tools (nginx, openssl, curl)"]
fn serves_each_node_only_its_bundle() {
    let fixture = Fixture::new();
    let port = free_port();
    fixture.write("table.yaml", &table("n2, isolation: dedicated"));
    assert_success(&fixture.once(""));
    let _controller = fixture.start("");
    let _nginx = start_nginx(&fixture, port);
    for (name, subject) in [("n1", "/CN=n1"), ("n2", "/CN=n2"), ("c", "/OU=t.c/CN=n2")] {
        issue(&fixture, name, subject, "extendedKeyUsage=clientAuth");
    }
    run(&fixture, "openssl", &format!("{NEW_CERTIFICATE} -subj /CN=n1 -keyout forged.key -out forged.crt"));
    for (client, path, status) in [
        ("n1", "n1/bundle.tar.gz", "200"),
        ("n2", "n2/bundle.tar.gz", "200"),
        ("c", "n2/t.c.tar.gz", "200"),
        ("n1", "n2/bundle.tar.gz", "403"),
        ("n1", "n1/../n2/bundle.tar.gz", "403"),
        ("n1", "n1/%2e%2e/n2/bundle.tar.gz", "403"),
        ("n1", "n2/t.c.tar.gz", "403"),
        ("n1", "n1/", "403"),
        ("c", "n2/bundle.tar.gz", "403"),
        ("forged", "n1/bundle.tar.gz", "400"),
        ("", "n1/bundle.tar.gz", "400"),
    ] {
        let identity =
            if client.is_empty() { String::new() } else { format!("--cert {client}.crt --key {client}.key") };
        let options = "-sS --noproxy * --path-as-is --cacert ca.crt -o /dev/null -w %{http_code}";
        let actual = run(&fixture, "curl", &format!("{options} {identity} https://127.0.0.1:{port}/{path}"));
        assert_eq!(actual.trim(), status, "{client} fetches {path}");
    }

    let _supervisor = start_supervisor(&fixture, port);
    let is_current = || {
        let output = Command::new(supervisor_binary())
            .args(["policy", "--json", "--socket"])
            .arg(fixture.path("admin.sock"))
            .output();
        String::from_utf8_lossy(&output.unwrap().stdout).contains(&format!("\"n1@{}\"", fixture.verified("n1").0))
    };
    wait_until("the supervisor has the first bundle", is_current);
    fixture.write("rules/ab.yaml", "[]");
    wait_until("the supervisor has the revocation", || !fixture.mentions("n1", "a-to-b") && is_current());
}

const NEW_CERTIFICATE: &str = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 1";

fn run(fixture: &Fixture, program: &str, args: &str) -> String {
    try_run(Command::new(installed(program)).args(args.split_whitespace()).current_dir(fixture.path(""))).unwrap()
}

fn issue(fixture: &Fixture, name: &str, subject: &str, extension: &str) {
    let issuer = "-CA ca.crt -CAkey ca.key -addext basicConstraints=CA:FALSE";
    let files = format!("-keyout {name}.key -out {name}.crt");
    run(fixture, "openssl", &format!("{NEW_CERTIFICATE} {issuer} -addext {extension} -subj {subject} {files}"));
}

fn start_nginx(fixture: &Fixture, port: u16) -> KillOnDrop {
    run(fixture, "openssl", &format!("{NEW_CERTIFICATE} -subj /CN=ca -keyout ca.key -out ca.crt"));
    issue(fixture, "server", "/CN=server", "subjectAltName=IP:127.0.0.1");
    let dir = fixture.path("").display().to_string();
    let server = fs::read_to_string(workspace_root().join("deploy/nginx/bundles.conf")).unwrap();
    let server = server.replace("/etc/nova/bundles/", &dir).replace("/srv/nova/bundles", &format!("{dir}out"));
    let server = server.replace("/var/log/nginx/", &dir);
    let server = server.replace("listen 8443", &format!("listen 127.0.0.1:{port}"));
    let temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map(|kind| format!("{kind}_temp_path tmp;"));
    let http = format!("access_log off; {}\n{server}", temporary.concat());
    fixture
        .write("nginx.conf", &format!("daemon off; master_process off; pid nginx.pid; events {{}} http {{ {http} }}"));
    let nginx = fixture.spawn(&installed("nginx"), &format!("-e stderr -p {dir} -c nginx.conf"));
    wait_until("nginx listens", || TcpStream::connect(("127.0.0.1", port)).is_ok());
    nginx
}

fn start_supervisor(fixture: &Fixture, port: u16) -> KillOnDrop {
    fixture.write("endpoints.yaml", "endpoints: []");
    let config = format!(
        r#"
        node = {{ id = "n1", mode = "dev", workers = 1 }}
        endpoints = {{ file = "endpoints.yaml" }}
        identity = {{ source = "dev" }}
        guests = {{ root = "guests" }}
        routes = {{ mode = "none" }}
        audit = {{ file = "audit.jsonl" }}
        admin = {{ socket = "admin.sock" }}
        [policy]
        url = "https://127.0.0.1:{port}/n1/bundle.tar.gz"
        ca = "ca.crt"
        client_chain = "n1.crt"
        client_key = "n1.key"
        keys = "keys.json"
        store = "store"
        "#
    );

    fixture.write("supervisor.toml", &config);
    fixture.spawn(&supervisor_binary(), "run --config supervisor.toml")
}
