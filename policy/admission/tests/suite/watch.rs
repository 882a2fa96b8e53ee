//! The file for whoever places pods, and what is asked of the API server for it.

use std::fs::{self, File};
use std::path::PathBuf;

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::fake_api::FakeApi;
use crate::support::{Running, program, wait_for};

/// `nova-admission policies` beside an API server.
struct Follower {
    api: FakeApi,
    dir: TempDir,
    _process: Running,
}

impl Follower {
    fn start(prepare: impl FnOnce(&FakeApi)) -> Self {
        let dir = tempfile::tempdir().expect("a folder");
        let api = FakeApi::start(dir.path());
        prepare(&api);
        fs::write(dir.path().join("token"), "first\n").expect("written");
        let path = |name: &str| dir.path().join(name);
        let mut command = program();
        command.args(["policies", "--server", &api.address.to_string(), "--file"]).arg(path("policies.json"));
        command.arg("--ca").arg(path("tls.crt")).arg("--token").arg(path("token"));
        let log = File::create(path("log")).expect("a log");
        let process = Running(command.stderr(log).spawn().expect("it starts"));
        Self { api, _process: process, dir }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn until_file_has(&self, wanted: &Value) {
        wait_for(&format!("{wanted} in the file; the log: {}", self.log()), || {
            let text = fs::read_to_string(self.path("policies.json")).ok()?;
            (serde_json::from_str::<Value>(&text).expect("never half a file") == *wanted).then_some(())
        });
    }

    fn log(&self) -> String {
        fs::read_to_string(self.path("log")).expect("the log")
    }

    fn until_logged(&self, text: &str) {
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
fn a_cluster_without_the_resource_has_no_policies_until_it_is_defined() {
    let follower = Follower::start(|_| {});
    follower.until_file_has(&json!({}));
    follower.until_logged("the cluster does not know EndpointPolicy, so no service has one");
    follower.api.list(200, &list(7, &[policy("a", 5, "orders", "uds/a")]));
    follower.until_file_has(&json!({"shop/orders": {"name": "a", "uds_socket": "uds/a"}}));
    follower.until_logged("EndpointPolicy objects are followed again");
    assert_eq!(follower.log().matches("does not know EndpointPolicy").count(), 1, "told once");
}

#[test]
fn changes_are_followed_and_nothing_but_policies_is_read() {
    let (a, b) = (policy("a", 5, "orders", "uds/a"), policy("b", 6, "orders", "uds/b"));
    let broken = policy("c", 6, "stock", "uds/..");
    let follower = Follower::start(|api| api.list(200, &list(7, &[b.clone(), a.clone(), broken])));
    let only = |name: &str| json!({"shop/orders": {"name": name, "uds_socket": format!("uds/{name}")}});
    follower.until_file_has(&only("a"));
    follower.until_logged("EndpointPolicy b does not count: a is for service shop/orders too; keep one of them");
    follower.until_logged("EndpointPolicy shop/c does not count: spec.udsSocket is");

    let tell = |event: Value| follower.api.events.send(event).expect("it is served");
    tell(json!({"type": "DELETED", "object": a}));
    follower.until_file_has(&only("b"));
    tell(json!({"type": "MODIFIED", "object": policy("b", 9, "stock", "uds/b")}));
    follower.until_file_has(&json!({"shop/stock": {"name": "b", "uds_socket": "uds/b"}}));

    // A watch that ends as agreed goes on where it was, with the token that counts now.
    fs::write(follower.path("token"), "second").expect("written");
    tell(json!({"type": "BOOKMARK", "object": {"kind": "EndpointPolicy", "metadata": {"resourceVersion": "12"}}}));
    tell(Value::Null);
    let next = || follower.api.asked().into_iter().find(|head| head.contains("resourceVersion=12"));
    let head = wait_for("next watch", next).to_lowercase();
    assert!(head.contains("authorization: bearer second\r\n"), "{head}");

    // What the API server has forgotten is asked for as a whole.
    follower.api.list(200, &list(20, std::slice::from_ref(&a)));
    tell(json!({"type": "ERROR", "object": {"kind": "Status", "code": 410, "message": "too old resource version"}}));
    follower.until_file_has(&only("a"));

    for head in follower.api.asked() {
        assert!(head.starts_with("GET /apis/config.aether.io/v1/endpointpolicies"), "{head}");
    }
}

#[test]
fn a_policy_that_cannot_be_read_hides_no_other() {
    let mut broken = policy("b", 6, "stock", "uds/b");
    broken["spec"]["udsSocket"] = 5.into();
    let follower = Follower::start(|api| api.list(200, &list(7, &[policy("a", 5, "orders", "uds/a"), broken.clone()])));
    let a = json!({"name": "a", "uds_socket": "uds/a"});
    follower.until_file_has(&json!({"shop/orders": a}));
    let problem = "EndpointPolicy shop/b does not count, since it cannot be read";
    follower.until_logged(problem);

    let tell = |event: Value| follower.api.events.send(event).expect("it is served");
    tell(json!({"type": "MODIFIED", "object": broken}));
    tell(json!({"type": "MODIFIED", "object": policy("c", 8, "cart", "uds/c")}));
    let c = json!({"name": "c", "uds_socket": "uds/c"});
    follower.until_file_has(&json!({"shop/orders": a, "shop/cart": c}));
    assert_eq!(follower.log().matches(problem).count(), 1, "told once");
    tell(json!({"type": "MODIFIED", "object": policy("b", 9, "stock", "uds/b")}));
    let b = json!({"name": "b", "uds_socket": "uds/b"});
    follower.until_file_has(&json!({"shop/orders": a, "shop/cart": c, "shop/stock": b}));
}
