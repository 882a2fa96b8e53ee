//! The node's API, and the independence of workloads from each other.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, ErrorKind, Write};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::process::Stdio;
use std::thread;

use nix::sys::signal::{self, kill};
use nix::unistd::Pid;
use nova_local::client::Client;
use nova_local::grant;
use nova_local::home::Home;
use nova_local_api::{
    AddGrants, Attach, Create, ErrorCode, EventKind, LabelSelector, Remove, Restart, RevokeGrants, Signal, Start,
    State, Wait, WaitCondition, Watch, WorkloadSpec,
};
use nova_proto::spec::Runtime;
use nova_testkit::oci::busybox;
use nova_testkit::wait_until_within;
use serde_json::{Value, json};

use crate::common::{Host, TIMEOUT};

const ID: &str = "0123456789ab";

/// Returns a command that runs a container, up to the program's name.
fn run(host: &Host, flags: &str) -> String {
    format!("run --isolation container --stop-timeout 0 {flags} {}", busybox().write(&host.dir().join("busybox")))
}

/// Starts the node, and returns a client and a workload that runs `script`.
fn prepare(host: &Host, script: &str) -> (Client, WorkloadSpec) {
    host.nova(&format!("{} true", run(host, "--name seed")));

    let mut workload = WorkloadSpec { name: "job".into(), pod_uid: ID.into(), ..WorkloadSpec::default() };
    workload.guest.image = host.workload("seed")["image_id"].as_str().map(str::to_owned);
    workload.guest.runtime = Some(Runtime::Container);
    workload.guest.command = ["sh", "-c", script].map(String::from).into();

    (Client::new(&Home::at(host.nova_home()).unwrap(), || {}), workload)
}

fn create(workload: &WorkloadSpec) -> Create {
    Create::new(workload.clone())
}

fn wait(client: &Client, until: WaitCondition) -> State {
    client.call(Wait { id: ID.into(), until, generation: None }).unwrap().state
}

fn send(pid: &Value, signal: signal::Signal) {
    kill(Pid::from_raw(pid.as_i64().unwrap().try_into().unwrap()), signal).unwrap();
}

fn kill_daemon(host: &Host) {
    send(&host.json("node status --json")["pid"], signal::SIGKILL);
}

#[test]
#[ignore = "needs root and nova tools"]
fn second_record_shares_new_volume() {
    let Some(host) = Host::enter(&second_record_shares_new_volume) else { return };
    let (client, mut workload) = prepare(&host, "true");
    workload.guest.runtime = None;
    workload.guest.mounts.push(nova_local::compat::parse_volume("data:/data").unwrap());
    let directory = host.nova_home().join("volumes/data");

    client.call(create(&workload)).unwrap();
    assert!(!directory.exists());

    client.call(create(&WorkloadSpec { name: "other".into(), pod_uid: "ba9876543210".into(), ..workload })).unwrap();
    assert!(directory.is_dir());
}

#[test]
#[ignore = "needs root and nova tools"]
fn separates_lifecycle_steps() {
    let Some(host) = Host::enter(&separates_lifecycle_steps) else { return };
    let (client, mut workload) = prepare(&host, "trap 'exit 7' USR1; echo up; while :; do sleep 0.05; done");
    workload.labels.insert("team".into(), "a".into());
    let labels = LabelSelector([("team".into(), None)].into());
    let mut watch = client.call_and_hold(Watch { labels }).unwrap().connection;

    client.call(create(&workload)).unwrap();
    host.nova("start seed");
    assert_eq!(host.workload("job")["state"], "created");
    assert_eq!(host.nova("ps -aq --filter label=team=a"), "job\n");
    assert_eq!(host.nova("ps -aq --filter label=team=b"), "");

    let attaching = client.clone();
    let attach = thread::spawn(move || attaching.call(Attach { id: ID.into() }));
    client.call(Start { id: ID.into(), generation: None, attach: false }).unwrap();
    UnixStream::connect(attach.join().unwrap().unwrap().socket).unwrap();
    wait_until_within(TIMEOUT, "the job runs", || host.nova("logs job") == "up\n");

    let remove = || client.call(Remove { id: ID.into(), force: false, volumes: false, discard: false });
    assert_eq!(remove().unwrap_err().code, ErrorCode::FailedPrecondition);
    client.call(Signal { id: ID.into(), signal: signal::SIGUSR1 as u8 }).unwrap();
    assert_eq!(host.nova("wait job"), "7\n");

    remove().unwrap();
    assert_eq!(wait(&client, WaitCondition::Removed), State::Exited { exit_code: 7, error: None });
    for kind in [EventKind::Created, EventKind::Started, EventKind::Exited { exit_code: Some(7) }, EventKind::Removed] {
        assert_eq!(watch.next_event().unwrap().unwrap().kind, kind);
    }
}

