//! Round-trip and tamper-detection tests for inputs in audit records.

use std::collections::BTreeMap;
use std::sync::Arc;

use nova_model::host::Host;
use nova_proto::ids::SpiffeId;
use serde_json::json;

use super::*;
use crate::input::{OrdinaryPod, Peer};
use crate::path::CanonicalPath;

/// Builds an audit record for `input` as a supervisor would.
fn audit_record(input: &Input, fields: &AuditFields<'_>) -> Value {
    let patch = input.patch_against(fields);
    let mut record = json!({
        "direction": input.direction(), "phase": input.phase(), "workload": fields.workload, "peer": fields.peer,
        "peer_ca": fields.peer_ca, "dest_host": fields.dest_host, "dest_port": fields.dest_port, "method": fields.method,
        "path": fields.path, "input_hash": input.audit_hash(), "tenant": fields.tenant,
    });

    if let Some(src) = fields.src {
        record["src"] = std::net::SocketAddr::new(src, 40_000).to_string().into();
    }
    if !patch.is_empty() {
        record["input"] = serde_json::to_value(&patch).unwrap();
    }

    record
}

fn reconstruct(record: &Value) -> Result<Option<Input>, AuditInputError> {
    Input::from_audit_record(&NetworkRecord::deserialize(record).unwrap())
}

const FIELDS: AuditFields<'_> = AuditFields {
    mcp_method: "",
    mcp_tool: "",
    workload: "a",
    tenant: "",
    peer: "",
    peer_ca: "",
    src: None,
    dest_host: "api.test",
    dest_port: 443,
    method: "GET",
    path: "/v1/x",
};

fn id() -> SpiffeId {
    SpiffeId::new("spiffe://dev.invalid/t/t/w/x").unwrap()
}

fn path() -> CanonicalPath {
    CanonicalPath::parse(b"/v1/x").unwrap()
}

/// Returns inputs of every kind, each with its audit fields and expected patch.
fn cases() -> Vec<(Input, AuditFields<'static>, Value)> {
    let src_ip: IpAddr = [10, 0, 0, 9].into();
    let host = Host::parse("api.test").unwrap();
    let ingress_fields = AuditFields { src: Some(src_ip), dest_host: "a.t.nova", dest_port: 8443, ..FIELDS };
    let local_peer = AuditFields { peer: "spiffe://dev.invalid/t/t/w/x", ..ingress_fields };
    let ingress = |peer: &Peer| Input::ingress_request("a", "https", peer, src_ip, "GET", &path());

    let named_peer = |dns: &[&str], cn: Option<&str>, id: Option<SpiffeId>| Peer::Named {
        ca: "partner".into(),
        id,
        dns: dns.iter().map(|name| Host::parse(name).unwrap()).collect(),
        cn: cn.map(Into::into),
    };

    let token = |subject: Option<&str>, claims: &[(&str, &str)]| {
        let claims: BTreeMap<Arc<str>, Vec<Arc<str>>> =
            claims.iter().map(|(name, value)| ((*name).into(), vec![(*value).into()])).collect();
        let token = Token { issuer: "https://i".into(), subject: subject.map(Into::into), claims };
        ingress(&Peer::Anonymous).with_token(Arc::new(token))
    };

    let token_peer = AuditFields { peer: "token:alice", peer_ca: "https://i", ..ingress_fields };
    let partner = |peer| AuditFields { peer, peer_ca: "partner", ..ingress_fields };

    let egress = |port| Input::egress_request("a", &host, port, "GET", &path());
    let port = json!({"port": "https"});
    vec![
        (egress(443), FIELDS, Value::Null),
        (Input::egress_opaque("a", &host, 443), AuditFields { method: "CONNECT", path: "", ..FIELDS }, Value::Null),
        (Input::egress_connect("a", &host, 443), FIELDS, Value::Null),
        (egress(443).with_upgrade("websocket"), FIELDS, json!({"upgrade": "websocket"})),
        (
            Input::egress_icmp("a", src_ip, "echo"),
            AuditFields { dest_host: "10.0.0.9", dest_port: 0, method: "", path: "", ..FIELDS },
            json!({"icmp": "echo"}),
        ),
        // The record's destination differs from the input's, as after a denied upgrade to port 443.
        (egress(80), FIELDS, json!({"dest_port": 80})),
        (ingress(&Peer::Local(id())), local_peer, port.clone()),
        (
            Input::ingress_connect("a", "https", &Peer::Local(id()), src_ip),
            AuditFields { dest_host: "https", ..local_peer },
            Value::Null,
        ),
        (ingress(&Peer::Anonymous), ingress_fields, port.clone()),
        (ingress(&Peer::External { ca: "partner".into(), id: id() }), partner(local_peer.peer), port.clone()),
        (ingress(&named_peer(&["p.test"], None, None)), partner("dns:p.test"), port.clone()),
        (ingress(&named_peer(&[], Some("gw"), None)), partner("cn:gw"), port.clone()),
        (
            ingress(&named_peer(&["p.test", "q.test"], Some("gw"), Some(id()))),
            partner(local_peer.peer),
            json!({"port": "https", "peer_cn": "gw", "peer_dns": ["p.test", "q.test"]}),
        ),
        (token(Some("alice"), &[]), token_peer, port.clone()),
        (
            token(Some("alice"), &[("group", "staff")]),
            token_peer,
            json!({"port": "https", "jwt": {"claims": {"group": ["staff"]}}}),
        ),
        // A subject that is escaped in the record, and a missing subject.
        (
            token(Some("a\nb"), &[]),
            AuditFields { peer: "token:a\\u{a}b", ..token_peer },
            json!({"port": "https", "jwt": {"subject": "a\nb"}}),
        ),
        (
            token(None, &[]),
            AuditFields { peer: "token:", ..token_peer },
            json!({"port": "https", "jwt": {"subject": null}}),
        ),
        // The record names a peer that was not part of the input.
        (ingress(&Peer::Anonymous), token_peer, json!({"port": "https", "jwt": null})),
        (ingress(&Peer::Anonymous), local_peer, json!({"port": "https", "peer": null, "peer_ca": null})),
    ]
}

