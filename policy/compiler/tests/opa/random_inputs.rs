//! Generates random policy inputs, including hostile ones.

use nova_engine::input::Input;
use serde_json::{Value, json};

use super::generator::Random;

const WORKLOADS: [&str; 10] = ["t/w0", "t/w0", "t/w1", "t/w1", "u/w0", "u/w2", "t/w2", "u/w1", "w0", "unknown"];
const HOSTS: [&str; 27] = [
    "w0",
    "w1",
    "w1.u.nova",
    "w0.t",
    "w0.t.nova.t.nova",
    "w0.t.novb",
    "w0.t.nova",
    "w1.t.nova",
    "w2",
    "w0.u.nova",
    "api.example.com",
    "x.example.com",
    "a.api.example.com",
    "b.a.api.example.com",
    "example.com",
    "evilexample.com",
    "api.example.com.evil.org",
    "10.1.2.3",
    "10.1.2.4",
    "10.9.9.9",
    "11.1.2.3",
    "fd00:1::1",
    "fd00:1:0:1::1",
    "10.1.2.3.example.com",
    "a.via.example.com",
    "b.via.example.com",
    "rpc.example.com",
];
/// Peer URIs, including lookalikes. Each is combined with one of `CAS`: the cluster CA, a partner CA or a CA that no
/// rule names.
const PEERS: [&str; 10] = [
    "spiffe://n/t/t/w/w2",
    "spiffe://n/t/u/w/w1",
    "spiffe://n/t/t/w/w0",
    "spiffe://n/t/t/w/w1",
    "spiffe://n/t/u/w/w0",
    "spiffe://partner/a",
    "spiffe://partner/a/b",
    "spiffe://partner/ab",
    "spiffe://partnerx/a/b",
    "spiffe://partner/a/b/c",
];
const CAS: [&str; 4] = ["spiffe", "p", "q", "r"];
const DNS_NAMES: [&str; 5] =
    ["one.partner.example", "two.partner.example", "partner.example", "evilpartner.example", "a.one.partner.example"];
const COMMON_NAMES: [&str; 4] = ["Robot", "robot", "Robot 2", "one.partner.example"];
const ISSUERS: [&str; 3] = ["i", "j", "k"];
const SUBJECTS: [&str; 3] = ["s", "S", ""];
const CLAIM_VALUES: [&str; 4] = ["a", "b", "c", "z"];
const SOURCE_IPS: [&str; 6] = ["10.1.0.1", "10.1.0.2", "10.9.0.1", "11.0.0.1", "fd00::1", "::1"];
const REQUEST_METHODS: [&str; 6] = ["GET", "POST", "DELETE", "OPTIONS", "get", "*"];
const REQUEST_PATHS: [&str; 25] = [
    "/",
    "/a",
    "/a/",
    "/a/b",
    "/a/b/",
    "/a/b/c",
    "/a/x/c",
    "/a/b;v/c",
    "/a/b%3Bv/c",
    "/x/b/c",
    "/x/b/",
    "/x/b",
    "/ab",
    "/A/b",
    "/a%20b",
    "*",
    "/o.v1.Orders/Get",
    "/o.v1.Orders/Delete",
    "/o.v1.Admin/Get",
    "/o.v1.Orders",
    "/a%2Fb",
    "/a/b%2Fc",
    "/a/x%2Fy/c",
    "/a%2Fb;v",
    "/a%2Fb/c",
];

/// Generates an input of the shape that the supervisor produces.
pub(crate) fn input(random: &mut Random) -> Input {
    let mut input = if random.one_in(2) { egress(random) } else { ingress(random) };
    match random.below(4) {
        0 => input["phase"] = "connect".into(),
        1 => input["phase"] = "opaque".into(),
        _ if input.get("icmp").or(input.get("protocol")).is_some() => input["phase"] = "opaque".into(),
        _ => add_request_fields(random, &mut input),
    }

    if input["phase"] == "opaque" && random.one_in(2) {
        input["carries"] = json!(["app_tls"]);
    }

    serde_json::from_value(input.clone()).unwrap_or_else(|error| panic!("{input}: {error}"))
}

fn egress(random: &mut Random) -> Value {
    let mut input = json!({
        "direction": "egress",
        "source": random.pick(&WORKLOADS),
        "dest_host": random.pick(&HOSTS),
        "dest_port": random.pick(&[443, 443, 443, 9000, 8080, 50051]),
    });

    if random.one_in(8) {
        input["dest_host"] = Value::from(*random.pick(&["10.1.2.3", "10.9.9.9", "11.1.2.3", "fd00:1::1", "fd00:2::1"]));
        input["icmp"] = Value::from(*random.pick(&["echo", "echo", "redirect"]));
        input.as_object_mut().unwrap().remove("dest_port");
    } else if random.one_in(6) {
        input["protocol"] = "udp".into();
    } else if random.one_in(8) {
        input["protocol"] = "dns".into();
        input.as_object_mut().unwrap().remove("dest_port");
    }

    input
}

fn ingress(random: &mut Random) -> Value {
    let mut input = json!({
        "direction": "ingress",
        "target": random.pick(&WORKLOADS),
        "port": random.pick(&["web", "web", "raw", "lb", "lb", "rpc", "api", "none"]),
        "src_ip": random.pick(&SOURCE_IPS),
    });

    if random.one_in(4) {
        return input;
    }

    let ca = *random.pick(&CAS);
    input["peer_ca"] = ca.into();

    if ca == "spiffe" || random.one_in(2) {
        input["peer"] = Value::from(*random.pick(&PEERS));
    }

    if ca != "spiffe" && random.one_in(2) {
        let names: Vec<&str> = (0..=random.below(2)).map(|_| *random.pick(&DNS_NAMES)).collect();
        input["peer_dns"] = names.into();
    }

    if ca != "spiffe" && random.one_in(2) {
        input["peer_cn"] = Value::from(*random.pick(&COMMON_NAMES));
    }

    input
}

fn add_request_fields(random: &mut Random, input: &mut Value) {
    input["phase"] = "request".into();
    input["method"] = Value::from(*random.pick(&REQUEST_METHODS));
    input["path"] = Value::from(*random.pick(&REQUEST_PATHS));

    if random.one_in(5) {
        input["upgrade"] = Value::from(*random.pick(&["websocket", "websocket", "h2c", ""]));
    }

    if random.one_in(3) {
        input["mcp_method"] = Value::from(*random.pick(&["tools/call", "tools/call", "ping", "(unparsed)"]));
        input["mcp_tool"] = Value::from(*random.pick(&["read", "delete"]));
    }

    if random.one_in(3) {
        let content: [&[&str]; 3] = [&["get_body"], &["app_credential"], &["app_credential", "get_body"]];
        input["carries"] = json!(random.pick(&content));
    }

    if input["direction"] == "ingress" && random.one_in(2) {
        let values =
            |random: &mut Random| (0..random.below(3)).map(|_| *random.pick(&CLAIM_VALUES)).collect::<Vec<_>>();
        let claims = json!({"role": values(random), "team": values(random)});
        input["jwt"] = json!({"issuer": random.pick(&ISSUERS), "subject": random.pick(&SUBJECTS), "claims": claims});
    }
}
