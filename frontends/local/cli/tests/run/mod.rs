//! `nova run` and the lifecycle of workloads. Most tests use `--isolation container`, which starts in milliseconds and
//! differs from a microVM only in how storage is attached.

mod emulation;
mod nested;
mod processes;
mod resources;
mod settings;

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::MetadataExt;
use std::process::{Command, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use nova_testkit::oci::{Layer, busybox};
use nova_testkit::programs::try_run;
use nova_testkit::{wait_for_within, wait_until_within};
use serde_json::{Value, json};

use crate::common::{Host, TIMEOUT};

const RUN: &str = "run --isolation container";
/// Serves `/etc/hostname` and the other files in `/etc` on port 80, and exits with 7 on SIGTERM.
const SERVER: &str = "sh -c 'trap \"exit 7\" TERM; httpd -h /etc; echo ready; sleep 9999 & wait'";

fn image(host: &Host) -> String {
    busybox().write(&host.dir().join("busybox"))
}

fn wait_for_state(host: &Host, name: &str, state: &str) -> Value {
    let description = format!("{name} is {state}");
    wait_for_within(TIMEOUT, &description, || Some(host.workload(name)).filter(|workload| workload["state"] == state))
}

fn wait_for_log(host: &Host, name: &str, text: &str, count: usize) {
    let description = format!("{name} has logged {text:?} {count} times");
    wait_until_within(TIMEOUT, &description, || host.nova(&format!("logs {name}")).matches(text).count() == count);
}

fn get(port: u16) -> Option<String> {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).ok()?;
    stream.write_all(b"GET /hostname HTTP/1.0\r\n\r\n").ok()?;
    let mut response = String::new();
    stream.read_to_string(&mut response).ok()?;
    Some(response.split_once("\r\n\r\n")?.1.trim().to_owned())
}

fn wait_until_served(port: u16, name: &str) {
    wait_until_within(TIMEOUT, "the published port responds", || get(port).as_deref() == Some(name));
}

fn kill_process(pid: &Value) {
    kill(Pid::from_raw(pid.as_i64().unwrap().try_into().unwrap()), Signal::SIGKILL).unwrap();
}

#[test]
#[ignore = "needs root and nova tools"]
fn refuses_limits_without_cgroups() {
    // The host's systemd is outside this PID namespace.
    let Some(host) = Host::enter(&refuses_limits_without_cgroups) else { return };
    let image = image(&host);

    for (flag, controller) in [("-m 1g", "memory"), ("--cpus 1", "cpu"), ("--pids-limit 9", "pids")] {
        let error = host.error(&format!("{RUN} --name app {flag} {image} true"));
        assert!(error.contains(&format!("{controller} limit")) && error.contains("use a microVM"), "{error}");
    }
    host.nova(&format!("{RUN} --name app --pids-limit -1 {image} true"));
}

#[test]
#[ignore = "needs root and nova tools"]
fn applies_image_configuration_and_flags() {
    let Some(host) = Host::enter(&applies_image_configuration_and_flags) else { return };
    let image = busybox()
        .config("Entrypoint", ["sh", "-c", "echo $(id -un) $PWD $A $B \"$@\"; echo err >&2; exit 3", "sh"])
        .config("Cmd", ["default"])
        .config("User", "nobody")
        .config("WorkingDir", "/tmp")
        .env("A=image")
        .env("B=image")
        .write(&host.dir().join("app"));
    let output = host.try_nova(&format!("{RUN} --name first {image}"));
    assert_eq!((output.code, output.stdout.as_str()), (Some(3), "nobody /tmp image image default\n"));
    assert!(output.stderr.ends_with("err\n"), "{output:?}");
    assert_eq!(host.workload("first")["exit_code"], 3);
    assert!(!host.nova("ps").contains("first"));

    let output = host.try_nova(&format!("{RUN} --rm -u root -w /new -e B=flag {image} -- -x --rm"));
    assert_eq!((output.stdout.as_str(), output.stderr.as_str()), ("root /new image flag -x --rm\n", "err\n"));
    assert_eq!(host.nova(&format!("{RUN} --rm --entrypoint echo {image}")), "\n");
    assert_eq!(host.nova(&format!("{RUN} --rm --entrypoint '' {image} echo cleared")), "cleared\n");
    assert_eq!(host.try_nova(&format!("{RUN} --rm --entrypoint missing {image}")).code, Some(127));
    assert_eq!(host.try_nova(&format!("{RUN} -d --entrypoint missing {image}")).code, Some(127));
    assert_eq!(host.nova("ps --all --quiet"), "first\n");
}

