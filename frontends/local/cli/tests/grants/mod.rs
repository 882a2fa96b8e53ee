//! Grants, secrets, and the way from a denial to a grant, with curl as the app.

mod mcp;
mod secrets;
mod udp;

use std::fs;
use std::io::{BufRead, BufReader};
use std::net::{TcpListener, TcpStream};
use std::process::{Command, Stdio};

use nova_testkit::namespaces::ip;
use nova_testkit::oci::{Layer, busybox};
use nova_testkit::programs::try_run;
use nova_testkit::{wait_for_within, wait_until, workspace_binary};
use serde_json::Value;

use crate::common::{Host, TIMEOUT};

pub(crate) const RUN: &str = "run --isolation container";

pub(crate) fn image(host: &Host) -> String {
    let roots = host.internet_dir().join("ca.pem");
    let layer = Layer::new().program("curl").copy(roots, "etc/ssl/certs/ca-certificates.crt");
    busybox().layer(layer).write(&host.dir().join("curl"))
}

/// Returns whether a request from the workload `app` succeeds.
pub(crate) fn curl(host: &Host, args: &str) -> bool {
    host.try_nova(&format!("exec app -- curl -fsS {args}")).code == Some(0)
}

/// Makes a request that must fail, and returns the short ID of its denial.
pub(crate) fn denied(host: &Host, args: &str) -> String {
    let latest = || host.nova("observe --denied --json --tail 1 app");
    let before = latest();
    assert!(!curl(host, args), "{args} succeeded");
    let line = wait_for_within(TIMEOUT, "the denial is logged", || Some(latest()).filter(|line| *line != before));
    serde_json::from_str::<Value>(&line).unwrap()["short_id"].as_str().unwrap().to_owned()
}

fn verdict_now(host: &Host, id: &str) -> Value {
    host.json(&format!("why --json {id}"))["now"]["verdict"].clone()
}

#[test]
#[ignore = "needs root and nova tools"]
fn denial_leads_to_narrowest_grant() {
    let Some(host) = Host::enter(&denial_leads_to_narrowest_grant) else { return };
    host.nova(&format!("{RUN} -d --name app {} sleep 9999", image(&host)));
    // A running program has loaded its trust store before the grant.
    host.nova("exec app -- sh -c 'cp $NODE_EXTRA_CA_CERTS /tmp/ca-at-start'");
    let mut follower = host.command("observe --denied --follow").stdout(Stdio::piped()).spawn().unwrap();

    let connection = denied(&host, "https://api.example.com/guide");
    let followed = BufReader::new(follower.stdout.take().unwrap()).lines().nth(1).unwrap().unwrap();
    assert!(followed.starts_with(&connection) && followed.ends_with("tcp api.example.com:443"), "{followed}");
    follower.kill().and_then(|()| follower.wait()).unwrap();
    assert!(host.error(&format!("allow {connection}")).contains("--yes"));
    assert_eq!(verdict_now(&host, &connection), "deny");
    let output = host.nova(&format!("allow {connection} --only 'GET /guide' --yes"));
    assert!(output.contains("tls: intercept"), "{output}");
    assert!(curl(&host, "--cacert /tmp/ca-at-start https://api.example.com/guide"));
    // Repeating the command must not widen the grant to the whole host.
    assert!(host.nova(&format!("allow {connection} --yes")).contains("Nothing to add"));

    let request = denied(&host, "-d x https://api.example.com/v1/chat");
    assert_eq!(host.nova("suggest app").trim(), "--allow 'POST https://api.example.com/v1/chat'");
    let output = host.nova(&format!("allow {} --yes", &request[..6]));
    assert!(output.contains("--allow 'POST https://api.example.com/v1/chat'"), "{output}");
    assert!(curl(&host, "-d x https://api.example.com/v1/chat"));
    assert_eq!(verdict_now(&host, &request), "allow");
    let overridden = denied(&host, "https://api.example.com/guide?_method=PUT");
    assert_eq!(host.json(&format!("why --json {overridden}"))["call"], "GET as PUT api.example.com/guide");
    assert!(host.error(&format!("allow {overridden} --yes")).contains("--only 'GET,PUT /PATH'"));
    let wildcard = denied(&host, "'https://api.example.com/**'");
    host.error(&format!("allow {wildcard} --yes"));
    assert!(!curl(&host, "https://api.example.com/v1/chat"));

    for url in ["https://missing.example.com", "http://absent.example.com"] {
        let unresolvable = denied(&host, url);
        host.nova(&format!("allow {unresolvable} --yes"));
        denied(&host, url);
        assert_eq!(verdict_now(&host, &unresolvable), "unknown");
    }

    let supervisors = host.json("node status --json")["supervisors"].take();
    for supervisor in supervisors.as_array().unwrap() {
        host.script(&format!("kill -KILL {}", supervisor["pid"]));
    }
    wait_until("the same CA works", || curl(&host, "--cacert /tmp/ca-at-start https://api.example.com/guide"));
}