#[test]
#[ignore = "needs root and nova tools"]
fn repeated_calls_run_job_once() {
    let Some(host) = Host::enter(&repeated_calls_run_job_once) else { return };
    let (client, workload) = prepare(&host, "echo once");

    for expected in ["created", "exited"] {
        client.call(create(&workload)).unwrap();
        kill_daemon(&host);
        assert_eq!(host.workload("job")["state"], expected);

        client.call(Start { id: ID.into(), generation: Some(0), attach: false }).unwrap();
        wait(&client, WaitCondition::Finished);
    }

    client.call(Restart { id: ID.into(), generation: Some(0) }).unwrap();
    wait(&client, WaitCondition::Finished);
    assert_eq!(host.nova("logs job"), "once\n");
}

#[test]
#[ignore = "needs root and nova tools"]
fn copies_before_first_start() {
    let Some(host) = Host::enter(&copies_before_first_start) else { return };
    let (client, workload) = prepare(&host, "cat /input");
    client.call(create(&workload)).unwrap();

    host.script("echo early > input; nova cp input job:/");
    kill_daemon(&host);
    assert_eq!(host.workload("job")["state"], "created");
    assert_eq!(host.script("nova start job; nova wait job; nova logs job"), "job\n0\nearly\n");
}

#[test]
#[ignore = "needs root and nova tools"]
fn rejects_invalid_workloads() {
    let Some(host) = Host::enter(&rejects_invalid_workloads) else { return };
    let (client, valid) = prepare(&host, "true");
    let code = |call: Create| client.call(call).err().map(|error| error.code);

    let invalid = Some(ErrorCode::InvalidArgument);
    assert_eq!(code(create(&WorkloadSpec { name: "../key".into(), ..valid.clone() })), invalid);
    assert_eq!(code(create(&WorkloadSpec { pod_uid: "../node/keys".into(), ..valid.clone() })), invalid);
    assert_eq!(code(Create { secret_values: [("../../key".into(), "x".into())].into(), ..create(&valid) }), invalid);
    assert_eq!(code(create(&WorkloadSpec { name: "seed".into(), ..valid.clone() })), Some(ErrorCode::AlreadyExists));
    assert_eq!(code(create(&valid)), None);
}

#[test]
#[ignore = "needs root and nova tools"]
fn grants_and_revokes_at_once() {
    let Some(host) = Host::enter(&grants_and_revokes_at_once) else { return };
    let (client, workload) = prepare(&host, "sleep 9999");
    let grant = grant::parse("http://api.example.com").unwrap();
    let is_allowed = || host.try_nova("exec job wget -qO- http://api.example.com/").code == Some(0);
    client.call(create(&WorkloadSpec { is_dedicated: true, ..workload })).unwrap();
    host.nova("start job");
    assert!(!is_allowed());

    client.call(AddGrants { id: ID.into(), grants: vec![grant.clone()] }).unwrap();
    assert!(is_allowed());

    client.call(RevokeGrants { id: ID.into(), grants: vec![grant.clone()], networks: false }).unwrap();
    assert!(!is_allowed());
    assert_eq!(
        client.call(RevokeGrants { id: ID.into(), grants: vec![grant], networks: false }).unwrap_err().code,
        ErrorCode::NotFound
    );
}

#[test]
#[ignore = "needs root and nova tools"]
fn serves_only_its_user() {
    let Some(host) = Host::enter(&serves_only_its_user).map(Host::rootless) else { return };
    let socket = host.nova_home().join("node/api.sock");
    assert_eq!(host.nova(&format!("{} find /src -name api.sock", run(&host, "--rm -v ~:/src"))), "");
    assert_eq!(socket.metadata().unwrap().permissions().mode() & 0o777, 0o600);

    // Root is not bound by the mode.
    let greeting = BufReader::new(UnixStream::connect(&socket).unwrap()).lines().next();
    assert!(greeting.is_none(), "{greeting:?}");

    for supervisor in host.json("node status --json")["supervisors"].as_array().unwrap() {
        let in_jail =
            |path| fs::metadata(format!("/proc/{}/root{}/{path}", supervisor["pid"], host.nova_home().display()));
        in_jail("node/policy/keys.json").unwrap();
        assert_eq!(in_jail("node/api.sock").unwrap_err().kind(), ErrorKind::NotFound);
    }
}

