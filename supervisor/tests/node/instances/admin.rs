//! Admin commands against two instances, and resource conflicts between instances.

use std::fs;
use std::process::{Command, Output};

use nova_testkit::node::pair::{SecondSupervisor, read_config};
use nova_testkit::programs::stdout_stderr;
use nova_testkit::{Node, POD_X, supervisor_binary, wait_until};
use serde_json::Value;

use super::support::{connect_clients, decision_ids};

/// Runs an admin command against all instances of the node.
fn run_admin(node: &Node, args: &[&str]) -> Output {
    let sockets = node.dir.path().join("**/admin.sock");
    Command::new(supervisor_binary()).args(args).arg("--socket").arg(sockets).output().unwrap()
}

#[test]
fn commands_query_all_instances() {
    let node = Node::start();
    let migration_disabled =
        fs::read_to_string("/proc/sys/net/ipv4/tcp_migrate_req").is_ok_and(|value| value.trim() == "0");
    // The warning also applies to a single instance, whose ports can change.
    assert_eq!(node.warnings().contains("tcp_migrate_req is 0"), migration_disabled);
    let second = SecondSupervisor::start_serving(&node);
    drop(connect_clients(&node, 40));
    for command in ["endpoints", "connections", "policy", "ready"] {
        let output = run_admin(&node, &[command]);
        let stdout = stdout_stderr(&output).0;
        assert!(
            output.status.success() && stdout.contains("instance a:\n") && stdout.contains("\ninstance b:\n"),
            "{output:?}"
        );

        let output = run_admin(&node, &[command, "--json"]);
        let lines: Vec<Value> =
            stdout_stderr(&output).0.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        let names: Vec<_> = lines.iter().map(|line| line["instance"].as_str().unwrap_or_default()).collect();
        assert_eq!(names, ["a", "b"], "{output:?}");
        assert!(lines.iter().all(|line| !line["answer"].is_null()), "{output:?}");
    }
    assert_eq!(stdout_stderr(&run_admin(&node, &["ready"])).0.contains("tcp_migrate_req is 0"), migration_disabled);
    let (explained, _) = stdout_stderr(&run_admin(&node, &["explain", "x -> service-a:8443 GET /v1/orders"]));
    assert!(explained.contains("instance b:\n"), "{explained}");

    wait_until("the second instance audits a request", || !decision_ids(&second.audit_records()).is_empty());
    let id = decision_ids(&second.audit_records()).pop_first().unwrap();
    let output = run_admin(&node, &["replay", &id]);
    assert!(output.status.success() && stdout_stderr(&output).0.starts_with("instance b:\nthen: allow"), "{output:?}");
    assert!(output.stderr.is_empty(), "an ID unknown to the first instance is not an error: {output:?}");

    let metrics = stdout_stderr(&run_admin(&node, &["metrics"])).0;
    assert_eq!(metrics.matches("# TYPE nova_requests_total counter\n").count(), 1, "{metrics}");
    let mut samples = metrics.lines().filter(|line| !line.starts_with('#') && !line.starts_with("nova_instance_up{"));
    assert!(samples.all(|line| line.contains("supervisor=\"a\"") != line.contains("supervisor=\"b\"")), "{metrics}");

    second.kill();
    // `metrics` still succeeds, so that scrapers get the surviving instance's samples.
    for (command, code, expected) in
        [("endpoints", 1, "instance a:\n"), ("ready", 1, "instance a:\n"), ("metrics", 0, "supervisor=\"a\"")]
    {
        let output = run_admin(&node, &[command]);
        assert_eq!(output.status.code(), Some(code), "{output:?}");
        let (stdout, stderr) = stdout_stderr(&output);
        assert!(stdout.contains(expected) && stdout.contains("b/admin.sock\"} 0\n") == (code == 0), "{output:?}");
        assert!(stderr.contains("b/admin.sock") && stderr.contains("check that the daemon is running"), "{stderr}");
    }
}

#[test]
fn rejects_resources_of_other_instance() {
    let node = Node::start();
    let second = SecondSupervisor::start_serving(&node);
    second.kill();

    let config = read_config(&second.dir);
    for (setting, conflicting, remedy) in [
        ("store = \"store\"", "store = \"../store\"", "needs its own policy.store"),
        ("file = \"audit.jsonl\"", "file = \"../audit.jsonl\"", "needs a log of its own"),
        ("socket = \"admin.sock\"", "socket = \"../admin.sock\"", "choose another admin.socket"),
        ("slot = 1", "slot = 0", "[node] slot = 1"),
    ] {
        assert!(config.contains(setting), "{config}");
        let file = second.dir.join("shared.toml");
        fs::write(&file, config.replace(setting, conflicting)).unwrap();

        // `timeout` stops an instance that starts by accident.
        let output =
            Command::new("timeout").arg("60").arg(supervisor_binary()).args(["run", "--config"]).arg(&file).output();
        let output = output.expect("`timeout` should be installed");
        assert_eq!(output.status.code(), Some(1), "{conflicting}: {output:?}");
        assert!(stdout_stderr(&output).1.contains(remedy), "{conflicting}: {output:?}");
    }

    // The first instance is unaffected.
    drop(connect_clients(&node, 1));
    drop(node.connect_proxy(POD_X));
    assert!(node.admin(&serde_json::json!({"op": "ready"})).is_some_and(|response| response["ready"] == true));
}
