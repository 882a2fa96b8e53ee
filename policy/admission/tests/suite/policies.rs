//! What is said to authors of policies.

use nova_admission::policy::{GROUP, KIND};
use serde_json::{Value, json};

use crate::support::Webhook;

fn policy(target: &Value, socket: &str) -> Value {
    json!({
        "apiVersion": "config.aether.io/v1",
        "kind": "EndpointPolicy",
        "metadata": {"name": "orders-socket", "namespace": "shop"},
        "spec": {"targetRef": target, "udsSocket": socket},
    })
}

#[test]
fn a_policy_is_for_a_service_and_names_a_socket_that_a_pod_can_have() {
    let webhook = Webhook::start();
    let orders = json!({"kind": "Service", "name": "orders"});
    let say = |object: &Value| webhook.refusal(GROUP, KIND, object);
    let longest = format!("uds/{}", "f".repeat(54));
    for (target, socket) in [
        (&orders, "uds/app.sock"),
        (&orders, "u/a"),
        (&orders, longest.as_str()),
        (&json!({"group": "core", "kind": "Service", "name": "orders"}), "uds/app.sock"),
    ] {
        assert_eq!(say(&policy(target, socket)), None, "{target} {socket}");
    }
    let no_service = "spec.targetRef is no service; write kind: Service, and no group";
    for (target, problem) in [
        (json!({"kind": "Deployment", "name": "orders"}), no_service),
        (json!({"group": "apps", "kind": "Service", "name": "orders"}), no_service),
        (json!({}), no_service),
        (
            json!({"kind": "Service"}),
            "spec.targetRef names no service; write its name, which is one of the policy's namespace",
        ),
    ] {
        assert_eq!(say(&policy(&target, "uds/app.sock")).as_deref(), Some(problem), "{target}");
    }
    let form = "write <volume>/<file>, such as uds/app.sock";
    let size = format!("{form}, with 3 to 64 characters");
    let (too_long, much_too_long) = (format!("uds/{}", "f".repeat(55)), format!("{}/f", "v".repeat(63)));
    for (socket, problem) in [
        ("", size.as_str()),
        ("/a", size.as_str()),
        (much_too_long.as_str(), size.as_str()),
        ("app.sock", form),
        ("uds/a/b", form),
        ("uds/..", r#"".." cannot be the socket of an app; write a name such as app.sock, without mesh. in front"#),
        (too_long.as_str(), "the file's name has 55 bytes, and may have 54; choose a shorter one"),
    ] {
        let wanted = format!("spec.udsSocket is {socket:?}: {problem}");
        assert_eq!(say(&policy(&orders, socket)), Some(wanted));
    }
    let mut empty = policy(&orders, "uds/app.sock");
    empty["spec"] = Value::Null;
    let wanted = "the policy has no spec; write spec.targetRef and spec.udsSocket";
    assert_eq!(say(&empty).as_deref(), Some(wanted));
}
