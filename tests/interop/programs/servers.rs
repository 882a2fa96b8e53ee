//! The servers under test. Each listens on 127.0.0.1, with TLS if it has a certificate.

use std::fs::{self, File};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use nova_testkit::programs::{KillOnDrop, PYTHON, go_command, installed, java_program, script};
use nova_testkit::wait_until_within;

use super::server_env::ServerEnv;
use super::{databases, git, web};

/// Allows for servers that must be compiled first, on a loaded machine.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(120);

/// A server, identified by its name in the table.
pub(crate) struct Server {
    pub(crate) name: &'static str,
    pub(crate) kind: ServerKind,
    /// HTTP/2 support in cleartext and over TLS.
    pub(crate) http2: (bool, bool),
    pub(crate) command: fn(&ServerEnv) -> Command,
}

/// The kind of content that a server provides.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ServerKind {
    /// The test endpoints of the Go origin server.
    Origin,
    /// Static files of various sizes and types.
    Files,
    /// Content specific to the server's own clients.
    Other,
}

/// A running server, stopped on drop.
pub(crate) struct RunningServer {
    _process: KillOnDrop,
    _env: ServerEnv,
}

#[rustfmt::skip]
pub(crate) const SERVERS: &[Server] = &[
    Server { name: "go", kind: ServerKind::Origin, http2: (true, true), command: go },
    Server { name: "node", kind: ServerKind::Origin, http2: (false, false), command: node },
    Server { name: "node-http2", kind: ServerKind::Origin, http2: (true, true), command: node_http2 },
    Server { name: "aiohttp", kind: ServerKind::Origin, http2: (false, false), command: aiohttp },
    Server { name: "java", kind: ServerKind::Origin, http2: (false, false), command: java },
    Server { name: "nginx", kind: ServerKind::Files, http2: (false, true), command: web::nginx },
    Server { name: "apache", kind: ServerKind::Files, http2: (true, true), command: web::apache },
    Server { name: "http.server", kind: ServerKind::Files, http2: (false, false), command: web::http_server },
    // Apache also supports cleartext HTTP/2, but git does not.
    Server { name: "git", kind: ServerKind::Other, http2: (false, true), command: git::server },
    Server { name: "gunicorn", kind: ServerKind::Other, http2: (false, false), command: web::gunicorn },
    Server { name: "gunicorn-threads", kind: ServerKind::Other, http2: (false, false), command: web::gunicorn_threads },
    Server { name: "grpc-go", kind: ServerKind::Other, http2: (true, true), command: grpc_go },
    Server { name: "grpc-python", kind: ServerKind::Other, http2: (true, true), command: grpc_python },
    Server { name: "redis", kind: ServerKind::Other, http2: (false, false), command: databases::redis },
    Server { name: "postgres", kind: ServerKind::Other, http2: (false, false), command: databases::postgres },
];

impl Server {
    pub(crate) fn by_name(name: &str) -> &'static Self {
        SERVERS.iter().find(|server| server.name == name).unwrap_or_else(|| panic!("unknown server {name}"))
    }

    /// Starts the server and waits until it accepts connections.
    pub(crate) fn start(&self, env: ServerEnv) -> RunningServer {
        let log = env.path().join("log");
        let file = File::create(&log).unwrap();
        let mut command = (self.command)(&env);
        command.stdin(Stdio::null()).stdout(file.try_clone().unwrap()).stderr(file);

        let mut process = KillOnDrop(command.spawn().unwrap_or_else(|error| panic!("{}: {error}", self.name)));
        let read_log = || fs::read_to_string(&log).unwrap_or_default();
        wait_until_within(STARTUP_TIMEOUT, &format!("{} listens", self.name), || {
            if let Ok(Some(status)) = process.0.try_wait() {
                panic!("{} exited with {status}: {}", self.name, read_log());
            }
            // PostgreSQL listens before it is ready to accept sessions.
            TcpStream::connect(("127.0.0.1", env.port)).is_ok()
                && (self.name != "postgres" || read_log().contains("ready to accept connections"))
        });

        RunningServer { _process: process, _env: env }
    }
}

fn go(env: &ServerEnv) -> Command {
    env.configure(go_command("origin"))
}

fn grpc_go(env: &ServerEnv) -> Command {
    env.configure(go_command("echo-server"))
}

fn grpc_python(env: &ServerEnv) -> Command {
    env.configure(script(Path::new(PYTHON), "python/echo.py"))
}

fn node(env: &ServerEnv) -> Command {
    env.configure(script(&installed("node"), "node/origin.mjs"))
}

fn node_http2(env: &ServerEnv) -> Command {
    let mut command = node(env);
    command.arg("--http2");
    command
}

fn aiohttp(env: &ServerEnv) -> Command {
    env.configure(script(Path::new(PYTHON), "python/origin.py"))
}

fn java(env: &ServerEnv) -> Command {
    env.configure(java_program(&installed("java"), &[], "java/Peer.java"))
}
