//! What an operator sees of two instances, and what happens when they are given the same things.

use std::fs;
use std::process::{Command, Output};

use nova_testkit::pair::{Second, configuration};
use nova_testkit::{Node, X, supervisor, until};
use serde_json::Value;

use super::support::{callers, ids};

/// Asks all instances of the node.
fn ask(node: &Node, args: &[&str]) -> Output {
    let sockets = node.dir.path().join("**/admin.sock");
    Command::new(supervisor()).args(args).arg("--socket").arg(sockets).output().expect("the command runs")
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

#[test]
fn every_command_asks_all_instances_and_names_the_one_that_does_not_answer() {
    let node = Node::start();
    let is_off = fs::read_to_string("/proc/sys/net/ipv4/tcp_migrate_req").is_ok_and(|value| value.trim() == "0");
    assert_eq!(node.warnings().contains("tcp_migrate_req is 0"), is_off, "a port may change where one is alone, too");
    let second = Second::beside(&node);
    drop(callers(&node, 40));
    for command in ["endpoints", "connections", "policy", "ready"] {
        let output = ask(&node, &[command]);
        let said = text(&output.stdout);
        assert!(
            output.status.success() && said.contains("instance a:\n") && said.contains("\ninstance b:\n"),
            "{output:?}"
        );
        let output = ask(&node, &[command, "--json"]);
        let lines: Vec<Value> =
            text(&output.stdout).lines().map(|line| serde_json::from_str(line).expect("an object a line")).collect();
        let names: Vec<_> = lines.iter().map(|line| line["instance"].as_str().unwrap_or_default()).collect();
        assert_eq!(names, ["a", "b"], "{output:?}");
        assert!(lines.iter().all(|line| !line["answer"].is_null()), "{output:?}");
    }
    assert_eq!(text(&ask(&node, &["ready"]).stdout).contains("tcp_migrate_req is 0"), is_off);
    assert!(text(&ask(&node, &["explain", "x -> service-a:8443 GET /v1/orders"]).stdout).contains("instance b:\n"));

    until("the second has written a request", || !ids(&second.audit()).is_empty());
    let id = ids(&second.audit()).pop_first().expect("one");
    let output = ask(&node, &["replay", &id]);
    assert!(output.status.success() && text(&output.stdout).starts_with("instance b:\nthen: allow"), "{output:?}");
    assert!(output.stderr.is_empty(), "the first does not know it, which is nobody's fault: {output:?}");

    let metrics = text(&ask(&node, &["metrics"]).stdout);
    assert_eq!(metrics.matches("# TYPE nova_requests_total counter\n").count(), 1, "{metrics}");
    let mut samples = metrics.lines().filter(|line| !line.starts_with('#'));
    assert!(samples.all(|line| line.contains("supervisor=\"a\"") != line.contains("supervisor=\"b\"")), "{metrics}");

    second.kill();
    // Whoever collects numbers goes on with those of the one that is left.
    for (command, code, first) in
        [("endpoints", 1, "instance a:\n"), ("ready", 1, "instance a:\n"), ("metrics", 0, "supervisor=\"a\"")]
    {
        let output = ask(&node, &[command]);
        assert_eq!(output.status.code(), Some(code), "{output:?}");
        let said = text(&output.stdout);
        assert!(said.contains(first) && said.contains("nova_instance_silent{") == (code == 0), "{output:?}");
        let missing = text(&output.stderr);
        assert!(missing.contains("b/admin.sock") && missing.contains("is it running"), "{missing}");
    }
}

#[test]
fn an_instance_that_is_given_what_another_one_has_does_not_start_and_says_what_to_do() {
    let node = Node::start();
    let second = Second::beside(&node);
    second.kill();
    let own = configuration(&second.dir);
    for (its, of_first, remedy) in [
        ("store = \"store\"", "store = \"../store\"", "needs a policy.store of its own"),
        ("file = \"audit.jsonl\"", "file = \"../audit.jsonl\"", "needs a log of its own"),
        ("socket = \"admin.sock\"", "socket = \"../admin.sock\"", "choose another admin.socket"),
        ("slot = 1", "slot = 0", "[node] slot = 1"),
    ] {
        assert!(own.contains(its), "{own}");
        let file = second.dir.join("shared.toml");
        fs::write(&file, own.replace(its, of_first)).expect("written");
        // One that starts would run for ever.
        let output = Command::new("timeout").arg("60").arg(supervisor()).args(["run", "--config"]).arg(&file).output();
        let output = output.expect("timeout is installed");
        assert_eq!(output.status.code(), Some(1), "{of_first}: {output:?}");
        assert!(text(&output.stderr).contains(remedy), "{of_first}: {output:?}");
    }
    // The first one has noticed nothing.
    drop(callers(&node, 1));
    drop(node.proxy(X));
    assert!(node.ask(&serde_json::json!({"op": "ready"})).is_some_and(|answer| answer["ready"] == true));
}
