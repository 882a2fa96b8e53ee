//! Whatever is decided can be had back from its line, and nothing else can.

use std::collections::BTreeMap;
use std::sync::Arc;

use nova_model::host::Host;
use nova_proto::ids::SpiffeId;
use serde_json::json;

use super::*;
use crate::input::Peer;
use crate::path::CanonicalPath;

/// A line about `input`, with fields as a supervisor fills them.
fn line(input: &Input, fields: &LineFields<'_>) -> Value {
    let rest = input.beside(fields);
    let mut line = json!({
        "direction": input.direction(), "phase": input.phase(), "workload": fields.workload, "peer": fields.peer,
        "peer_ca": fields.peer_ca, "dest_host": fields.dest_host, "dest_port": fields.dest_port, "method": fields.method,
        "path": fields.path, "input_hash": input.line_hash(),
    });
    if let Some(src) = fields.src {
        line["src"] = std::net::SocketAddr::new(src, 40_000).to_string().into();
    }
    if !rest.is_empty() {
        line["input"] = serde_json::to_value(&rest).expect("JSON");
    }
    line
}

const FIELDS: LineFields<'_> = LineFields {
    workload: "a",
    peer: "",
    peer_ca: "",
    src: None,
    dest_host: "api.test",
    dest_port: 443,
    method: "GET",
    path: "/v1/x",
};

fn id() -> SpiffeId {
    SpiffeId::new("spiffe://dev.invalid/t/t/w/x").expect("an ID")
}

fn path() -> CanonicalPath {
    CanonicalPath::parse(b"/v1/x").expect("a path")
}

/// Inputs of every kind, the fields of their lines, and what these leave to say.
fn all() -> Vec<(Input, LineFields<'static>, Value)> {
    let from: IpAddr = [10, 0, 0, 9].into();
    let host = Host::parse("api.test").expect("a host");
    let called = LineFields { src: Some(from), dest_host: "a.t.nova", dest_port: 8443, ..FIELDS };
    let by_us = LineFields { peer: "spiffe://dev.invalid/t/t/w/x", ..called };
    let ingress = |peer: &Peer| Input::ingress_request("a", "https", peer, from, "GET", &path());
    let names = |dns: &[&str], cn: Option<&str>, id: Option<SpiffeId>| Peer::Named {
        ca: "partner".into(),
        id,
        dns: dns.iter().map(|name| Host::parse(name).expect("a host")).collect(),
        cn: cn.map(Into::into),
    };
    let token = |subject: Option<&str>, claims: &[(&str, &str)]| {
        let claims: BTreeMap<Arc<str>, Vec<Arc<str>>> =
            claims.iter().map(|(name, value)| ((*name).into(), vec![(*value).into()])).collect();
        ingress(&Peer::Anonymous).with_token(Arc::new(Token {
            issuer: "https://i".into(),
            subject: subject.map(Into::into),
            claims,
        }))
    };
    let by_token = LineFields { peer: "token:alice", peer_ca: "https://i", ..called };
    let port = json!({"port": "https"});
    vec![
        (Input::egress_request("a", &host, 443, "GET", &path()), FIELDS, Value::Null),
        (Input::egress_opaque("a", &host, 443), LineFields { method: "CONNECT", path: "", ..FIELDS }, Value::Null),
        (Input::egress_connect("a", &host, 443), FIELDS, Value::Null),
        (
            Input::egress_request("a", &host, 443, "GET", &path())
                .with_upgrade("websocket")
                .with_abilities(["via".into()]),
            FIELDS,
            json!({"upgrade": "websocket", "can": ["via"]}),
        ),
        (
            Input::egress_icmp("a", from, "echo"),
            LineFields { dest_host: "10.0.0.9", dest_port: 0, method: "", path: "", ..FIELDS },
            json!({"icmp": "echo"}),
        ),
        // The line says another destination than the decision, as after an upgrade to port 443 that was refused.
        (Input::egress_request("a", &host, 80, "GET", &path()), FIELDS, json!({"dest_port": 80})),
        (ingress(&Peer::Own(id())), by_us, port.clone()),
        (
            Input::ingress_connect("a", "https", &Peer::Own(id()), from),
            LineFields { dest_host: "https", ..by_us },
            Value::Null,
        ),
        (ingress(&Peer::Anonymous), called, port.clone()),
        (
            ingress(&Peer::External { ca: "partner".into(), id: id() }),
            LineFields { peer_ca: "partner", ..by_us },
            port.clone(),
        ),
        (
            ingress(&names(&["p.test"], None, None)),
            LineFields { peer: "dns:p.test", peer_ca: "partner", ..called },
            port.clone(),
        ),
        (
            ingress(&names(&[], Some("gw"), None)),
            LineFields { peer: "cn:gw", peer_ca: "partner", ..called },
            port.clone(),
        ),
        (
            ingress(&names(&["p.test", "q.test"], Some("gw"), Some(id()))),
            LineFields { peer_ca: "partner", ..by_us },
            json!({"port": "https", "peer_cn": "gw", "peer_dns": ["p.test", "q.test"]}),
        ),
        (token(Some("alice"), &[]), by_token, port.clone()),
        (
            token(Some("alice"), &[("group", "staff")]),
            by_token,
            json!({"port": "https", "jwt": {"claims": {"group": ["staff"]}}}),
        ),
        // A subject that is shown in another spelling, and none at all.
        (
            token(Some("a\nb"), &[]),
            LineFields { peer: "token:a\\u{a}b", ..by_token },
            json!({"port": "https", "jwt": {"subject": "a\nb"}}),
        ),
        (
            token(None, &[]),
            LineFields { peer: "token:", ..by_token },
            json!({"port": "https", "jwt": {"subject": null}}),
        ),
        // The line names somebody of whom the decision knew nothing.
        (ingress(&Peer::Anonymous), by_token, json!({"port": "https", "jwt": null})),
        (ingress(&Peer::Anonymous), by_us, json!({"port": "https", "peer": null, "peer_ca": null})),
    ]
}

#[test]
fn a_line_says_each_part_of_its_input_once_and_gives_all_of_it_back() {
    for (input, fields, rest) in all() {
        let line = line(&input, &fields);
        assert_eq!(line["input"], rest, "{line}");
        assert_eq!(Input::of_line(&line).expect("an input"), Some(input), "{line}");
    }
}

#[test]
fn no_input_is_guessed_from_a_line_that_was_changed_or_that_another_release_wrote() {
    for (input, fields, _) in all() {
        let good = line(&input, &fields);
        let mut changed = good.clone();
        changed["workload"] = "another".into();
        assert!(matches!(Input::of_line(&changed), Err(LineError::Changed)), "{changed}");
        let hash = good["input_hash"].as_str().expect("a hash").replacen("2-", "3-", 1);
        let mut later = good.clone();
        later["input_hash"] = hash.into();
        assert!(matches!(Input::of_line(&later), Err(LineError::Version)), "{later}");
        let mut without = good;
        without["direction"] = Value::Null;
        assert!(matches!(Input::of_line(&without), Err(LineError::Input(_))), "{without}");
    }
}

#[test]
fn lines_of_earlier_releases_hold_the_whole_input() {
    for (input, fields, _) in all() {
        let line = json!({"workload": fields.workload, "peer": "wrong", "path": "unparsed", "input": input});
        assert_eq!(Input::of_line(&line).expect("an input"), Some(input), "{line}");
    }
    assert!(matches!(Input::of_line(&json!({"workload": "a", "verdict": "deny"})), Ok(None)));
    assert!(Input::of_line(&json!({"input": {"direction": "egress"}})).is_err());
}
