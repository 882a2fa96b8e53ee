//! The clients under test. Most are small programs that read requests from a file and print one JSON line per response.

use std::fmt::Write as _;
use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use nova_testkit::programs::{PYTHON, ProcessOutput, go_command, installed, java_program, run_with_env, script};
use serde_json::{Value, json};

use super::{curl, databases, git};
use crate::task::{RequestSpec, Target, Task};

/// A client, identified by its name in the table.
pub(crate) struct Client {
    pub(crate) name: &'static str,
    pub(crate) http2: bool,
    run: Runner,
}

#[derive(Clone, Copy)]
enum Runner {
    /// A program that takes `--task FILE`.
    Program(fn() -> Command),
    Custom(fn(&Task<'_>, &Path) -> Vec<Value>),
}

#[rustfmt::skip]
pub(crate) const CLIENTS: &[Client] = &[
    Client { name: "curl", http2: false, run: Runner::Custom(curl::run_requests) },
    Client { name: "curl-h2", http2: true, run: Runner::Custom(curl::run_requests) },
    Client { name: "node", http2: false, run: Runner::Program(node) },
    Client { name: "node-http2", http2: true, run: Runner::Program(node) },
    Client { name: "fetch", http2: false, run: Runner::Program(fetch) },
    Client { name: "http.client", http2: false, run: Runner::Program(|| python("http.client")) },
    Client { name: "urllib", http2: false, run: Runner::Program(|| python("urllib")) },
    Client { name: "aiohttp", http2: false, run: Runner::Program(|| python("aiohttp")) },
    Client { name: "aiohttp-default", http2: false, run: Runner::Program(|| python("aiohttp-default")) },
    Client { name: "httpx-async", http2: false, run: Runner::Program(|| python("httpx-async")) },
    Client { name: "requests", http2: false, run: Runner::Program(|| python("requests")) },
    Client { name: "httpx", http2: false, run: Runner::Program(|| python("httpx")) },
    Client { name: "httpx-h2", http2: true, run: Runner::Program(|| python("httpx")) },
    Client { name: "java", http2: false, run: Runner::Custom(java) },
    Client { name: "java-h2", http2: true, run: Runner::Custom(java) },
    Client { name: "git", http2: false, run: Runner::Custom(git::client) },
    Client { name: "git-h2", http2: true, run: Runner::Custom(git::client) },
    Client { name: "grpc-go", http2: true, run: Runner::Program(|| go_command("echo")) },
    Client { name: "grpc-python", http2: true, run: Runner::Program(grpc_python) },
    Client { name: "redis-cli", http2: false, run: Runner::Custom(databases::redis_cli) },
    Client { name: "psql", http2: false, run: Runner::Custom(databases::psql) },
    Client { name: "go", http2: false, run: Runner::Program(|| go_command("calls")) },
    Client { name: "go-h2", http2: true, run: Runner::Program(|| go_command("calls")) },
];

/// gRPC clients that keep many streams of one channel open or stalled, and let calls miss their deadlines.
#[rustfmt::skip]
pub(crate) const PRESSURE_CLIENTS: &[Client] = &[
    Client { name: "grpc-go", http2: true, run: Runner::Program(|| go_command("pressure")) },
    Client { name: "grpc-python", http2: true, run: Runner::Program(grpc_python_pressure) },
];

impl Client {
    pub(crate) fn by_name(name: &str) -> &'static Self {
        CLIENTS.iter().find(|client| client.name == name).unwrap_or_else(|| panic!("unknown client {name}"))
    }

    /// Runs the client and returns one JSON result per request sent.
    pub(crate) fn run(&self, target: &Target, calls: &[RequestSpec], dir: &Path) -> Vec<Value> {
        self.run_with_version(target, self.http2, calls, dir)
    }

    /// Like [`Self::run`], but overrides the client's HTTP version.
    pub(crate) fn run_with_version(
        &self,
        target: &Target,
        http2: bool,
        calls: &[RequestSpec],
        dir: &Path,
    ) -> Vec<Value> {
        let task = Task { target, http2, from_env: target.env.is_some(), calls };
        let program = match self.run {
            Runner::Custom(custom) => return custom(&task, dir),
            Runner::Program(program) => program,
        };

        let file = dir.join("task.json");
        fs::write(&file, json!(task).to_string()).unwrap();
        let mut command = program();

        // Node's fetch and proxied gRPC can only be configured through the environment.
        command.env("NODE_EXTRA_CA_CERTS", &target.ca);
        let output = if target.proxy.is_empty() {
            target.run(dir, command.arg("--task").arg(file))
        } else {
            command.env("HTTPS_PROXY", &target.proxy).env_remove("NO_PROXY").env_remove("no_proxy");
            run_with_env(Stdio::null(), dir, command.arg("--task").arg(file))
        };
        parse_results(&output)
    }
}

/// Parses a program's JSON lines, and appends an error result if the program failed.
fn parse_results(output: &ProcessOutput) -> Vec<Value> {
    let parse = |line: &str| serde_json::from_str(line).unwrap_or_else(|_| panic!("not JSON: {line}"));
    let mut results: Vec<Value> = output.stdout.lines().map(parse).collect();
    if !output.success {
        results.push(json!({"call": "process exit", "error": output.stderr}));
    }
    results
}

/// Runs the Java client. The JDK has no JSON parser, so the task is tab-separated, and name overrides need a hosts
/// file.
fn java(task: &Task<'_>, dir: &Path) -> Vec<Value> {
    let Target { base, connect, proxy, ca, cert, key, .. } = task.target;
    let mut text = String::new();
    for (name, value) in [("base", base), ("proxy", proxy), ("ca", ca), ("cert", cert), ("key", key)] {
        let _ = writeln!(text, "{name}\t{value}");
    }

    let _ = writeln!(text, "http2\t{}", task.http2);

    // `java.net.URI` rejects `|`, although browsers send it.
    for RequestSpec { name, method, target, fields, body, sized, times, expect, .. } in
        task.calls.iter().filter(|request| !request.target.contains('|'))
    {
        let expect = expect.unwrap_or(false);
        let fields: String = fields.iter().map(|(name, value)| format!("\t{name}\t{value}")).collect();
        let _ = writeln!(text, "call\t{name}\t{method}\t{target}\t{body}\t{sized}\t{times}\t{expect}{fields}");
    }

    let file = dir.join("task.lines");
    let hosts = dir.join("hosts");
    fs::write(&file, text).unwrap();
    fs::write(&hosts, format!("{connect} {}\n", task.target.host_and_port().0)).unwrap();

    let mut options = vec![];
    if !connect.is_empty() {
        options.push(format!("-Djdk.net.hosts.file={}", hosts.display()));
    }

    let program = installed("java");
    parse_results(&task.target.run(dir, java_program(&program, &options, "java/Peer.java").arg("--task").arg(file)))
}

fn grpc_python() -> Command {
    script(Path::new(PYTHON), "python/echo.py")
}

fn grpc_python_pressure() -> Command {
    let mut command = grpc_python();
    command.arg("--pressure");
    command
}

fn node() -> Command {
    script(&installed("node"), "node/calls.mjs")
}

fn fetch() -> Command {
    let mut command = node();
    command.arg("--fetch");
    command
}

fn python(library: &str) -> Command {
    let mut command = script(Path::new(PYTHON), "python/calls.py");
    command.arg(library).env("PYTHONDONTWRITEBYTECODE", "1");
    command
}
