//! The clients. Most are a small program that reads its calls from a file and prints what it got, a line of JSON each.

use std::fmt::Write as _;
use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use nova_testkit::programs::{Ended, PYTHON, go_clients, java_program, run, run_with, script};
use serde_json::{Value, json};

use crate::calls::Call;
use crate::task::{Target, Task};
use crate::tools::find;
use crate::{curl, databases, git};

/// A client, as the table names it.
pub(crate) struct Client {
    pub(crate) name: &'static str,
    pub(crate) http2: bool,
    run: Run,
}

#[derive(Clone, Copy)]
enum Run {
    /// A program that takes `--task FILE`.
    Program(fn() -> Command),
    Own(fn(&Task<'_>, &Path) -> Vec<Value>),
}

#[rustfmt::skip]
pub(crate) const CLIENTS: &[Client] = &[
    Client { name: "curl", http2: false, run: Run::Own(curl::calls) },
    Client { name: "curl-h2", http2: true, run: Run::Own(curl::calls) },
    Client { name: "node", http2: false, run: Run::Program(node) },
    Client { name: "node-http2", http2: true, run: Run::Program(node) },
    Client { name: "fetch", http2: false, run: Run::Program(fetch) },
    Client { name: "requests", http2: false, run: Run::Program(requests) },
    Client { name: "httpx", http2: false, run: Run::Program(httpx) },
    Client { name: "httpx-h2", http2: true, run: Run::Program(httpx) },
    Client { name: "java", http2: false, run: Run::Own(java) },
    Client { name: "java-h2", http2: true, run: Run::Own(java) },
    Client { name: "git", http2: false, run: Run::Own(git::client) },
    Client { name: "git-h2", http2: true, run: Run::Own(git::client) },
    Client { name: "grpc-go", http2: true, run: Run::Program(grpc_go) },
    Client { name: "grpc-python", http2: true, run: Run::Program(grpc_python) },
    Client { name: "redis-cli", http2: false, run: Run::Own(databases::redis_cli) },
    Client { name: "psql", http2: false, run: Run::Own(databases::psql) },
    Client { name: "go", http2: false, run: Run::Program(go) },
    Client { name: "go-h2", http2: true, run: Run::Program(go) },
];

impl Client {
    pub(crate) fn named(name: &str) -> &'static Self {
        CLIENTS.iter().find(|client| client.name == name).unwrap_or_else(|| panic!("no client is called {name}"))
    }

    /// What it says it got: a line for each time that a call was made.
    pub(crate) fn run(&self, target: &Target, http2: bool, calls: &[Call], folder: &Path) -> Vec<Value> {
        let task = Task { target, http2, calls };
        let program = match self.run {
            Run::Own(own) => return own(&task, folder),
            Run::Program(program) => program,
        };
        let file = folder.join("task.json");
        fs::write(&file, json!(task).to_string()).expect("written");
        let mut command = program();
        // Node's fetch, and gRPC behind a proxy, take no other way to be told.
        command.env("NODE_EXTRA_CA_CERTS", &target.ca);
        let ended = if target.proxy.is_empty() {
            run(folder, command.arg("--task").arg(file))
        } else {
            command.env("HTTPS_PROXY", &target.proxy).env_remove("NO_PROXY").env_remove("no_proxy");
            run_with(Stdio::null(), folder, command.arg("--task").arg(file))
        };
        lines(&ended)
    }
}

/// What a program printed, and how it ended if that was not well.
fn lines(ended: &Ended) -> Vec<Value> {
    let read = |line: &str| serde_json::from_str(line).unwrap_or_else(|_| panic!("not JSON: {line}"));
    let mut lines: Vec<Value> = ended.out.lines().map(read).collect();
    if !ended.success {
        lines.push(json!({"call": "the whole program", "error": ended.err}));
    }
    lines
}

/// Java reads no JSON, and knows names from a file only.
fn java(task: &Task<'_>, folder: &Path) -> Vec<Value> {
    let Target { base, connect, proxy, ca, cert, key, .. } = task.target;
    let mut text = String::new();
    for (name, value) in [("base", base), ("proxy", proxy), ("ca", ca), ("cert", cert), ("key", key)] {
        let _ = writeln!(text, "{name}\t{value}");
    }
    let _ = writeln!(text, "http2\t{}", task.http2);
    // java.net.URI refuses what browsers send.
    for Call { name, method, target, fields, body, sized, times } in
        task.calls.iter().filter(|call| !call.target.contains('|'))
    {
        let fields: String = fields.iter().map(|(name, value)| format!("\t{name}\t{value}")).collect();
        let _ = writeln!(text, "call\t{name}\t{method}\t{target}\t{body}\t{sized}\t{times}{fields}");
    }
    let (file, hosts) = (folder.join("task.lines"), folder.join("hosts"));
    fs::write(&file, text).expect("written");
    fs::write(&hosts, format!("{connect} {}\n", task.target.name_and_port().0)).expect("written");
    let mut options = vec![];
    if !connect.is_empty() {
        options.push(format!("-Djdk.net.hosts.file={}", hosts.display()));
    }
    let program = find("java");
    lines(&run(folder, java_program(&program, &options, "java/Peer.java").arg("--task").arg(file)))
}

fn grpc_go() -> Command {
    let mut command = Command::new(go_clients());
    command.arg("echo");
    command
}

fn grpc_python() -> Command {
    script(Path::new(PYTHON), "python/echo.py")
}

fn go() -> Command {
    let mut command = Command::new(go_clients());
    command.arg("calls");
    command
}

fn node() -> Command {
    script(&find("node"), "node/calls.mjs")
}

fn fetch() -> Command {
    let mut command = node();
    command.arg("--fetch");
    command
}

fn requests() -> Command {
    python("requests")
}

fn httpx() -> Command {
    python("httpx")
}

fn python(library: &str) -> Command {
    let mut command = script(Path::new(PYTHON), "python/calls.py");
    command.arg(library).env("PYTHONDONTWRITEBYTECODE", "1");
    command
}
