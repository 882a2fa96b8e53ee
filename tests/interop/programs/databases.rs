//! PostgreSQL and Redis servers, and their command-line clients.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use nova_testkit::programs::{installed, run, run_with_input, try_run};
use serde_json::{Value, json};

use super::server_env::ServerEnv;
use crate::task::{Task, to_result};

/// Returns the Redis server command. `redis-check-rdb` ships in the client package and acts as the server when invoked
/// as `redis-server`.
pub(crate) fn redis(env: &ServerEnv) -> Command {
    let program = env.path().join("redis-server");
    symlink(installed("redis-check-rdb"), &program).unwrap();
    let port = env.port.to_string();
    let mut command = Command::new(program);
    command.args(["--bind", "127.0.0.1", "--protected-mode", "no", "--save", "", "--dir"]).arg(env.path());

    match &env.tls_files {
        None => command.args(["--port", &port]),
        Some((cert, key)) => {
            command.args(["--port", "0", "--tls-port", &port, "--tls-auth-clients", "no", "--tls-cert-file"]);
            command.arg(cert).arg("--tls-key-file").arg(key)
        }
    };

    command
}

/// Initializes a cluster and returns the server command. PostgreSQL will not run as root, so root drops to UID 65534.
pub(crate) fn postgres(env: &ServerEnv) -> Command {
    let data = env.path().join("data");
    let user = nix::unistd::Uid::from_raw(65_534);
    let is_root = nix::unistd::geteuid().is_root();
    if is_root {
        nix::unistd::chown(env.path(), Some(user), None).unwrap();
    }

    let program = postgres_program("postgres");
    let as_user = |program: &Path| {
        let mut command = Command::new(if is_root { Path::new("setpriv") } else { program });
        if is_root {
            command.args(["--reuid", "65534", "--regid", "65534", "--clear-groups"]).arg(program);
        }
        command.current_dir(env.path()).env("LC_ALL", "C.UTF-8");
        command
    };

    let mut initdb = as_user(&postgres_program("initdb"));
    initdb.args(["--no-sync", "--auth=trust", "--username=test", "--pgdata"]).arg(&data);
    try_run(&mut initdb).expect("initdb");

    // Proxied connections come from their workloads' addresses.
    let rules = "host all all 127.0.0.0/8 trust\n";
    fs::write(data.join("pg_hba.conf"), rules).unwrap();
    let mut command = as_user(&program);
    command.arg("-D").arg(&data).args(["-p", &env.port.to_string(), "-h", "127.0.0.1", "-k", ""]);
    command.args(["-c", "fsync=off", "-c", "max_connections=250"]);
    command
}

/// Finds a program in Debian's PostgreSQL directories or on `PATH`. Panics if it is missing.
fn postgres_program(name: &str) -> PathBuf {
    let versions = fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
    let mut candidates = versions.map(|version| version.path().join("bin").join(name));
    candidates.find(|file| file.is_file()).unwrap_or_else(|| installed(name))
}

/// Runs redis-cli with simple commands, large values and a long pipeline.
pub(crate) fn redis_cli(task: &Task<'_>, dir: &Path) -> Vec<Value> {
    let cli = |args: &[&str]| {
        let target = task.target;
        let (name, port) = task.target.host_and_port();
        let mut command = Command::new("redis-cli");
        command.args(["-h", &target.connect, "-p", port]);

        if target.base.starts_with("https:") {
            command.args(["--tls", "--sni", name, "--cacert", &target.ca]);
            if !target.cert.is_empty() {
                command.args(["--cert", &target.cert, "--key", &target.key]);
            }
        }

        command.args(args);
        command
    };

    let long = "x".repeat(100_000);
    let mut results = Vec::new();
    for args in [
        &["PING"][..],
        &["SET", "long", &long],
        &["GET", "long"],
        &["EVAL", "return string.rep('y', 10000000)", "0"],
        &["INCR", "no", "number"],
        &["DEL", "long"],
    ] {
        results.push(to_result(args[0], &run(dir, &mut cli(args))));
    }

    let pipeline = dir.join("many");
    fs::write(&pipeline, "SET a b\r\n".repeat(20_000)).unwrap();
    let input = fs::File::open(pipeline).unwrap();
    results.push(to_result("pipe", &run_with_input(input.into(), dir, &mut cli(&["--pipe"]))));
    results
}

/// Runs psql with a large row, `COPY` in both directions, an error, and concurrent sessions.
pub(crate) fn psql(task: &Task<'_>, dir: &Path) -> Vec<Value> {
    let (name, port) = task.target.host_and_port();
    let psql = |args: &[&str]| {
        let mut command = Command::new("psql");
        command.args(["-X", "-At", "-U", "test", "-d", "postgres"]).args(args);
        command.env("PGHOST", name).env("PGHOSTADDR", &task.target.connect).env("PGPORT", port);
        command.env("PGSSLMODE", "prefer");
        command
    };

    let rows = dir.join("rows");
    fs::write(&rows, "some text\t7\n".repeat(200_000)).unwrap();

    let load = format!("\\copy t from '{}'", rows.display());
    let statements =
        ["create temp table t (a text, b int)", &load, "select count(*), sum(b) from t", "copy t to stdout"];
    let script = statements.map(|statement| ["-c", statement]).concat();
    let mut results = vec![
        to_result("select", &run(dir, &mut psql(&["-c", "select repeat('z', 10000000)"]))),
        to_result("copy", &run(dir, &mut psql(&script))),
        to_result("error", &run(dir, &mut psql(&["-v", "ON_ERROR_STOP=1", "-c", "select 1/0"]))),
    ];

    let children: Vec<Child> = (0..32)
        .map(|_| {
            let mut session = psql(&["-c", "select pg_sleep(0.2), 1"]);
            session.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().unwrap()
        })
        .collect();

    results.extend(children.into_iter().map(|child| {
        let output = child.wait_with_output().unwrap();
        json!({"call": "32 concurrent", "exit": output.status.code(), "length": output.stdout.len()})
    }));

    results
}