#[test]
#[ignore = "needs root and nova tools"]
fn why_reports_unavailable_callee() {
    let Some(host) = Host::enter(&why_reports_unavailable_callee) else { return };
    let image = image(&host);
    host.nova(&format!("{RUN} -d --name db --stop-timeout 0 --expose 80 -p 8080:81 {image} sleep 9999"));
    host.nova(&format!("{RUN} -d --name app {image} sleep 9999"));
    let id = denied(&host, "http://db");
    host.nova(&format!("allow {id} --yes"));
    assert_eq!(verdict_now(&host, &id), "allow");
    assert!(!curl(&host, "http://db"));
    wait_until("the refusal is logged", || verdict_now(&host, &id) == "unknown");

    let _client = TcpStream::connect("127.0.0.1:8080").unwrap();
    wait_until("the published port is named", || {
        let last = host.json("observe --denied --json --tail 1 db");
        host.nova(&format!("why {}", last["short_id"])).contains("port 81 (published on 127.0.0.1:8080)")
    });
    host.nova("stop db");
    assert!(host.nova(&format!("why {id}")).contains("db is not running"));
}

#[test]
#[ignore = "needs root and nova tools"]
fn private_addresses_are_granted_singly() {
    let Some(host) = Host::enter(&private_addresses_are_granted_singly) else { return };
    ip("address add 10.200.0.1/24 dev uplink");
    host.internet_ip("address add 10.200.0.2/24 dev eth0");
    let records = ["corp.test=10.200.0.2", "node.test=10.200.0.1", "cloud.test=169.254.169.254"];
    let mut dns = host.internet(workspace_binary("nova-lab"));
    dns.args(["dns", "--listen", "10.200.0.2:53"]).args(records.map(|record| format!("--record={record}")));
    let mut dns = dns.stdout(Stdio::null()).spawn().unwrap();
    wait_until("the DNS server listens", || TcpStream::connect("10.200.0.2:53").is_ok());
    fs::write("/etc/resolv.conf", "nameserver 10.200.0.2\n").unwrap();
    host.nova(&format!("{RUN} -d --name app --allow node.test --allow cloud.test {} sleep 9999", image(&host)));

    host.nova(&format!("allow {} --yes", denied(&host, "http://corp.test/a")));
    let private = denied(&host, "http://corp.test/a");
    assert_eq!(verdict_now(&host, &private), "deny");
    let output = host.nova(&format!("allow {private} --yes"));
    assert!(output.contains("addresses=10.200.0.2/32") && output.contains("Warning"), "{output}");
    assert!(curl(&host, "http://corp.test/b"));
    for url in ["http://node.test", "http://cloud.test", "http://10.200.0.1"] {
        let error = host.error(&format!("allow {} --yes", denied(&host, url)));
        assert!(error.contains("never granted"), "{error}");
    }
    dns.kill().and_then(|()| dns.wait()).unwrap();
}