#[test]
fn round_trips_with_minimal_patch() {
    for (input, fields, patch) in cases() {
        let record = audit_record(&input, &fields);
        assert_eq!(record["input"], patch, "{record}");
        assert_eq!(reconstruct(&record).unwrap(), Some(input), "{record}");
    }
}

#[test]
fn rejects_modified_or_unsupported_record() {
    for (input, fields, _) in cases() {
        let valid = audit_record(&input, &fields);
        let mut changed = valid.clone();
        changed["workload"] = "another".into();
        assert!(matches!(reconstruct(&changed), Err(AuditInputError::HashMismatch)), "{changed}");

        let hash = valid["input_hash"].as_str().unwrap().replacen("2-", "3-", 1);
        let mut newer_version = valid.clone();
        newer_version["input_hash"] = hash.into();
        let result = reconstruct(&newer_version);
        assert!(matches!(result, Err(AuditInputError::UnsupportedVersion)), "{newer_version}");

        let mut incomplete = valid;
        incomplete["direction"] = Value::Null;
        assert!(matches!(reconstruct(&incomplete), Err(AuditInputError::Input(_))), "{incomplete}");
    }
}

#[test]
fn rejects_input_without_hash() {
    for (input, _, _) in cases() {
        let result = reconstruct(&json!({"input": input}));
        assert!(matches!(result, Err(AuditInputError::HashMismatch)), "{input:?}");
    }
    assert!(matches!(reconstruct(&json!({"workload": "a", "verdict": "deny"})), Ok(None)));
}

#[test]
fn implies_tenant_of_workload() {
    let fields = AuditFields { tenant: "t", ..FIELDS };
    for (source, patch) in [("t/a", Value::Null), ("u/a", json!({"source": "u/a"})), ("a", json!({"source": "a"}))] {
        let input = Input::egress_request(source, &Host::parse("api.test").unwrap(), 443, "GET", &path());
        let record = audit_record(&input, &fields);
        assert_eq!(record["input"], patch);
        assert_eq!(reconstruct(&record).unwrap(), Some(input));
    }
}

#[test]
fn template_preserves_hash() {
    let pod = OrdinaryPod { namespace: "n".into(), labels: [("path".into(), String::new())].into() };
    let connection = Input::ingress_connect("t/a", "web", &Peer::Pod(pod.into()), [10; 4].into());
    let request = |path: &CanonicalPath| connection.request("GET", path).with_upgrade("websocket");
    let template = InputTemplate::new(request(&CanonicalPath::asterisk()).into());

    let targets = (0..=u8::MAX).flat_map(|byte| [vec![b'/', byte], format!("/%{byte:02X}").into_bytes()]);
    for path in targets.filter_map(|target| CanonicalPath::literal(&target).or(CanonicalPath::parse(&target).ok())) {
        let expected = request(&path);
        let actual = template.with_path_of(&expected);

        assert_eq!(actual, expected);
        assert_eq!(actual.audit_hash(), expected.audit_hash(), "{path:?}");
    }
}
