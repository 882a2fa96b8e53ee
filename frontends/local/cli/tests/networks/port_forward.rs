//! `nova port-forward`.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::{Child, Command, Stdio};

use nova_testkit::oci::busybox;
use nova_testkit::programs::try_run;
use nova_testkit::{wait_for_within, wait_until};
use serde_json::Value;

use crate::common::{Host, TIMEOUT};

const SERVER: &str = "sh -c 'echo hello >/tmp/index.html; exec httpd -f -p 127.0.0.1:9000 -h /tmp'";

/// Starts a forward whose messages go to `errors` in the working directory, and returns its announcement.
fn forward(host: &Host, args: &str) -> (Child, Value) {
    let errors = host.dir().join("errors");
    let mut command = host.command(&format!("port-forward --json {args}"));
    let mut child = command.stdout(Stdio::piped()).stderr(File::create(&errors).unwrap()).spawn().unwrap();
    let line = BufReader::new(child.stdout.take().unwrap()).lines().next();
    let line = line.unwrap_or_else(|| panic!("{}", fs::read_to_string(errors).unwrap())).unwrap();
    (child, serde_json::from_str(&line).unwrap())
}

fn get(addr: &str) -> std::io::Result<String> {
    let mut stream = TcpStream::connect(addr)?;
    let mut response = String::new();
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
    stream.read_to_string(&mut response).map(|_| response)
}

#[test]
#[ignore = "needs root and nova tools"]
fn grant_is_narrow_audited_and_temporary() {
    let Some(host) = Host::enter(&grant_is_narrow_audited_and_temporary) else { return };
    let run = format!("run -d --isolation container --stop-timeout 0 {}", busybox().write(&host.dir().join("image")));
    host.nova(&format!("{} {SERVER}", run.replacen("-d", "-d --name web --expose 80", 1)));
    host.nova(&format!("{} sleep 9999", run.replacen("-d", "-d --name other --allow web", 1)));
    let started_at = host.workload("web")["started_at"].clone();
    let read = |path: &str| fs::read_to_string(host.nova_home().join(path)).unwrap();
    let errors = || fs::read_to_string(host.dir().join("errors")).unwrap();
    let is_granted = || {
        let mut unpack = host.program("zcat");
        host.output(unpack.arg(host.nova_home().join("node/inputs/_shared/bundle.tar.gz"))).stdout.contains("forward-")
    };
    let has_port =
        || read(&format!("run/state/pods/{}.json", host.workload("web")["id"].as_str().unwrap())).contains("forward-");

    let _busy = TcpListener::bind("127.0.0.1:7000").unwrap();
    assert!(host.error("port-forward web 7000:9000").contains("choose another host port"));

    let (mut child, announced) = forward(&host, "web 9000 :80");
    assert_eq!(announced["ports"][0]["listen"], "127.0.0.1:9000");
    wait_until("the app responds", || get("127.0.0.1:9000").is_ok_and(|response| response.ends_with("hello\n")));
    let records = || -> Vec<Value> {
        host.nova("observe --json").lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    };
    let record = wait_for_within(TIMEOUT, "the connection is audited", || {
        records().into_iter().find(|record| record["peer"] == announced["identity"] && record["verdict"] == "allow")
    });
    assert!(record["peer"].as_str().unwrap().starts_with("spiffe://port-forward/root.forward-"), "{record}");
    assert!(record["dest_port"] == 9000 && record["rule"].as_str().unwrap().contains("forward-"), "{record}");
    assert!(host.nova("observe web").contains(" to :9000\n"));

    assert!(get(announced["ports"][1]["listen"].as_str().unwrap()).is_err());
    wait_until("the refusal is explained", || errors().contains("Nothing in web listened on port 80."));

    assert_ne!(host.try_nova("exec other -- wget -q -O - http://web:9000").code, Some(0));
    wait_until("the other workload is denied", || {
        records().iter().any(|it| it["workload"] == "other" && it["dest_port"] == 9000 && it["verdict"] == "deny")
    });
    // Even with its key, and past its own egress rules, the other workload is not admitted.
    let port = serde_json::from_str::<Value>(&read("node/allocation.json")).unwrap()["port"].clone();
    let status = host.json("node status --json");
    let pod = status["pods"].as_array().unwrap().iter().find(|pod| pod["workload"] == "web").unwrap();
    let number = pod["workload_ip"].as_str().unwrap().rsplit('.').next().unwrap();
    let mut curl = Command::new("curl");
    curl.current_dir(host.nova_home().join("node/secrets/_shared/svids"));
    curl.args(["-fsk", "--noproxy", "*", "--cert", "other.local.crt", "--key", "other.local.key"]);
    assert!(try_run(curl.arg(format!("https://127.{number}.{}.{}:{port}/", 9000 / 256, 9000 % 256))).is_err());
    wait_until("its identity is denied", || {
        records().iter().any(|it| it["peer"] == "spiffe://nova.local/t/local/w/other" && it["reason"] == "no_grant")
    });

    assert!(is_granted() && has_port());
    child.kill().and_then(|()| child.wait()).unwrap();
    assert!(get("127.0.0.1:9000").is_err());
    wait_until("the node withdraws the grant", || !is_granted() && !has_port());
    let refused =
        records().into_iter().find(|it| it["reason"] == "guest_refused" && it["peer"] == announced["identity"]);
    let why = host.nova(&format!("why {}", refused.unwrap()["decision_id"].as_str().unwrap()));
    assert!(why.contains("Nothing in web listened on port 80.") && !why.contains("denied"), "{why}");

    let (mut child, _) = forward(&host, "web 9000");
    assert!(get("127.0.0.1:9000").unwrap().ends_with("hello\n"));
    try_run(Command::new("kill").args(["-INT", &child.id().to_string()])).unwrap();
    assert!(child.wait().unwrap().success());
    wait_until("the node withdraws the grant", || !is_granted());
    assert!(started_at.is_u64() && host.workload("web")["started_at"] == started_at, "the workload was restarted");

    let (mut child, _) = forward(&host, "web 9000");
    host.nova("stop web");
    assert!(!child.wait().unwrap().success() && errors().contains("web has stopped"));
    wait_until("the node withdraws the grant", || !is_granted());
    assert!(host.error("port-forward web 9000").contains("nova start web"));
}

#[test]
#[ignore = "needs root and nova tools"]
fn reaches_dedicated_supervisor() {
    let Some(host) = Host::enter(&reaches_dedicated_supervisor).map(Host::rootless) else { return };
    let image = busybox().write(&host.dir().join("image"));
    host.nova(&format!("run -d --name web --dedicated --isolation container --stop-timeout 0 {image} {SERVER}"));
    let (mut child, announced) = forward(&host, "web 9000");
    wait_until("the app responds", || get("127.0.0.1:9000").is_ok_and(|response| response.ends_with("hello\n")));
    let log = host.nova_home().join("node/dedicated/web.local/own/audit.jsonl");
    let identity = announced["identity"].as_str().unwrap();
    wait_until("its own supervisor audits the connection", || fs::read_to_string(&log).unwrap().contains(identity));

    try_run(Command::new("kill").args(["-KILL", &host.json("node status --json")["pid"].to_string()])).unwrap();
    host.nova("node start");
    wait_until("the forward is restored", || get("127.0.0.1:9000").is_ok_and(|response| response.ends_with("hello\n")));

    host.nova("stop web");
    assert!(!child.wait().unwrap().success());
}