#[test]
#[ignore = "needs root and nova tools"]
fn removed_workload_gets_a_flag_instead_of_a_grant() {
    let Some(host) = Host::enter(&removed_workload_gets_a_flag_instead_of_a_grant) else { return };
    let image = image(&host);
    let output = host.try_nova(&format!("{RUN} --rm --name app {image} curl -s https://other.example.com"));
    let line = output.stderr.lines().find(|line| line.ends_with("tcp other.example.com:443"));
    let id = line.unwrap_or_else(|| panic!("no summary: {output:?}")).split_whitespace().next().unwrap();
    host.nova(&format!("{RUN} -d --name app {image} sleep 9999"));
    let output = host.nova(&format!("allow {id} --yes"));
    assert!(
        output.contains("no longer exists") && output.contains("--allow 'https://other.example.com inspect'"),
        "{output}"
    );
    assert!(!curl(&host, "https://other.example.com"));
    host.nova(&format!(
        "{RUN} --rm --allow 'https://other.example.com inspect' {image} curl -fsS https://other.example.com"
    ));
}

#[test]
#[ignore = "needs root and nova tools"]
fn secret_is_injected_and_never_exported() {
    const VALUE: &str = "s3cr3t-value";
    let Some(host) = Host::enter(&secret_is_injected_and_never_exported) else { return };
    let flags = "--secret KEY@api.example.com --allow api.example.com --preset npm -e PLAIN=private-text -p 8080:80";
    let run = format!("{RUN} -d --name app {flags} {} sleep 9999", image(&host));
    assert!(host.error(&run).contains("not in nova's environment"));
    assert_eq!(host.output(host.command(&run).env("KEY", VALUE)).code, Some(0));

    let placeholder = host.nova("exec app -- sh -c 'printf %s $KEY'");
    assert!(curl(&host, &format!("-H 'x-api-key: {placeholder}' -u {placeholder}: https://api.example.com/v1")));
    let request = host.requests().pop().unwrap();
    assert_eq!(request["headers"]["x-api-key"], VALUE);
    assert_eq!(request["headers"]["authorization"], "Basic czNjcjN0LXZhbHVlOg==");
    assert!(curl(&host, &format!("--oauth2-bearer {placeholder} http://api.example.com")));
    assert_eq!(host.requests().pop().unwrap()["port"], 443);
    let id = denied(&host, &format!("--oauth2-bearer {placeholder} https://registry.npmjs.org"));
    assert_eq!(verdict_now(&host, &id), "deny");
    denied(&host, &format!("https://api.example.com/v1?key={placeholder}"));
    for url in ["https://api.example.com", "http://api.example.com"] {
        let id = denied(&host, &format!("--oauth2-bearer other {url}"));
        assert!(host.nova(&format!("why {id}")).contains("app_credentials=allow"));
    }
    assert_eq!(host.requests().len(), 2);
    assert!(curl(&host, "https://registry.npmjs.org/@types%2fnode"));

    let mut lint = Command::new(workspace_binary("nova-policy"));
    lint.arg("lint");
    for (flag, export) in [("--rules", "export"), ("--workloads", "export --workloads")] {
        let text = host.nova(export);
        let path = host.dir().join(&flag[2..]);
        assert!(!text.contains(VALUE) && !text.contains("private-text"), "{text}");
        fs::write(&path, text).unwrap();
        lint.arg(flag).arg(path);
    }
    try_run(&mut lint).unwrap();
    assert_eq!(host.json("export --json")["credentials"][0]["hosts"][0], "api.example.com");
}