#[test]
#[ignore = "needs root and nova tools"]
fn rejects_bad_input_and_keeps_nothing() {
    let Some(host) = Host::enter(&rejects_bad_input_and_keeps_nothing) else { return };
    let image = image(&host);
    let _taken = TcpListener::bind("127.0.0.1:8080").unwrap();
    host.nova(&format!("{RUN} --name taken {image} true"));

    for (flags, message) in [
        ("--name taken", "nova rm taken"),
        ("-p 8080:80", "choose another host port"),
        ("--rm --restart always", "--rm conflicts"),
        ("--restart sometimes", "on-failure"),
        ("-m 1g", "memory"),
        ("-d -u missing", "missing"),
        ("-d -v /mnt/user/.local/share/nova/node:/keys", "/mnt/user/.local/share/nova"),
    ] {
        let output = host.try_nova(&format!("{RUN} {flags} {image} true"));
        assert_eq!(output.code, Some(125), "{flags}: {output:?}");
        assert!(output.stderr.replace("\n  ", " ").contains(message), "{flags}: {output:?}");
        assert!(output.stderr.lines().all(|line| line.len() <= 80), "{flags}: {output:?}");
    }

    assert_eq!(host.nova("ps --all --quiet"), "taken\n");
}

#[test]
#[ignore = "needs root and nova tools"]
fn calls_between_workloads_use_mtls() {
    let Some(host) = Host::enter(&calls_between_workloads_use_mtls) else { return };
    // A host service on the same port must not interfere.
    let host = host.rootless();
    let _host_service = TcpListener::bind("0.0.0.0:80").unwrap();
    let image = image(&host);
    host.nova(&format!("{RUN} -d --name shared --expose 80 -p 8080:80 {image} {SERVER}"));
    host.nova(&format!("{RUN} -d --name own --expose 80 --dedicated --allow shared {image} {SERVER}"));
    wait_until_served(8080, "shared");
    assert!(TcpStream::connect("11.0.0.1:8080").is_err(), "-p must bind loopback only");
    wait_for_log(&host, "own", "ready", 1);

    let fetch = |name| format!("wget -qO- http://{name}/hostname");
    assert_eq!(host.nova(&format!("exec own {}", fetch("shared"))), "shared\n");
    assert_eq!(host.nova(&format!("{RUN} --rm --name client --allow own {image} {}", fetch("own"))), "own\n");
    assert!(host.error(&format!("exec shared {}", fetch("own"))).contains("can't connect"));

    let node = host.nova_home().join("node");
    let log = |path: &str| fs::read_to_string(node.join(path)).unwrap();
    for (path, caller) in [("shared/audit.jsonl", "own"), ("dedicated/own.local/own/audit.jsonl", "client")] {
        let is_from_caller =
            |line: &str| line.contains("\"ingress\"") && line.contains(&format!("/t/local/w/{caller}"));
        wait_until_within(TIMEOUT, "the callee audits the caller's SVID", || log(path).lines().any(is_from_caller));
    }
    assert!(!node.join("secrets/_shared/svids/own.local.key").exists());
    let config = log("supervisor.toml");
    assert!(config.contains("mode = \"production\"") && !config.contains("[lab]"), "{config}");
}

