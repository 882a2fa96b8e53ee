//! One real node of the fleet: a supervisor that polls nginx, and the relay of a guest that makes calls.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::path::Path;

use nova_testkit::free_port;
use serde_json::json;

use super::inputs::{CALLER, TENANT};
use super::process::{Process, program, wait_until};
use super::server::BundleServer;

const BOOT_TOKEN: &str = "00000000000000000000000000000011";
pub(super) const ALLOWED: &str = "HTTP/1.1 200";
pub(super) const DENIED: &str = "HTTP/1.1 403";

pub(super) struct Node {
    proxy_port: u16,
    processes: [Process; 3],
}

impl Node {
    /// Starts the node with this number, on which [`CALLER`] must have a pod.
    pub(super) fn start(dir: &Path, number: usize, server: &BundleServer) -> anyhow::Result<Self> {
        server.save_client_certificate(number)?;
        fs::write(dir.join("supervisor.toml"), supervisor_config(number, server.port))?;

        let endpoint = json!({
            "workload_id": CALLER, "tenant": TENANT, "pod_uid": "pod", "workload_ip": "127.0.0.11",
            "backend": {"hybrid": {"file": "v.sock", "half_close": false}}, "boot_token": BOOT_TOKEN,
        });
        fs::write(dir.join("endpoints.yaml"), json!({ "endpoints": [endpoint] }).to_string())?;

        let proxy_port = free_port();
        let guest = json!({
            "boot_token": BOOT_TOKEN, "link": {"unix": {"dir": "guest"}}, "host_ports": [15001], "guest_port": 15080,
            "framed": true, "proxy_port": proxy_port,
        });
        fs::write(dir.join("guest.json"), guest.to_string())?;
        fs::create_dir_all(dir.join("guests/pod"))?;
        fs::create_dir(dir.join("guest"))?;

        let processes = [
            Process::spawn(dir, &program("nova-supervisor")?, "run --config supervisor.toml")?,
            Process::spawn(dir, &program("nova-agent")?, "mux --socket guests/pod/v.sock --guest guest")?,
            Process::spawn_with_input(dir, &program("nova-relay")?, "", File::open(dir.join("guest.json"))?.into())?,
        ];
        Ok(Self { proxy_port, processes })
    }

    /// Calls a port on loopback until the response starts with `expected`.
    pub(super) fn wait_for_response(&mut self, port: u16, expected: &str) -> anyhow::Result<()> {
        wait_until(expected, || {
            self.processes.iter_mut().try_for_each(Process::check_running)?;
            Ok(self.call(port).is_ok_and(|response| response == expected.as_bytes()))
        })
    }

    fn call(&self, port: u16) -> io::Result<[u8; ALLOWED.len()]> {
        let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, self.proxy_port))?;
        let request = format!("GET http://127.0.0.1:{port}/ HTTP/1.1\r\nHost: 127.0.0.1:{port}\r\n\r\n");
        stream.write_all(request.as_bytes())?;

        let mut response = [0; ALLOWED.len()];
        stream.read_exact(&mut response)?;
        Ok(response)
    }
}

/// Starts a server that answers every request, and returns its port.
pub(super) fn start_upstream() -> io::Result<u16> {
    let listener = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let port = listener.local_addr()?.port();

    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            // The caller repeats a call that fails.
            if nova_testkit::read_raw_head(&mut stream).is_ok() {
                let _ = write!(stream, "{ALLOWED} OK\r\nContent-Length: 0\r\nConnection: close\r\n\r\n");
            }
        }
    });
    Ok(port)
}

fn supervisor_config(number: usize, server_port: u16) -> String {
    format!(
        r#"
        node = {{ id = "node-{number}", mode = "dev", workers = 1 }}
        endpoints = {{ file = "endpoints.yaml" }}
        identity = {{ source = "dev" }}
        guests = {{ root = "guests" }}
        routes = {{ mode = "none" }}
        audit = {{ file = "audit.jsonl" }}
        admin = {{ socket = "admin.sock" }}
        lab = {{ allow_destinations = ["127.0.0.0/8"] }}

        [policy]
        url = "https://127.0.0.1:{server_port}/node-{number}/bundle.tar.gz"
        ca = "ca.crt"
        client_chain = "client.crt"
        client_key = "client.key"
        keys = "keys.json"
        store = "store"
        "#
    )
}
