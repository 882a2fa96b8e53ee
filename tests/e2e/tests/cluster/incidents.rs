//! Injects faults between two nodes, and checks the cause that each tool prints.

use std::fs;
use std::process::Command;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use nova_bundle::SigningKey;
use nova_engine::Policy;
use nova_policy::publish::{PublishOptions, build_bundle};
use nova_testkit::namespaces::enter_unprivileged_host;
use nova_testkit::node::svids;
use nova_testkit::programs::{combined_output, try_run};
use nova_testkit::{wait_for, wait_until, workspace_binary};
use serde_json::Value;

use super::FAR;
use super::fixture::{CLIENT, Cluster, Discovery, TRUST_DOMAIN, in_guest};

/// Selects the logs of both nodes, as if they had been collected.
const BOTH_LOGS: &str = "--log n1/audit.jsonl --log n2";

/// The response to a call from the client to `api`.
struct Response {
    status: String,
    id: String,
    body: String,
}

fn start() -> Cluster {
    let cluster = Cluster::start(Discovery::ControlStream, &[FAR]);
    wait_until("a call succeeds", || call("POST").status == "200");
    cluster
}

fn call(method: &str) -> Response {
    let mut curl = in_guest(CLIENT.name);
    curl.args(["curl", "-s", "-x", "127.0.0.1:3128", "-X", method, "http://api:8080/"]);
    curl.args(["-w", "\n%{http_code} %header{x-nova-decision-id}"]);

    let output = String::from_utf8(curl.output().unwrap().stdout).unwrap();
    let (body, last) = output.rsplit_once('\n').unwrap();
    let (status, id) = last.split_once(' ').unwrap();
    Response { status: status.to_owned(), id: id.to_owned(), body: body.to_owned() }
}