#[test]
#[ignore = "needs root and nova tools"]
fn secret_needs_exact_grant() {
    const TOOLS: &str = "allow app 'https://api.example.com/mcp tools=read'";
    const WITH_KEY: &str = "--oauth2-bearer nova_credential_key https://api.example.com";

    let Some(host) = Host::enter(&secret_needs_exact_grant) else { return };
    let run = format!("{RUN} -d --name app --allow * --secret KEY@api.example.com {} sleep 9999", image(&host));
    assert_eq!(host.output(host.command(&run).env("KEY", "s3cr3t-value")).code, Some(0));
    assert!(host.nova("grants app").ends_with("\n*\nhttps://api.example.com\n"));

    assert!(host.error(TOOLS).contains("'https://api.example.com' would allow"));
    host.nova("revoke app https://api.example.com");
    let added = host.try_nova(&format!("{TOOLS} 'GET https://api.example.com/a'"));
    assert!(added.code == Some(0) && added.stderr.contains("'*' allows calls that"), "{added:?}");

    assert!(curl(&host, &format!("{WITH_KEY}/a")));
    let id = denied(&host, &format!("{WITH_KEY}/b"));
    host.nova(&format!("allow --yes {id}"));
    assert!(curl(&host, &format!("{WITH_KEY}/b")));
    assert!(curl(&host, "--oauth2-bearer own https://api.example.com/a"));

    assert!(host.try_nova("revoke app api.example.com").stderr.contains("KEY is not sent to api.example.com"));
    assert!(curl(&host, &format!("{WITH_KEY}/a")));

    let sent: Vec<_> = host.requests().iter().map(|request| request["headers"]["authorization"].clone()).collect();
    assert_eq!(sent, ["Bearer s3cr3t-value", "Bearer s3cr3t-value", "Bearer own", "Bearer nova_credential_key"]);
}

#[test]
#[ignore = "needs root and nova tools"]
fn only_presets_filter_requests() {
    let Some(host) = Host::enter(&only_presets_filter_requests) else { return };
    let flags = "--preset npm --secret KEY@api.example.com,app_credentials=allow";
    let run = format!("{RUN} -d --name app {flags} {} sleep 9999", image(&host));
    assert_eq!(host.output(host.command(&run).env("KEY", "s3cr3t-value")).code, Some(0));

    denied(&host, "-X GET -d data https://registry.npmjs.org/a");
    assert!(curl(&host, "--oauth2-bearer own https://registry.npmjs.org/a"));
    assert!(curl(&host, "--oauth2-bearer own -X GET -d data https://api.example.com/a"));

    let requests = host.requests();
    assert!(requests[0]["headers"]["authorization"].is_null(), "{requests:?}");
    assert_eq!(requests[1]["headers"]["authorization"], "Bearer own");
    assert_eq!(requests[1]["body"], "data");
}

#[test]
#[ignore = "needs root and nova tools"]
fn skips_taken_loopback_address() {
    let Some(host) = Host::enter(&skips_taken_loopback_address) else { return };
    let image = image(&host);
    host.nova(&format!("{RUN} -d --name app --allow db {image} sleep 9999"));

    let allocation = fs::read(host.nova_home().join("node/allocation.json")).unwrap();
    let allocation: Value = serde_json::from_slice(&allocation).unwrap();
    let _squatter = TcpListener::bind(format!("127.3.31.144:{}", allocation["port"])).unwrap();

    host.nova(&format!("{RUN} -d --name db --expose 8080 {image} httpd -f -p 8080 -h /etc"));
    wait_until("db responds", || curl(&host, "-m 5 http://db:8080/ssl/certs/ca-certificates.crt"));
}