#[test]
#[ignore = "needs root and nova tools"]
fn stops_starts_and_restarts() {
    let Some(host) = Host::enter(&stops_starts_and_restarts) else { return };
    let image = image(&host);
    host.nova(&format!("{RUN} -d --name web -p 8080:80 {image} {SERVER}"));
    wait_for_log(&host, "web", "ready", 1);
    host.nova("exec web touch /kept");
    assert!(host.error("rm web").contains("--force"));
    assert!(host.nova("ps").contains("  8080->80\n"));
    let output = host.try_nova("stop unknown web other");
    assert_eq!((output.code, output.stdout.as_str(), output.stderr.lines().count()), (Some(1), "web\n", 2));
    assert_eq!(host.workload("web")["exit_code"], 7);
    assert_eq!(get(8080), None);
    host.nova("start web");
    host.nova("exec web ls /kept");
    wait_until_served(8080, "web");

    host.nova(&format!("{RUN} -d --name flaky --restart on-failure:2 {image} sh -c 'echo attempt; exit 1'"));
    host.nova(&format!("{RUN} -d --name always --restart always {image} {SERVER}"));
    host.nova(&format!("{RUN} -d --rm {image} true"));
    assert_eq!(wait_for_state(&host, "flaky", "exited")["exit_code"], 1);
    assert_eq!(host.workload("flaky")["restart_count"], 2);
    wait_for_log(&host, "always", "ready", 1);

    host.nova("node stop");
    assert_eq!(host.workload("always")["state"], "exited");
    let processes = try_run(Command::new("ps").args(["-e", "-o", "stat=,comm="])).unwrap();
    let is_leftover = |line: &str| line.contains("nova") && !line.contains("nova-lab") && !line.starts_with('Z');
    assert!(!processes.lines().any(is_leftover), "{processes}");
    host.nova("node start");
    wait_for_log(&host, "always", "ready", 2);
    assert_eq!(host.workload("web")["state"], "exited");
    assert_eq!(host.nova("logs flaky"), "attempt\n".repeat(3));

    host.nova("rm --force web flaky unknown always");
    assert_eq!(host.json("ps --all --json"), json!([]));
    for dir in ["containers", "workloads", "guests"] {
        let left = fs::read_dir(host.nova_home().join(dir)).unwrap().flatten().map(|entry| entry.file_name());
        let left: Vec<_> = left.filter(|name| !name.to_string_lossy().starts_with('.')).collect();
        assert!(left.is_empty(), "{dir}: {left:?}");
    }
}

#[test]
#[ignore = "needs root and nova tools"]
fn recovers_from_killed_processes() {
    let Some(host) = Host::enter(&recovers_from_killed_processes) else { return };
    let image = image(&host);
    let mut command = host.command(&format!("{RUN} --rm --name web -p 8080:80 {image} {SERVER}"));
    let mut cli = command.stdout(Stdio::piped()).spawn().unwrap();
    assert_eq!(BufReader::new(cli.stdout.as_mut().unwrap()).lines().next().unwrap().unwrap(), "ready");
    host.nova(&format!("{RUN} --name job {image} echo once"));
    cli.kill().unwrap();
    cli.wait().unwrap();

    let started_at = host.workload("web")["started_at"].clone();
    for victims in [&["supervisor"][..], &["daemon"], &["daemon", "supervisor"]] {
        let status = host.json("node status --json");
        let pids = json!({"daemon": status["pid"], "supervisor": status["supervisors"][0]["pid"]});
        victims.iter().for_each(|victim| kill_process(&pids[victim]));
        assert_eq!(host.nova(&format!("{RUN} --rm {image} echo recovered")), "recovered\n", "{victims:?}");
        assert_eq!(host.workload("web")["started_at"], started_at, "{victims:?}");
        wait_until_served(8080, "web");
    }
    assert_eq!(host.nova("logs job"), "once\n");
    // `--rm` still applies although the command that asked for it is gone.
    host.nova("stop web");
    assert_eq!(host.nova("ps --all --quiet"), "job\n");
}

#[test]
#[ignore = "needs root and nova tools"]
fn renews_bundle_and_svids() {
    let Some(host) = Host::enter(&renews_bundle_and_svids) else { return };
    host.nova(&format!("{RUN} -d --name web -p 8080:80 {} {SERVER}", image(&host)));
    let path = |file| host.nova_home().join("node").join(file);
    let renewed = [path("inputs/_shared/bundle.tar.gz"), path("secrets/_shared/svids/web.local.crt")];
    let old = renewed.each_ref().map(|path| fs::read(path).unwrap());

    for path in &renewed {
        fs::File::open(path).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
    }

    for (path, old) in renewed.iter().zip(old) {
        wait_until_within(TIMEOUT, &format!("{} is renewed", path.display()), || fs::read(path).unwrap() != old);
    }

    wait_until_served(8080, "web");
}

/// Shares the user's home directory, which contains nova's state, and attacks it.
fn check_shared_home(host: &Host, flags: &str) {
    let script = "cd /src; echo written > work/file; cat /file; echo no > /file; echo no > /ro/file; \
                  mv .local moved; mv .local/share/nova .local/share/moved; find . -name '*key*' -o -type s; ls /ro";
    fs::write(host.dir().join("one"), "one file\n").unwrap();
    let mounts = "-v ~:/src -v ./one:/file:ro -v ./new:/ro:ro";
    assert_eq!(host.nova(&format!("run --rm {flags} {mounts} {} sh -c \"{script}\"", image(host))), "one file\n");
    assert!(host.nova_home().join("node/key.pem").exists());
    assert_eq!(fs::read_to_string(host.dir().join("one")).unwrap(), "one file\n");
    assert_eq!(fs::read_to_string(host.dir().join("file")).unwrap(), "written\n");
    assert_eq!(host.dir().join("file").metadata().unwrap().uid(), host.dir().metadata().unwrap().uid());
}

