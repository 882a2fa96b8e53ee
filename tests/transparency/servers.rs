//! The servers. Each listens on a port of 127.0.0.1, with TLS if it is given a certificate.

use std::fs::{self, File};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use nova_testkit::programs::{PYTHON, Running, go_clients, java_program, script};
use nova_testkit::until_within;

use crate::site::Site;
use crate::tools::find;
use crate::{databases, git, web};

/// Some are compiled first, on a busy machine.
const START: Duration = Duration::from_secs(120);

/// A server, as the table names it.
pub(crate) struct Server {
    pub(crate) name: &'static str,
    pub(crate) has: Has,
    /// Whether it speaks HTTP/2 without TLS and with it.
    pub(crate) http2: (bool, bool),
    pub(crate) command: fn(&Site) -> Command,
}

/// What a server has for its clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Has {
    /// The paths of `tests/clients/go/origin.go`.
    Paths,
    /// Files of some sizes and kinds.
    Files,
    /// Something that its clients know.
    Other,
}

/// A server that runs as long as this value lives.
pub(crate) struct Started {
    _process: Running,
    _site: Site,
}

#[rustfmt::skip]
pub(crate) const SERVERS: &[Server] = &[
    Server { name: "go", has: Has::Paths, http2: (true, true), command: go },
    Server { name: "node", has: Has::Paths, http2: (false, false), command: node },
    Server { name: "node-http2", has: Has::Paths, http2: (true, true), command: node_http2 },
    Server { name: "aiohttp", has: Has::Paths, http2: (false, false), command: aiohttp },
    Server { name: "java", has: Has::Paths, http2: (false, false), command: java },
    Server { name: "nginx", has: Has::Files, http2: (false, true), command: web::nginx },
    Server { name: "apache", has: Has::Files, http2: (true, true), command: web::apache },
    Server { name: "http.server", has: Has::Files, http2: (false, false), command: web::http_server },
    // It speaks HTTP/2 without TLS too, but git does not.
    Server { name: "git", has: Has::Other, http2: (false, true), command: git::server },
    Server { name: "grpc-go", has: Has::Other, http2: (true, true), command: grpc_go },
    Server { name: "grpc-python", has: Has::Other, http2: (true, true), command: grpc_python },
    Server { name: "redis", has: Has::Other, http2: (false, false), command: databases::redis },
    Server { name: "postgres", has: Has::Other, http2: (false, false), command: databases::postgres },
];

impl Server {
    pub(crate) fn named(name: &str) -> &'static Self {
        SERVERS.iter().find(|server| server.name == name).unwrap_or_else(|| panic!("no server is called {name}"))
    }

    /// Returns when it accepts connections.
    pub(crate) fn start(&self, site: Site) -> Started {
        let log = site.path().join("log");
        let file = File::create(&log).expect("a file");
        let mut command = (self.command)(&site);
        command.stdin(Stdio::null()).stdout(file.try_clone().expect("a descriptor")).stderr(file);
        let mut process = Running(command.spawn().unwrap_or_else(|error| panic!("{}: {error}", self.name)));
        let said = || fs::read_to_string(&log).unwrap_or_default();
        until_within(START, &format!("{} listens", self.name), || {
            if let Ok(Some(status)) = process.0.try_wait() {
                panic!("{} ended with {status}: {}", self.name, said());
            }
            // PostgreSQL listens before it takes anybody.
            TcpStream::connect(("127.0.0.1", site.port)).is_ok()
                && (self.name != "postgres" || said().contains("ready to accept connections"))
        });
        Started { _process: process, _site: site }
    }
}

fn go(site: &Site) -> Command {
    let mut command = Command::new(go_clients());
    command.arg("origin").args(site.arguments());
    command
}

fn grpc_go(site: &Site) -> Command {
    let mut command = Command::new(go_clients());
    command.arg("echo-server").args(site.arguments());
    command
}

fn grpc_python(site: &Site) -> Command {
    let mut command = script(Path::new(PYTHON), "python/echo.py");
    command.args(site.arguments());
    command
}

fn node(site: &Site) -> Command {
    let mut command = script(&find("node"), "node/origin.mjs");
    command.args(site.arguments());
    command
}

fn node_http2(site: &Site) -> Command {
    let mut command = node(site);
    command.arg("--http2");
    command
}

fn aiohttp(site: &Site) -> Command {
    let mut command = script(Path::new(PYTHON), "python/origin.py");
    command.args(site.arguments());
    command
}

fn java(site: &Site) -> Command {
    let mut command = java_program(&find("java"), &[], "java/Peer.java");
    command.args(site.arguments());
    command
}
