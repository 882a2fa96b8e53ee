//! Networks, and Compose files without an `x-nova` key.

use std::fs;

use nova_testkit::oci::busybox;
use nova_testkit::wait_for_within;
use serde_json::Value;

use crate::common::{Host, TIMEOUT};

const COMPOSE: &str = r#"
networks: { back: { internal: true } }
secrets: { password: { file: password } }
configs: { page: { content: "${PAGE}" } }
services:
  db:
    image: oci:./busybox
    stop_signal: KILL
    command: sh -c 'touch /data/row; httpd -p 7001 -h /srv; httpd -f -p 7002 -h /srv'
    configs: [{ source: page, target: /srv/index.html, uid: "7", mode: 0440 }]
    volumes: [/data]
    networks: { back: { aliases: [store] } }
  web:
    image: oci:./busybox
    stop_signal: KILL
    command: sleep 9999
    user: nobody
    read_only: true
    environment: [URL=http://store:7001]
    secrets: [password]
    volumes_from: ["db:ro"]
    ports: ["80:80"]
    privileged: true
  debug: { image: missing, privileged: true, profiles: [debug] }
"#;
const OVERRIDE: &str = "services: { web: { privileged: !reset null, networks: [default, back] } }";

/// Returns the response, which is empty if the call fails.
fn call(host: &Host, caller: &str, address: &str) -> String {
    host.nova(&format!("exec {caller} sh -c 'wget -qO- http://{address}; true'"))
}

fn await_response(host: &Host, caller: &str, address: &str) -> String {
    wait_for_within(TIMEOUT, address, || Some(call(host, caller, address)).filter(|text| !text.is_empty()))
}

#[test]
#[ignore = "docker: needs root and crun"]
fn runs_unchanged_file() {
    let Some(host) = Host::enter(&runs_unchanged_file).map(Host::rootless) else { return };
    busybox().write(&host.dir().join("busybox"));
    fs::write(host.dir().join("compose.yaml"), COMPOSE).unwrap();
    fs::write(host.dir().join("compose.override.yml"), OVERRIDE).unwrap();
    host.script("umask 077; yes hunter2 | head -n 4000 > password; echo PAGE=rows > .env");

    assert!(host.error("up -d").contains("call and accept calls from db (network back)"));
    assert!(host.error("up -d").contains("listen on 127.0.0.1:8080"));
    host.nova("up -dy --isolation container");
    assert_eq!(await_response(&host, "web", "store:7001"), "rows");
    assert_eq!(host.nova("exec web sh -c 'uniq /run/secrets/password; ls /data'"), "hunter2\nrow\n");
    assert_eq!(host.nova("exec db stat -c %u:%a /srv/index.html"), "7:440\n");
    assert!(!host.nova("export --workloads").contains("hunter2"));
    assert!(host.nova("grants web").contains("Network back allows calls to db"));

    assert_eq!(call(&host, "web", "db:7002"), "");
    let latest = || serde_json::from_str::<Value>(&host.nova("observe web --denied --json --tail 1")).ok();
    let denial = wait_for_within(TIMEOUT, "the denial is logged", latest);
    let granted = host.nova(&format!("allow --yes {}", denial["short_id"].as_str().unwrap()));
    assert!(granted.contains("db does not expose port 7002"), "{granted}");
    assert_eq!(await_response(&host, "web", "db:7002"), "rows");

    assert_eq!(call(&host, "web", "api.example.com"), "");
    assert!(host.error("allow db api.example.com").contains("are internal"));

    // Neither refusal may cost a running service.
    let before = host.workload("work-db")["id"].clone();
    assert!(host.error("up -dy --isolation container --profile debug").contains("services.debug.privileged"));
    host.script("echo 'services: { db: { volumes: [/usr/missing:/a] } }' > bad.yml");
    host.script("echo COMPOSE_FILE=compose.yaml:compose.override.yml:bad.yml >> .env");
    assert!(host.error("up -dy --isolation container").contains("cannot share /usr/missing"));
    assert_eq!(host.workload("work-db")["id"], before);

    host.script("echo COMPOSE_FILE=../compose.yaml >> .env");
    assert!(host.error("up -dy").contains("outside this directory"));
    assert!(host.error("down -p serve.default").contains("invalid project name"));
}

#[test]
#[ignore = "docker: needs root and crun"]
fn connects_run_workloads() {
    let Some(host) = Host::enter(&connects_run_workloads).map(Host::rootless) else { return };
    busybox().write(&host.dir().join("busybox"));
    let run = |flags: &str| {
        host.nova(&format!("run -d --isolation container --stop-signal KILL {flags} oci:busybox httpd -f -h /etc"))
    };

    run("--name early --net shop --dedicated");
    run("--name My_DB --network shop --network-alias db -h primary --expose 80");
    run("--name other --network blog --link My_DB:linked");

    for (caller, name) in [("early", "db"), ("early", "my_db"), ("other", "linked")] {
        assert_eq!(await_response(&host, caller, &format!("{name}/hostname")), "primary\n");
    }
    assert_eq!(await_response(&host, "My_DB", "early/hostname"), "early\n");
    assert_eq!(["db/hostname", "early/hostname"].map(|address| call(&host, "other", address)), ["", ""]);

    host.nova("revoke early --all");
    assert_eq!(call(&host, "early", "db/hostname"), "");
    assert!(host.error("run --network none --allow db oci:busybox").contains("is `none`"));
}

#[test]
#[ignore = "needs root and nova tools"]
fn refuses_hidden_access() {
    let Some(host) = Host::enter(&refuses_hidden_access).map(Host::rootless) else { return };
    host.script("echo FROM scratch > Dockerfile; echo made-up-key > key");

    for (service, rest, expected) in [
        ("build: {args: [K=made-up-key]}, x-nova: {secrets: ['KEY@api.example.com,file=key']}", "", "the secret KEY"),
        ("image: a, volumes: [v:/v]", "volumes: {v: {name: build-cache-0}}", "is reserved"),
        (
            "image: a, network_mode: back, x-nova: {allow: [example.com]}",
            "networks: {back: {internal: true}}",
            "internal",
        ),
    ] {
        fs::write(host.dir().join("compose.yaml"), format!("services: {{app: {{{service}}}}}\n{rest}")).unwrap();
        let error = host.error("up -dy");
        assert!(error.contains(expected), "{error}");
    }
}
