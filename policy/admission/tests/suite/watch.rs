//! Tests for `nova-admission policies`: its API requests and the policy file that it publishes.

use std::fs::{self, File};
use std::path::PathBuf;

use nova_testkit::programs::KillOnDrop;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::fake_api::FakeApiServer;
use crate::support::{admission_command, wait_for};

/// A running `nova-admission policies` and its fake API server.
struct PolicyWatcher {
    api: FakeApiServer,
    dir: TempDir,
    _process: KillOnDrop,
}

impl PolicyWatcher {
    fn start(prepare: impl FnOnce(&FakeApiServer)) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let api = FakeApiServer::start(dir.path());
        prepare(&api);
        fs::write(dir.path().join("token"), "first\n").unwrap();
        let path = |name: &str| dir.path().join(name);
        let mut command = admission_command();
        command.args(["policies", "--server", &api.address.to_string(), "--file"]).arg(path("policies.json"));
        command.arg("--ca").arg(path("tls.crt")).arg("--token").arg(path("token"));
        let log = File::create(path("log")).unwrap();
        let process = KillOnDrop(command.stderr(log).spawn().unwrap());
        Self { api, _process: process, dir }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn wait_for_file(&self, expected: &Value) {
        wait_for(&format!("{expected} in the policy file; log: {}", self.log()), || {
            let text = fs::read_to_string(self.path("policies.json")).ok()?;
            (serde_json::from_str::<Value>(&text).unwrap() == *expected).then_some(())
        });
    }

    fn log(&self) -> String {
        fs::read_to_string(self.path("log")).unwrap()
    }

    fn wait_for_log(&self, text: &str) {
        wait_for(&format!("{text:?} in the log"), || self.log().contains(text).then_some(()));
    }
}

fn policy(name: &str, version: u32, service: &str, socket: &str) -> Value {
    json!({
        "apiVersion": "config.aether.io/v1",
        "kind": "EndpointPolicy",
        "metadata": {"namespace": "shop", "name": name, "resourceVersion": version.to_string()},
        "spec": {"targetRef": {"kind": "Service", "name": service}, "udsSocket": socket},
    })
}

fn list(version: u32, items: &[Value]) -> Value {
    json!({"kind": "EndpointPolicyList", "metadata": {"resourceVersion": version.to_string()}, "items": items})
}

#[test]
fn publishes_no_policies_until_crd_exists() {
    let watcher = PolicyWatcher::start(|_| {});
    watcher.wait_for_file(&json!({}));
    watcher.wait_for_log("the EndpointPolicy CRD is not installed, so no service has a policy");
    watcher.api.set_list_response(200, &list(7, &[policy("a", 5, "orders", "uds/a")]));
    watcher.wait_for_file(&json!({"shop/orders": {"name": "a", "uds_socket": "uds/a"}}));
    watcher.wait_for_log("resumed watching EndpointPolicy objects");
    assert_eq!(watcher.log().matches("EndpointPolicy CRD is not installed").count(), 1, "should be logged once");
}

#[test]
fn tracks_changes_and_reads_only_policies() {
    let (a, b) = (policy("a", 5, "orders", "uds/a"), policy("b", 6, "orders", "uds/b"));
    let invalid = policy("c", 6, "stock", "uds/..");
    let watcher = PolicyWatcher::start(|api| api.set_list_response(200, &list(7, &[b.clone(), a.clone(), invalid])));
    let only = |name: &str| json!({"shop/orders": {"name": name, "uds_socket": format!("uds/{name}")}});
    watcher.wait_for_file(&only("a"));
    watcher.wait_for_log("EndpointPolicy b is ignored: a also targets service shop/orders; remove one of them");
    watcher.wait_for_log("EndpointPolicy shop/c is ignored: spec.udsSocket is");

    let send_event = |event: Value| watcher.api.events.send(event).unwrap();
    send_event(json!({"type": "DELETED", "object": a}));
    watcher.wait_for_file(&only("b"));
    send_event(json!({"type": "MODIFIED", "object": policy("b", 9, "stock", "uds/b")}));
    watcher.wait_for_file(&json!({"shop/stock": {"name": "b", "uds_socket": "uds/b"}}));

    // A watch that ends normally resumes from the last resource version, using the current token.
    fs::write(watcher.path("token"), "second").unwrap();
    send_event(
        json!({"type": "BOOKMARK", "object": {"kind": "EndpointPolicy", "metadata": {"resourceVersion": "12"}}}),
    );
    send_event(Value::Null);
    let next = || watcher.api.requests().into_iter().find(|head| head.contains("resourceVersion=12"));
    let head = wait_for("next watch", next).to_lowercase();
    assert!(head.contains("authorization: bearer second\r\n"), "{head}");

    // An expired resource version (410 Gone) triggers a full relist.
    watcher.api.set_list_response(200, &list(20, std::slice::from_ref(&a)));
    send_event(
        json!({"type": "ERROR", "object": {"kind": "Status", "code": 410, "message": "too old resource version"}}),
    );
    watcher.wait_for_file(&only("a"));

    for head in watcher.api.requests() {
        assert!(head.starts_with("GET /apis/config.aether.io/v1/endpointpolicies"), "{head}");
    }
}

#[test]
fn skips_malformed_policy() {
    let mut invalid = policy("b", 6, "stock", "uds/b");
    invalid["spec"]["udsSocket"] = 5.into();
    let watcher = PolicyWatcher::start(|api| {
        api.set_list_response(200, &list(7, &[policy("a", 5, "orders", "uds/a"), invalid.clone()]))
    });
    let a = json!({"name": "a", "uds_socket": "uds/a"});
    watcher.wait_for_file(&json!({"shop/orders": a}));
    let warning = "EndpointPolicy shop/b is ignored because it is malformed";
    watcher.wait_for_log(warning);

    let send_event = |event: Value| watcher.api.events.send(event).unwrap();
    send_event(json!({"type": "MODIFIED", "object": invalid}));
    send_event(json!({"type": "MODIFIED", "object": policy("c", 8, "cart", "uds/c")}));
    let c = json!({"name": "c", "uds_socket": "uds/c"});
    watcher.wait_for_file(&json!({"shop/orders": a, "shop/cart": c}));
    assert_eq!(watcher.log().matches(warning).count(), 1, "should be logged once");
    send_event(json!({"type": "MODIFIED", "object": policy("b", 9, "stock", "uds/b")}));
    let b = json!({"name": "b", "uds_socket": "uds/b"});
    watcher.wait_for_file(&json!({"shop/orders": a, "shop/cart": c, "shop/stock": b}));
}
