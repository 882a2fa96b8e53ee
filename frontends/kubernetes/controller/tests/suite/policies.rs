//! Tests for `EndpointPolicy` validation and its rejection messages.

use nova_controller::sockets::policy::{GROUP, KIND};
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

    let not_a_service = "spec.targetRef is not a service; set kind: Service and omit the group";
    for (target, message) in [
        (json!({"kind": "Deployment", "name": "orders"}), not_a_service),
        (json!({"group": "apps", "kind": "Service", "name": "orders"}), not_a_service),
        (json!({}), not_a_service),
        (json!({"kind": "Service"}), "spec.targetRef has no name; set it to a service in the policy's namespace"),
    ] {
        assert_eq!(rejection(&policy(&target, "uds/app.sock")).as_deref(), Some(message), "{target}");
    }

    let bad_format = "expected <volume>/<file>, such as uds/app.sock";
    let bad_length = format!("{bad_format}, with 3 to 64 characters");

    let too_long = format!("uds/{}", "f".repeat(55));
    let much_too_long = format!("{}/f", "v".repeat(63));
    for (socket, message) in [
        ("", bad_length.as_str()),
        ("/a", bad_length.as_str()),
        (much_too_long.as_str(), bad_length.as_str()),
        ("app.sock", bad_format),
        ("uds/a/b", bad_format),
        ("uds/..", r#"".." is not a valid socket name; use a name such as app.sock, without the mesh. prefix"#),
        (too_long.as_str(), "the file name has 55 bytes, but the limit is 54; choose a shorter one"),
    ] {
        let expected = format!("spec.udsSocket is {socket:?}: {message}");
        assert_eq!(rejection(&policy(&orders, socket)), Some(expected));
    }

    let mut empty = policy(&orders, "uds/app.sock");
    empty["spec"] = Value::Null;
    let expected = "the policy has no spec; set spec.targetRef and spec.udsSocket";
    assert_eq!(rejection(&empty).as_deref(), Some(expected));
}
