//! Calls between workloads, by their names and networks.

use nova_testkit::oci::busybox;
use nova_testkit::wait_for_within;
use serde_json::Value;

use crate::common::{Host, Output, TIMEOUT};

/// Starts a workload that serves its `/etc` on ports 80, 7001 and 7002.
fn start(host: &Host, flags: &str) -> Output {
    let image = host.dir().join("busybox");
    if !image.exists() {
        busybox().write(&image);
    }

    // The script must not name a port in a form that the node recognizes.
    let script = "httpd -p 7001 -h /etc; httpd -p 7002 -h /etc; exec httpd -f -h /etc";
    let run = format!("run -d --isolation container --stop-signal KILL {flags} oci:busybox sh -c '{script}'");

    let output = host.try_nova(&run);
    assert_eq!(output.code, Some(0), "{output:?}");
    output
}

/// Returns the callee's host name, which is empty if the call fails.
fn call(host: &Host, caller: &str, address: &str) -> String {
    host.nova(&format!("exec {caller} sh -c 'wget -qO- http://{address}/hostname; true'"))
}

fn await_response(host: &Host, caller: &str, address: &str) -> String {
    wait_for_within(TIMEOUT, address, || Some(call(host, caller, address)).filter(|text| !text.is_empty()))
}

/// Returns the ID of the caller's latest denial.
fn await_denial(host: &Host, caller: &str) -> String {
    let observe = format!("observe {caller} --denied --json --tail 1");
    let latest = || serde_json::from_str::<Value>(&host.nova(&observe)).ok();

    let denial = wait_for_within(TIMEOUT, "the denial is logged", latest);
    denial["short_id"].as_str().unwrap().to_owned()
}

#[test]
#[ignore = "needs root and nova tools"]
fn network_connects_its_members() {
    let Some(host) = Host::enter(&network_connects_its_members).map(Host::rootless) else { return };
    start(&host, "--name early --net shop --dedicated");
    start(&host, "--name My_DB --network shop --network-alias db -h primary --expose 80");
    start(&host, "--name other --network blog --link My_DB:linked");

    for (caller, name) in [("early", "db"), ("early", "my_db"), ("other", "linked")] {
        assert_eq!(await_response(&host, caller, name), "primary\n");
        assert_eq!(call(&host, &format!("-e http_proxy=http://127.0.0.1:15003 {caller}"), name), "primary\n");
    }
    assert_eq!(call(&host, "My_DB", "db"), "primary\n");
    assert_eq!(await_response(&host, "My_DB", "early"), "early\n");
    assert_eq!(["db", "early"].map(|name| call(&host, "other", name)), ["", ""]);

    host.nova("revoke early --all");
    assert_eq!(call(&host, "early", "db"), "");
    assert!(host.error("run --network none --allow db oci:busybox").contains("is `none`"));
}

#[test]
#[ignore = "needs root and nova tools"]
fn network_opens_named_ports() {
    let Some(host) = Host::enter(&network_opens_named_ports).map(Host::rootless) else { return };
    start(&host, "--name db --network back --network-alias store --expose 80");
    start(&host, "--name job --network back --expose 80");
    start(&host, "--name web --network back -e URL=http://store:7001");

    assert_eq!(await_response(&host, "web", "store:7001"), "db\n");
    assert!(host.nova("grants web").contains("Network back allows calls to db"));

    assert_eq!(call(&host, "job", "store:7002"), "");
    let granted = host.nova(&format!("allow --yes {}", await_denial(&host, "job")));
    assert!(granted.contains("db does not expose port 7002"), "{granted}");
    assert_eq!(await_response(&host, "job", "db:7002"), "db\n");
}

#[test]
#[ignore = "needs root and nova tools"]
fn grant_follows_name() {
    let Some(host) = Host::enter(&grant_follows_name).map(Host::rootless) else { return };
    let client = start(&host, "--name client --allow db");
    assert!(client.stderr.contains("has no effect yet"), "{client:?}");

    let db = start(&host, "--name db --expose 80");
    assert!(db.stderr.contains("call db: client\n"), "{db:?}");
    assert_eq!(await_response(&host, "client", "db"), "db\n");
    assert_eq!(call(&host, "client", "db.local.nova"), "db\n");
}

#[test]
#[ignore = "needs root and nova tools"]
fn successor_gets_no_proposed_grant() {
    let Some(host) = Host::enter(&successor_gets_no_proposed_grant).map(Host::rootless) else { return };
    start(&host, "--name web");
    call(&host, "web", "other.example.com:8000");
    let id = await_denial(&host, "web");

    host.nova("rm -f web");
    start(&host, "--name web");

    for command in ["why", "allow --yes"] {
        let text = host.nova(&format!("{command} {id}"));
        assert!(text.contains("web no longer exists") && text.contains("--allow other.example.com:8000"), "{text}");
    }
    assert_eq!(host.nova("grants web"), "");
}