#[test]
#[ignore = "needs root and nova tools"]
fn explains_other_version() {
    let Some(host) = Host::enter(&explains_other_version) else { return };
    let listener = UnixListener::bind(Home::at(host.nova_home()).unwrap().api_socket()).unwrap();
    thread::spawn(move || writeln!(listener.accept()?.0, "{}", json!({"api_version": 99, "version": "9.0.0"})));

    let error = host.error("node start");
    assert!(error.contains("nova 9.0.0") && error.contains("`nova node stop`"), "{error}");
}

#[test]
#[ignore = "needs root and nova tools"]
fn hung_supervisor_delays_no_other_workload() {
    let Some(host) = Host::enter(&hung_supervisor_delays_no_other_workload) else { return };
    host.nova(&format!("{} sleep 9999", run(&host, "-d --name hung --dedicated")));
    let bundle = || fs::read(host.nova_home().join("node/inputs/hung/bundle.tar.gz")).unwrap();
    let before = bundle();

    let status = host.json("node status --json");
    let supervisor = status["supervisors"].as_array().unwrap().iter().find(|it| it["name"] == "hung.local");
    send(&supervisor.unwrap()["pid"], signal::SIGSTOP);

    for flags in ["--rm --preset pypi", "--rm --preset pypi --dedicated"] {
        let output = host.try_nova(&format!("{} echo ok", run(&host, flags)));
        assert!(output.stdout == "ok\n" && !output.stderr.contains("hung"), "{output:?}");
    }
    assert!(bundle() == before, "another workload has changed its bundle");
    host.nova("rm -f hung");
}

#[test]
#[ignore = "needs root and nova tools"]
fn serves_more_than_253_workloads() {
    let Some(host) = Host::enter(&serves_more_than_253_workloads) else { return };
    let (client, template) = prepare(&host, "true");
    for index in 0..260 {
        let workload =
            WorkloadSpec { name: format!("job-{index}"), pod_uid: format!("{index:012}"), ..template.clone() };
        client.call(create(&workload)).unwrap();
    }

    host.nova(&format!("{} nc -ll -p 80 -e echo hello", run(&host, "-d --name web --dedicated --expose 80")));
    let call = format!("{} nc web 80", run(&host, "--rm --allow web"));
    wait_until_within(TIMEOUT, "the call succeeds", || host.try_nova(&call).stdout == "hello\n");
}

#[test]
#[ignore = "needs root and nova tools"]
fn attached_run_survives_killed_daemon() {
    let Some(host) = Host::enter(&attached_run_survives_killed_daemon) else { return };
    let mut command = host.command(&format!("{} sh -c 'echo up; read code; exit $code'", run(&host, "--rm -i")));
    let mut cli = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    assert_eq!(BufReader::new(cli.stdout.as_mut().unwrap()).lines().next().unwrap().unwrap(), "up");

    kill_daemon(&host);
    writeln!(cli.stdin.as_mut().unwrap(), "5").unwrap();
    assert_eq!(cli.wait().unwrap().code(), Some(5));
    assert_eq!(host.nova("ps -aq"), "");
}

#[test]
#[ignore = "needs root and nova tools"]
fn prints_events() {
    let Some(host) = Host::enter(&prints_events).map(Host::rootless) else { return };
    let path = host.dir().join("events");
    let mut events = host.command("events").stdout(File::create(&path).unwrap()).spawn().unwrap();
    let has = |text: &str| fs::read_to_string(&path).unwrap().contains(text);
    wait_until_within(TIMEOUT, "the command has subscribed", || {
        host.nova(&format!("{} true", run(&host, "--rm")));
        has("removed")
    });

    host.nova(&format!(
        "{} sleep 9999",
        run(&host, "-d --name web --restart always --health-cmd true --health-interval 1s")
    ));
    wait_until_within(TIMEOUT, "it is healthy", || has("web healthy"));
    host.nova("kill web");
    assert_eq!(host.workload("web")["state"], "exited");
    wait_until_within(TIMEOUT, "it has exited", || has("web exited (137)"));

    host.nova("node stop");
    assert!(!events.wait().unwrap().success());
}

#[test]
#[ignore = "needs root and nova tools"]
fn reports_supervisor_that_keeps_exiting() {
    let Some(host) = Host::enter(&reports_supervisor_that_keeps_exiting) else { return };
    fs::create_dir_all(Home::at(host.nova_home()).unwrap().join("node/shared/audit.jsonl")).unwrap();

    let error = host.error("node start");
    assert!(error.contains("keeps exiting") && error.contains("audit"), "{error}");
}