/// Runs a command line in the cluster's directory. Returns its output on one line, followed by the exit code.
fn run(cluster: &Cluster, line: &str) -> String {
    let programs = workspace_binary("nova").parent().unwrap().display().to_string();
    let mut shell = Command::new("sh");
    shell.args(["-c", &format!("PATH='{programs}':$PATH\n{line}\necho exit $?")]);
    shell.env("NOVA_HOME", cluster.path("home")).current_dir(cluster.path(""));

    let output = combined_output(&shell.output().unwrap());
    output.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Waits until the output of the command line that `line` returns has all of `expected`, and returns it.
#[track_caller]
fn expect(cluster: &Cluster, line: impl Fn() -> String, expected: &[&str]) -> String {
    let mut last = String::new();
    wait_for(&format!("the output has {expected:?}"), || {
        let output = run(cluster, &line());
        if output != last {
            eprintln!("{output}");
            last.clone_from(&output);
        }
        expected.iter().all(|text| output.contains(text)).then_some(output)
    })
}

/// Returns the command that replays a new call on the client's node.
fn replay_new_call() -> String {
    format!("nova-supervisor replay --socket n1/admin.sock {}", call("POST").id)
}

/// Lets the SVID of a workload expire, and returns that time. It makes no call, which would keep a connection open.
fn expire_svid(cluster: &Cluster, node: u8, workload: &str) -> String {
    let end = SystemTime::now() + Duration::from_secs(10);
    let svid = svids::issue_for_one_hour(&cluster.ca, workload, end - svids::HOUR);
    svids::write_pair(&cluster.path(&format!("n{node}")), workload, &svid);

    expect(cluster, || format!("nova-supervisor endpoints --socket n{node}/admin.sock"), &["svid_expired"]);
    humantime::format_rfc3339_seconds(end).to_string()
}

/// Renames the port `http` in one of the controller's inputs. The node agents keep the old name.
fn rename_port(cluster: &Cluster, file: &str, key: &str) {
    let text = fs::read_to_string(cluster.path(file)).unwrap();
    cluster.write(file, &text.replace(&format!(r#""{key}":"http""#), &format!(r#""{key}":"web""#)));
}

#[test]
#[ignore = "needs interop tools (the Go clients)"]
fn one_id_shows_both_ends() {
    if !enter_unprivileged_host(&one_id_shows_both_ends) {
        return;
    }
    let mut cluster = start();

    let advice: Value = serde_json::from_str(&call("DELETE").body).unwrap();
    let advice = advice["explain"].as_str().unwrap();
    expect(&cluster, || advice.to_owned(), &["Denied: t/client: DELETE api:8080/", "l7_mismatch", "exit 0"]);

    cluster.revoke_all_on(2);
    let id = call("POST").id;
    let callee = format!("The node that runs {} has the cause", FAR.ip());
    expect(&cluster, || format!("nova why --log n1 {id}"), &["callee_denied", &callee]);

    let both =
        ["Denied: t/client", "in n1/audit.jsonl", "Denied: t/api", "in n2/audit.jsonl", "did not admit this caller"];
    let why = expect(&cluster, || format!("nova why {BOTH_LOGS} {id}"), &both);
    let (_, replay) = why.split_once("nova-supervisor replay ").unwrap();
    let callee_id = replay.split(' ').next().unwrap();
    expect(&cluster, || format!("nova-supervisor replay --socket n2/admin.sock {callee_id}"), &["deny (no_grant)"]);
    expect(&cluster, || format!("nova why {BOTH_LOGS} {callee_id}"), &both);

    // The callee's node has no other record of these calls.
    expect(
        &cluster,
        || "nova observe --log n2".to_owned(),
        &["t/api allow from client POST /", "t/api deny from client"],
    );
    expect(&cluster, || "nova top --log n2 --json".to_owned(), &[r#""name": "t/api""#, r#""reason": "no_grant""#]);

    let explain = "nova-supervisor explain --socket n1/admin.sock 'client -> api:http POST /'";
    expect(&cluster, || explain.to_owned(), &["allow (rule http)", "the callee t/api was not checked"]);

    for command in ["observe", "why 1", "top --json"] {
        expect(&cluster, || format!("nova {command} --log rules"), &["found no audit log", "exit 1"]);
        run(&cluster, &format!("nova {command}"));
    }
    assert!(!cluster.path("home").exists());
}

#[test]
#[ignore = "needs interop tools (the Go clients)"]
fn names_expired_svid() {
    if !enter_unprivileged_host(&names_expired_svid) {
        return;
    }
    let cluster = start();

    let expiry = expire_svid(&cluster, 2, "api");
    let replay = expect(&cluster, replay_new_call, &["api refused the TLS handshake", &FAR.ip(), "nova doctor"]);
    assert!(!replay.contains("client certificate"), "{replay}");

    let cause = format!("The SVID of api expired at {expiry}");
    expect(&cluster, || format!("nova why {BOTH_LOGS} {}", call("POST").id), &[&cause]);
    expect(&cluster, || "nova doctor --socket n2/admin.sock".to_owned(), &["svid.missing"]);

    svids::write_pair(&cluster.path("n2"), "api", &svids::issue_for(&cluster.ca, "api"));
    let expiry = expire_svid(&cluster, 1, "client");
    expect(&cluster, replay_new_call, &[&format!("The SVID of client expired at {expiry}")]);
}

#[test]
#[ignore = "needs interop tools (the Go clients)"]
fn tells_early_from_expired_certificate() {
    if !enter_unprivileged_host(&tells_early_from_expired_certificate) {
        return;
    }
    let cluster = start();
    let now = SystemTime::now();
    let early = now + Duration::from_secs(300);
    let late = now - Duration::from_secs(60);

    for (start, period, time) in [(early, "is not valid before", early), (late - svids::HOUR, "expired at", late)] {
        let svid = svids::issue_for_one_hour(&cluster.ca, "client", start);
        cluster.write("client.pem", &(svid.chain_pem() + &svid.key_pem()));
        let mut curl = Command::new("curl");
        curl.args(["-sSk", "--cert"]).arg(cluster.path("client.pem")).arg(format!("https://{}:8080", FAR.ip()));
        let error = try_run(&mut curl).unwrap_err();
        assert!(error.contains("certificate expired"), "the client must get the usual alert: {error}");

        let time = humantime::format_rfc3339_seconds(time);
        let cause = format!("a certificate for spiffe://{TRUST_DOMAIN}/t/t/w/client that {period} {time}");
        let latest = "nova why --log n2 $(nova observe --log n2 --denied --tail 1 | awk 'NR == 2 {print $1}')";
        expect(&cluster, || latest.to_owned(), &[&cause]);
    }
}

#[test]
#[ignore = "needs interop tools (the Go clients)"]
fn doctor_notices_slow_clock() {
    if !enter_unprivileged_host(&doctor_notices_slow_clock) {
        return;
    }
    let mut cluster = start();
    let doctor = "nova doctor --socket n2/admin.sock";
    assert!(!run(&cluster, doctor).contains("clock"));

    // A signer whose clock is ahead stands in for a node whose clock is behind.
    cluster.stop_controller();
    let path = cluster.path("bundles/n2/bundle.tar.gz");
    let policy = Policy::load(nova_engine::dangerous_unverified(&fs::read(&path).unwrap()).unwrap()).unwrap();
    let key = SigningKey::from_pem(&fs::read(cluster.path("key.pem")).unwrap()).unwrap();
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs() + 600;
    let options = PublishOptions { key: &key, key_id: "k1", serial: policy.serial() + 1, now, expires_in: 3600 };
    fs::write(path, build_bundle(policy.data(), &options).unwrap()).unwrap();

    expect(&cluster, || doctor.to_owned(), &["clock.skew", "behind that of the bundle's signer"]);
}

#[test]
#[ignore = "needs interop tools (the Go clients)"]
fn names_port_mismatch() {
    if !enter_unprivileged_host(&names_port_mismatch) {
        return;
    }
    let cluster = start();
    let ready = "nova-supervisor ready --socket n2/admin.sock";
    assert!(!run(&cluster, ready).contains("its port"));

    rename_port(&cluster, "workloads.yaml", "name");
    let dropped =
        r#"rule http does not fit the workload table (to: workload api has no port "http"; ports of api: web"#;
    let replay = expect(&cluster, replay_new_call, &[dropped]);
    assert!(!replay.contains("add one"), "{replay}");

    rename_port(&cluster, "rules/all.yaml", "port");
    wait_until("the callee denies the call", || run(&cluster, &replay_new_call()).contains("callee_denied"));

    let mismatch = "the endpoint of t/api calls its port 8080 `http`, but the bundle calls it `web`";
    expect(&cluster, || ready.to_owned(), &[mismatch]);
    expect(&cluster, || "nova doctor --socket n2/admin.sock".to_owned(), &["endpoint.port_mismatch"]);
    expect(&cluster, || format!("nova-supervisor replay --socket n2/admin.sock {}", call("POST").id), &[mismatch]);

    let explain = "nova-supervisor explain --socket n2/admin.sock 'client -> api:8080 POST /'";
    expect(&cluster, || explain.to_owned(), &["deny (no_grant)", mismatch, "the caller t/client was not checked"]);
}
