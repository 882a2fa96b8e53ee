//! MCP tool grants, with the official SDKs as clients and servers.

use std::fs;
use std::net::TcpStream;

use nova_testkit::oci::{Layer, busybox};
use nova_testkit::programs::{PYTHON, package_dir};
use nova_testkit::wait_for_within;
use serde_json::Value;

use crate::common::{Host, TIMEOUT, UPSTREAM};

const RUN: &str =
    "run -d --isolation container -v /usr:/usr:ro -v /mnt/python:/python:ro -v /mnt/typescript:/typescript:ro";
const PYTHON_URL: &str = "https://api.example.com:8443/mcp";
const TYPESCRIPT_URL: &str = "http://tools:8000/mcp";
/// The protocol revisions of each client's two sessions.
const REVISIONS: [&str; 2] = ["2025-11-25", "2026-07-28"];

/// Mounts the SDKs where the user can read them, and returns an image that uses them.
fn image(host: &Host) -> String {
    for language in ["python", "typescript"] {
        let target = format!("/mnt/{language}");
        fs::create_dir(&target).unwrap();
        rustix::mount::mount_bind(package_dir(&format!("mcp-{language}")), target).unwrap();
    }

    let layer = Layer::new()
        .symlink("lib", "usr/lib")
        .symlink("lib64", "usr/lib64")
        .file("client.py", 0o644, include_str!("client.py"))
        .file("client.cjs", 0o644, include_str!("client.cjs"))
        .file("server.cjs", 0o644, include_str!("server.cjs"));
    let image = busybox().layer(layer).env("PYTHONPATH=/python").env("NODE_PATH=/typescript/node_modules");
    image.write(&host.dir().join("image"))
}

fn start_servers(host: &Host, image: &str) {
    let mut python = host.internet(PYTHON);
    python.args(["-c", include_str!("server.py"), "8443", "cert.pem", "key.pem"]);
    #[expect(clippy::zombie_processes, reason = "it ends with the PID namespace")]
    python.current_dir(host.internet_dir()).env("PYTHONPATH", "/mnt/python").spawn().unwrap();

    host.nova(&format!("{RUN} --name tools --expose 8000/http {image} node /server.cjs 8000"));
    wait_for_within(TIMEOUT, "the workload listens", || host.nova("logs tools").find("ready"));
    wait_for_within(TIMEOUT, "the host listens", || TcpStream::connect((UPSTREAM, 8443)).ok());
}

/// Runs a client against `url`, and returns the results of its sessions.
fn sessions(host: &Host, client: &str, url: &str) -> Vec<Value> {
    let output = host.nova(&format!("exec app -- {client} {url}"));
    let sessions: Vec<Value> = output.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert!(sessions.iter().map(|session| &session["version"]).eq(REVISIONS), "{output}");
    sessions
}

#[track_caller]
fn assert_result(session: &Value, call: &str, expected: &str) {
    assert!(session[call].as_str().unwrap().contains(expected), "{session}");
}

#[test]
#[ignore = "agents: needs root, crun and the MCP SDKs"]
fn sdks_call_only_granted_tools() {
    let Some(host) = Host::enter(&sdks_call_only_granted_tools) else { return };
    let host = host.rootless();
    let image = image(&host);
    start_servers(&host, &image);

    let tools = format!("--allow '{PYTHON_URL} tools=read' --allow '{TYPESCRIPT_URL} tools=read'");
    for wider in ["tools", "*.example.com:8443"] {
        let error = host.error(&format!("{RUN} --allow '{wider}' {tools} {image} true"));
        assert!(error.contains("would allow the MCP tools"), "{error}");
    }

    let mut run = host.command(&format!("{RUN} --name app --secret TOKEN@api.example.com {tools} {image} sleep 9999"));
    let started = host.output(run.env("TOKEN", "secret-value"));
    assert_eq!(started.code, Some(0), "{started:?}");

    for client in ["python3 /client.py", "node /client.cjs"] {
        for session in [PYTHON_URL, TYPESCRIPT_URL].iter().flat_map(|url| sessions(&host, client, url)) {
            assert_eq!(session["tools"], 2);
            assert_result(&session, "delete", "error -32010");
            assert_result(&session, "delete", "no rule allows the tool \"delete\"");
            assert_result(&session, "file", "no rule allows the method \"resources/read\"");
            assert_result(&session, "read", "ran read");
        }
    }

    let observed = host.nova("observe --tail 1000 app");
    for call in ["GET api.example.com:8443/mcp", "DELETE api.example.com:8443/mcp", "tools:8000/mcp tool=read"] {
        assert!(observed.lines().any(|line| line.contains(call) && line.contains("allow")), "{call}\n{observed}");
    }

    // The server would run any tool on this path, so no grant is suggested for it.
    host.error("exec app -- node /client.cjs http://tools:8000/other");
    let flag = |url| format!("--allow 'POST {url} tools=delete mcp_methods=resources/read'");
    let suggested = host.nova("suggest app");
    assert!(suggested.contains(&flag(PYTHON_URL)) && suggested.contains(&flag(TYPESCRIPT_URL)), "{suggested}");
    assert_eq!(suggested.matches("--allow").count(), 2, "{suggested}");

    let session = sessions(&host, "node /client.cjs", PYTHON_URL).remove(0);
    let id = session["delete"].as_str().unwrap().rsplit(' ').next().unwrap().trim_end_matches(')');
    let why = host.json(&format!("why --json {id}"));
    assert_eq!(why["call"], "POST api.example.com:8443/mcp tool=delete");
    assert_eq!(why["flag"], format!("--allow 'POST {PYTHON_URL} tools=delete'"));

    host.nova(&format!("allow {id} --yes"));
    for session in sessions(&host, "node /client.cjs", PYTHON_URL) {
        assert_result(&session, "delete", "ran delete");
        assert_result(&session, "file", "error -32010");
    }
}
