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
fn validates_target_and_socket() {
    let webhook = Webhook::start();
    let orders = json!({"kind": "Service", "name": "orders"});
    let rejection = |object: &Value| webhook.rejection(GROUP, KIND, object);
    let longest = format!("uds/{}", "f".repeat(54));
    for (target, socket) in [
        (&orders, "uds/app.sock"),
        (&orders, "u/a"),
        (&orders, longest.as_str()),
        (&json!({"group": "core", "kind": "Service", "name": "orders"}), "uds/app.sock"),
    ] {
        assert_eq!(rejection(&policy(target, socket)), None, "{target} {socket}");
    }
    let not_a_service = "spec.targetRef is no service; write kind: Service, and no group";
    for (target, message) in [
        (json!({"kind": "Deployment", "name": "orders"}), not_a_service),
        (json!({"group": "apps", "kind": "Service", "name": "orders"}), not_a_service),
        (json!({}), not_a_service),
        (
            json!({"kind": "Service"}),
            "spec.targetRef names no service; write its name, which is one of the policy's namespace",
        ),
    ] {
        assert_eq!(rejection(&policy(&target, "uds/app.sock")).as_deref(), Some(message), "{target}");
    }
    let bad_format = "write <volume>/<file>, such as uds/app.sock";
    let bad_length = format!("{bad_format}, with 3 to 64 characters");
    let (too_long, much_too_long) = (format!("uds/{}", "f".repeat(55)), format!("{}/f", "v".repeat(63)));
    for (socket, message) in [
        ("", bad_length.as_str()),
        ("/a", bad_length.as_str()),
        (much_too_long.as_str(), bad_length.as_str()),
        ("app.sock", bad_format),
        ("uds/a/b", bad_format),
        ("uds/..", r#"".." cannot be the socket of an app; write a name such as app.sock, without mesh. in front"#),
        (too_long.as_str(), "the file's name has 55 bytes, and may have 54; choose a shorter one"),
    ] {
        let expected = format!("spec.udsSocket is {socket:?}: {message}");
        assert_eq!(rejection(&policy(&orders, socket)), Some(expected));
    }
    let mut empty = policy(&orders, "uds/app.sock");
    empty["spec"] = Value::Null;
    let expected = "the policy has no spec; write spec.targetRef and spec.udsSocket";
    assert_eq!(rejection(&empty).as_deref(), Some(expected));
}
