//! `nova up` and `nova down`.

mod projects;
mod stacks;

use std::fs;

use nix::sys::signal::Signal;
use nova_testkit::oci::busybox;
use serde_json::json;

use crate::common::Host;
use crate::terminal::Background;

const COMPOSE: &str = r#"
x-base: &base { image: "oci:./busybox", stop_signal: SIGKILL }
volumes: { data: }
services:
  seed:
    <<: *base
    command: sh -c 'sleep 0.3; echo seeded > /data/seed'
    volumes: [data:/data]
    x-nova: { isolation: container }
  db:
    <<: *base
    command: sh -c 'sleep 0.3; cp /data/seed /tmp/index.html; httpd -h /tmp; touch /ready; exec sleep 9999'
    expose: [80]
    volumes: [data:/data]
    healthcheck: { test: [CMD, test, -e, /ready], interval: 100ms, retries: 1000 }
    depends_on: { seed: { condition: service_completed_successfully } }
    x-nova: { isolation: container }
  web:
    <<: *base
    command: sh -c 'echo $GREETING $$(wget -qO- db); exec sleep 9999'
    depends_on: { db: { condition: service_healthy } }
    x-nova: { isolation: container, allow: [db] }
"#;

fn write_project(host: &Host, compose: &str) {
    busybox().write(&host.dir().join("shop/busybox"));
    fs::write(host.dir().join("shop/compose.yaml"), compose).unwrap();
    fs::write(host.dir().join("shop/.env"), "GREETING=hello").unwrap();
}

#[test]
#[ignore = "needs root and nova tools"]
fn manages_a_project() {
    let Some(host) = Host::enter(&manages_a_project) else { return };
    write_project(&host, COMPOSE);
    host.nova("up -y -f shop/compose.yaml --wait");
    Background::spawn(host.command("logs -f web")).expect("hello seeded\n");
    let ids = || ["shop-db", "shop-web"].map(|name| host.workload(name)["id"].clone());
    let before = ids();

    let mut up = host.command("up -y");
    up.current_dir(host.dir().join("shop/busybox")).env("GREETING", "changed");
    let mut up = Background::spawn(up);
    up.expect("web  | changed seeded\n");
    assert!(ids()[0] == before[0] && ids()[1] != before[1], "only web has changed");
    up.signal(Signal::SIGINT);
    assert_eq!(up.wait(), Some(0));
    assert_eq!(host.json("ps --json"), json!([]));

    host.nova("down -p shop");
    assert_eq!(host.json("ps --all --json"), json!([]));
    assert_eq!(host.json("volume ls --json")[0]["name"], "shop_data");
    host.nova("down -v -f shop/compose.yaml");
    assert_eq!(host.json("volume ls --json"), json!([]));
}

#[test]
#[ignore = "needs root and nova tools"]
fn holds_back_dependents_of_failed_service() {
    let Some(host) = Host::enter(&holds_back_dependents_of_failed_service) else { return };
    for (from, to, error, dependent) in [
        ("expose: [80]", "privileged: true", "services.db.privileged: ", "seed"),
        ("test: [CMD, test, -e, /ready]", "disable: true", "cannot wait for db to be healthy", "seed"),
        ("echo seeded", "exit 4; echo", "seed exited with code 4", "db"),
        ("/ready], interval: 100ms, retries: 1000", "/never], interval: 100ms", "db is unhealthy", "web"),
    ] {
        write_project(&host, &COMPOSE.replace(from, to));
        let message = host.error("up -y -d -f shop/compose.yaml");
        assert!(message.contains(error) && host.workload(&format!("shop-{dependent}")).is_null(), "{message}");
    }

    // It fails once, and is healthy after its restart.
    let flaky = COMPOSE.replace("sleep 0.3; cp", "test -e /once || { touch /once; exit 1; }; cp");
    write_project(&host, &flaky.replace("expose: [80]", "restart: always").replace(", allow: [db]", ""));
    let message = host.error("up -y --wait -f shop/compose.yaml");
    assert!(message.contains("db has exited and restarted") || message.contains("db exited with code 1"), "{message}");
}