#[test]
#[ignore = "needs root and nova tools"]
fn successor_inherits_only_audit_log() {
    let Some(host) = Host::enter(&successor_inherits_only_audit_log) else { return };
    let dir = Home::at(host.nova_home()).unwrap().join("node/dedicated/job.local/own");
    let command = format!("{} true", run(&host, "--rm --name job --dedicated"));

    fs::create_dir_all(dir.join("audit.jsonl")).unwrap();
    assert!(host.error(&command).contains("keeps exiting"));

    host.nova(&command);
    assert!(dir.join("audit.jsonl").is_file() && !dir.join("store").exists());
}

#[test]
#[ignore = "needs root and nova tools"]
fn stop_cancels_pending_start() {
    let Some(host) = Host::enter(&stop_cancels_pending_start) else { return };
    let (client, workload) = prepare(&host, "true");
    client.call(create(&workload)).unwrap();
    send(&host.json("node status --json")["supervisors"][0]["pid"], signal::SIGSTOP);

    let start = thread::spawn(move || client.call(Start { id: ID.into(), generation: None, attach: false }));
    wait_until_within(TIMEOUT, "the start waits", || host.workload("job")["state"] == "starting");
    host.nova("stop job");
    assert_eq!(start.join().unwrap().unwrap_err().code, ErrorCode::FailedPrecondition);
}

#[test]
#[ignore = "needs root and nova tools"]
fn revoke_reports_hung_callee() {
    let Some(host) = Host::enter(&revoke_reports_hung_callee) else { return };
    let (client, workload) = prepare(&host, "sleep 9999");
    let grant = grant::parse("db").unwrap();
    host.nova(&format!("{} sleep 9999", run(&host, "-d --name db --expose 80")));
    client.call(create(&WorkloadSpec { is_dedicated: true, grants: vec![grant.clone()], ..workload })).unwrap();
    host.nova("start job");

    send(&host.json("node status --json")["supervisors"][0]["pid"], signal::SIGSTOP);
    let notes = client.call(RevokeGrants { id: ID.into(), grants: vec![grant], networks: false }).unwrap();
    assert!(notes.concat().contains("old rules"), "{notes:?}");
}

#[test]
#[ignore = "needs root and nova tools"]
fn removal_waits_for_published_port() {
    let Some(host) = Host::enter(&removal_waits_for_published_port) else { return };
    let server = format!("{} sleep 9999", run(&host, "-d --name web -p 7000:80"));
    let is_listening = || TcpStream::connect("127.0.0.1:7000").is_ok();

    host.nova(&server);
    wait_until_within(TIMEOUT, "the port opens", is_listening);
    assert!(!host.try_nova("rm --force web").stderr.contains("warning"));
    assert!(!is_listening());

    host.nova(&server);
    wait_until_within(TIMEOUT, "the port opens again", is_listening);
    send(&host.json("node status --json")["supervisors"][0]["pid"], signal::SIGSTOP);

    let stderr = host.try_nova("rm --force web").stderr;
    assert!(stderr.contains("127.0.0.1:7000 is still in use"), "{stderr}");
    assert!(host.workload("web").is_null());
}

#[test]
#[ignore = "needs root and nova tools"]
fn removes_abandoned_workload() {
    let Some(host) = Host::enter(&removes_abandoned_workload) else { return };
    let (client, workload) = prepare(&host, "true");

    let reply = client.call_and_hold(Create { is_provisional: true, ..create(&workload) }).unwrap();
    assert_eq!(host.workload("job")["state"], "created");
    drop(reply);
    wait_until_within(TIMEOUT, "it is removed", || host.workload("job").is_null());
}

#[test]
#[ignore = "needs root and nova tools"]
fn restart_outlives_attached_run() {
    let Some(host) = Host::enter(&restart_outlives_attached_run) else { return };
    let mut cli = host.command(&format!("{} sleep 9999", run(&host, "--rm --name job"))).spawn().unwrap();
    wait_until_within(TIMEOUT, "it runs", || host.workload("job")["state"] == "running");

    host.nova("restart job");
    assert_eq!(cli.wait().unwrap().code(), Some(137));
    assert_eq!(host.workload("job")["state"], "running");
}

#[test]
#[ignore = "needs root and nova tools"]
fn forced_removal_has_exit_code() {
    let Some(host) = Host::enter(&forced_removal_has_exit_code) else { return };
    let (client, workload) = prepare(&host, "sleep 9999");
    client.call(create(&workload)).unwrap();
    host.nova("start job");

    host.nova("rm -f job");
    assert_eq!(wait(&client, WaitCondition::Finished), State::Exited { exit_code: 137, error: None });
}