#[test]
#[ignore = "needs root and nova tools"]
fn container_share_hides_state() {
    let Some(host) = Host::enter(&container_share_hides_state) else { return };
    check_shared_home(&host.rootless(), "--isolation container");
}

#[test]
#[ignore = "needs root and nova tools"]
fn rootless_microvm_share_hides_state() {
    let Some(host) = Host::enter(&rootless_microvm_share_hides_state) else { return };
    check_shared_home(&host.rootless(), "");
}

#[test]
#[ignore = "variants: needs root, crun and QEMU"]
fn volume_survives_killed_vmm() {
    let Some(host) = Host::enter(&volume_survives_killed_vmm) else { return };
    let seed = Layer::new().dir("data", 0o755).file("data/seed", 0o644, "seed\n");
    let image = busybox().layer(seed).write(&host.dir().join("app"));
    let script = "echo synced | dd of=/data/file conv=fsync; echo ready $(nproc); sleep 9999";
    host.nova(&format!("run -d --name db -m 256m --cpus 2 -v data:/data {image} sh -c '{script}'"));
    wait_for_log(&host, "db", "ready 2", 1);
    assert_eq!(host.nova("exec db ls /sys/class/net"), "lo\ntun0\n");
    assert!(host.error(&format!("run --rm -v data:/data {image} true")).contains("in use by db"));
    assert!(host.error("volume rm data").contains("nova rm db"));

    let status = host.json("node status --json");
    let pids = status["pods"][0]["pids"].as_array().unwrap();
    let qemu = &pids.iter().find(|process| process[0] == "qemu").unwrap()[1];
    assert_ne!(fs::metadata(format!("/proc/{qemu}")).unwrap().uid(), 0, "the VMM runs as root");
    kill_process(qemu);
    assert!(wait_for_state(&host, "db", "failed")["error"].as_str().unwrap().contains("qemu"));
    host.nova("rm db");
    assert_eq!(host.nova(&format!("run --rm -v data:/data {image} sh -c 'cat /data/*'")), "synced\nseed\n");
    host.nova("volume rm data");
    assert_eq!(host.json("volume ls --json"), json!([]));
}

#[test]
#[ignore = "variants: needs root, crun and QEMU"]
fn demo_runs_as_ordinary_user() {
    let Some(host) = Host::enter(&demo_runs_as_ordinary_user).map(Host::rootless) else { return };
    // The demo keeps its files beside the directory of the programs.
    try_run(Command::new("chown").args(["nobody", "/mnt"])).unwrap();

    check_demo(host.program("/mnt/bin/examples/demo").env("PATH", "/mnt/tools:/usr/bin:/bin"));
}

#[test]
#[ignore = "variants: needs root, crun and QEMU"]
fn demo_runs_as_root() {
    check_demo(&mut Command::new(nova_testkit::profile_dir().join("examples/demo")));
}

fn check_demo(demo: &mut Command) {
    let output = try_run(demo).unwrap();
    assert!(output.contains("$ nova allow") && output.lines().count() < 60, "{output}");
    assert!(output.lines().all(|line| line.len() <= 80), "{output}");
}

#[test]
#[ignore = "needs root and nova tools"]
fn words_denials_for_local_user() {
    let Some(host) = Host::enter(&words_denials_for_local_user).map(Host::rootless) else { return };
    let request = r"GET /other HTTP/1.1\r\nHost: api.example.com\r\nConnection: close\r\n\r\n";
    let script = format!(r#"nc api.example.com 80 -e sh -c 'printf "{request}"; cat >&2'"#);

    let response = host.try_nova(&format!("{RUN} --allow http://api.example.com/v1 {} {script}", image(&host))).stderr;
    assert!(response.contains(r#""explain":"nova why "#), "{response}");

    for text in ["policy owner", "--namespace", "nova-supervisor"] {
        assert!(!response.contains(text), "{response}");
    }
}