#[test]
#[ignore = "needs root and nova tools"]
fn adds_and_revokes_grants() {
    let Some(host) = Host::enter(&adds_and_revokes_grants).map(Host::rootless) else { return };
    host.nova(&format!("{RUN} -d --name app {} sleep 9999", image(&host)));

    host.error("allow app api.example.com 'GET https://a.test/' http://a.test:443");
    assert!(host.error("allow app --preset openai").contains("needs a new workload"));
    assert_eq!(host.nova("grants app"), "");

    host.nova("allow app 'GET https://api.example.com/a' 'GET https://api.example.com/b' --preset pypi");
    assert!(curl(&host, "--fail-early https://api.example.com/a https://pypi.org/simple/a"));

    host.nova("revoke app 'GET https://api.example.com/a' --preset pypi");
    assert!(!curl(&host, "https://api.example.com/a") && !curl(&host, "https://pypi.org/simple/a"));
    assert!(host.error("revoke app api.example.com typo.test").contains("nothing was revoked"));
    assert_eq!(host.nova("grants app"), "GET https://api.example.com/b\n");

    host.nova("allow app 'https://other.example.com/mcp tools=read,delete'");
    host.nova("revoke app 'https://other.example.com/mcp tools=delete'");
    assert!(host.nova("grants app").ends_with("/b\nhttps://other.example.com/mcp tools=read\n"));
    assert!(host.error("allow app *.example.com").contains("would allow the MCP tools"));
    host.nova("revoke app other.example.com");

    assert!(host.try_nova("allow app *").stderr.contains("'*' allows calls that"));
    assert_eq!(host.try_nova("allow app pypi.org").stderr, "");
    assert!(curl(&host, "--fail-early https://other.example.com http://other.example.com"));
    assert!(curl(&host, "https://api.example.com/a"));
    assert!(host.try_nova("revoke app api.example.com").stderr.contains("'*' may still allow"));

    let mut client = host.command("exec -i app -- nc files.example.com 443").stdin(Stdio::piped()).spawn().unwrap();
    wait_until("the connection is open", || host.nova("observe app").contains("tcp files.example.com:443"));
    host.nova("revoke --all app");
    wait_until("the connection is closed", || client.try_wait().unwrap().is_some());
    assert!(!curl(&host, "https://other.example.com"));
}

#[test]
#[ignore = "needs root and nova tools"]
fn allows_all_suggestions() {
    let Some(host) = Host::enter(&allows_all_suggestions).map(Host::rootless) else { return };
    let image = image(&host);
    let urls = "https://pypi.org/simple/a https://api.example.com/";
    host.nova(&format!("{RUN} -d --name app --ignore-denied other.example.com {image} sleep 9999"));

    let notices = host.error(&format!("exec app -- curl -s {urls} https://other.example.com/"));
    assert!(notices.contains("policy denied tcp pypi.org:443") && !notices.contains("other.example"), "{notices}");

    let id = denied(&host, "https://pypi.org/");
    assert_eq!(host.json(&format!("why --json {id}"))["flag"], "--preset pypi");

    let suggested = host.nova("suggest app");
    assert_eq!(suggested, "--preset pypi \\\n--allow 'https://api.example.com inspect'\n");

    assert!(host.error("allow --all app").contains("--yes"));
    host.nova("allow --all --yes app");
    assert!(curl(&host, &format!("--fail-early {urls} https://files.pythonhosted.org/packages/a")));
    assert!(!curl(&host, "https://other.example.com/"));

    fs::write(host.dir().join("grants"), suggested).unwrap();
    assert!(host.error(&format!("{RUN} --preset ./grants {image} true")).contains("move it to ~/.config/nova"));
    assert!(host.error("allow app --preset ./grants").contains("move it to ~/.config/nova"));
    assert!(host.error(&format!("{RUN} -v .:/src --preset ./grants {image} true")).contains("writable share"));

    // The remedy also works if the home directory is a checkout.
    host.script("mkdir -p ~/.git ~/.config/nova; mv grants ~; ln -s ~/grants ~/.config/nova");
    let run = format!("{RUN} --rm --preset /mnt/user/.config/nova/grants {image} curl -fs {urls}");
    assert_eq!(host.nova(&run), "ok\nok\n");
}

#[test]
#[ignore = "needs root and nova tools"]
fn observe_has_last_call_in_full() {
    let Some(host) = Host::enter(&observe_has_last_call_in_full) else { return };
    let image = image(&host);

    for (number, flags) in ["--rm", "--rm --dedicated", "-d"].into_iter().enumerate() {
        let name = format!("workload-with-a-long-name-{number}");
        let url = format!("api.example.com/{}", "x".repeat(100));
        host.nova(&format!("{RUN} {flags} --name {name} --allow 'GET https://{url}' {image} curl -s https://{url}"));
        if flags == "-d" {
            host.nova(&format!("wait {name}"));
        }

        let text = host.nova("observe");
        assert!(text.ends_with(&format!("{name} allow  GET {url}\n")), "{text}");
    }
}
