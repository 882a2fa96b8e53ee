//! Checks that the schema and the parser accept the same keys and reject the same malformed files.
//!
//! Includes a minimal JSON Schema validator. A keyword that it does not implement fails the test.

use std::collections::BTreeSet;

use nova_daemon::report::Report;
use nova_model::yaml;
use nova_model::yaml::{Node, Value};
use regex::Regex;
use serde_json::{Map, Value as Json, json};

use super::{credentials, destination, parse, requests, token};
use crate::spec::{RuleSpec, RulesSpec, ShapeError};
use crate::testing::{CASE_RULES, CASE_WORKLOADS, data};

const PREAMBLE: &str = "external_cas: [{name: p, pem_file: p}]
credentials:
- {name: k, form: bearer, hosts: [a.example.com], owner: o}
- {name: m, form: svid, hosts: [a.example.com], owner: o}
- {name: t, form: header, header: h, hosts: [a.example.com], owner: o,
   token: {audience: a, endpoint: {url: 'https://b.example.com/t', grant: jwt_bearer, scope: a b}}}
- {name: s, form: sigv4, region: r, service: s3, hosts: [a.example.com], owner: o,
   token: {audience: a, endpoint: {url: 'https://b.example.com', grant: web_identity, role_arn: 'arn:a'}}}
rules:
";
const VALID_RULES: [&str; 23] = [
    "from: {workload: x}, to: {external: a.example.com, port: 443, ca: p, spiffe_id: spiffe://p/a}, credential: m",
    "from: {workload: x}, to: {workload: service-a, port: https}, http: {paths: [/m]}, mcp: {tools: [a], methods: [b]}",
    "from: {workload: x, tenant: t}, to: {labels: {app: a}, tenant: t, port: https, port_numbers: [443]}",
    "from: {workload: x}, to: {external: '*.example.com', port: 8125, protocol: udp, addresses: [10.0.0.0/8]}",
    "from: {workload: x}, to: {external: a.example.com, port: 443, protocol: tcp}",
    "from: {workload: x}, to: {cidr: 10.0.0.0/8, port: 123, protocol: udp}",
    "from: {workload: x}, to: {workload: service-a, port: https}, http: {methods: [GET], paths: [/a]}, audit: true",
    "from: {labels: {app: a}}, to: {labels: {app: a}, port: https}",
    "from: {workload: x, cidr: 10.0.0.0/8}, to: {workload: service-a, port: https, aliases: [a, a.internal]}",
    "from: {external_ca: p, uri: 'spiffe://partner/*', cidr: 10.0.0.0/8}, to: {workload: service-a, port: https}",
    "from: {external_ca: p, dns: '*.partner.example'}, to: {workload: service-a, port: https}",
    "from: {external_ca: p, cn: Some Robot}, to: {workload: service-a, port: https}",
    "from: {cidr: 10.0.0.0/8}, to: {workload: service-a, port: health}",
    "from: {jwt: {issuer: 'https://i.example', subject: s, claims: {role: [a, b], aud: c}}}, to: {workload: service-a, port: health}",
    "from: {cidr: 10.0.0.0/8, jwt: {issuer: i, claims: {role: a}}}, to: {workload: service-a, port: health}",
    "from: {workload: x}, to: {external: a.example.com, port: 443, ca: p, addresses: [10.0.0.0/8], via: corp}, tls: originate",
    "from: {workload: x}, to: {external: a.example.com, port: 443}, http: {methods: [GET]}, credential: k, tls: intercept",
    "from: {workload: x}, to: {external: a.example.com, port: 443}, grpc: {services: [o.v1.O], methods: [Get]}",
    "from: {workload: x}, to: {cidr: 10.0.0.0/8, protocol: icmp}, icmp: {types: [echo], rate_per_s: 5}",
    "from: {workload: x}, to: {external: w.example.com, port: 443}, http: {methods: [GET]}, upgrade: [websocket]",
    "from: {workload: x}, to: {external: w.example.com, port: 443}, http: {methods: [GET], paths: ['/@s%2Fp', '/*'], encoded_slash: true}",
    "from: {workload: x}, to: {workload: service-a, port: https}, http: {encoded_slash: false}",
    "from: {workload: x}, to: {workload: service-a, port: https}, http: {encoded_percent: true, empty_segments: true}",
];
/// Malformed rules that both the schema and the parser must reject.
const MALFORMED_RULES: [&str; 39] = [
    "from: {workload: x}, to: {workload: service-a, port: https, spiffe_id: spiffe://p/a}",
    "from: {workload: x}, to: {workload: service-a, port: https}, http: {paths: [/m]}, mcp: {}",
    "from: {workload: x}, to: {workload: service-a, port: https}, http: {paths: [/m]}, mcp: {tools: []}",
    "from: {cidr: 10.0.0.0/8, tenant: u}, to: {workload: service-a, port: health}",
    "from: {workload: x}, to: {workload: service-a, port: https, protocol: udp}",
    "from: {workload: x}, to: {external: a.example.com, port: 443, protocol: udp, via: corp}",
    "from: {workload: x}, to: {external: a.example.com, protocol: icmp}",
    "from: {workload: x}, to: {cidr: 10.0.0.0/8, protocol: udp}",
    "from: {workload: x}",
    "from: {}, to: {workload: service-a, port: https}",
    "from: {workload: x, labels: {a: b}}, to: {workload: service-a, port: https}",
    "from: {workload: x, uri: 'spiffe://p/a'}, to: {workload: service-a, port: https}",
    "from: {external_ca: p}, to: {workload: service-a, port: https}",
    "from: {external_ca: p, uri: 'spiffe://p/a', cn: b}, to: {workload: service-a, port: https}",
    "from: {external_ca: p, uri: 'spiffe://p/a/'}, to: {workload: service-a, port: https}",
    "from: {external_ca: p, cn: 'a*'}, to: {workload: service-a, port: https}",
    "from: {jwt: {issuer: i}}, to: {workload: service-a, port: health}",
    "from: {jwt: {issuer: i, claims: {a: []}}}, to: {workload: service-a, port: health}",
    "from: {workload: x}, to: {workload: service-a}",
    "from: {workload: x}, to: {workload: service-a, port: https}, http: ~",
    "from: {workload: x, cidr: ~}, to: {workload: service-a, port: https}",
    "from: {workload: x}, to: {workload: service-a, port: https}, audit: null",
    "from: {workload: x}, to: {workload: service-a, port: https, via: corp}",
    "from: {workload: x}, to: {workload: service-a, port: https, protocol: icmp}",
    "from: {workload: x}, to: {external: a.example.com, port: 65536}",
    "from: {workload: x}, to: {cidr: 10.0.0.0/8}",
    "from: {workload: x}, to: {cidr: 10.0.0.0/8, protocol: icmp, port: 1}, icmp: {types: [echo], rate_per_s: 5}",
    "from: {workload: x}, to: {cidr: 10.0.0.0/8, protocol: icmp}, icmp: {types: [redirect], rate_per_s: 5}",
    "from: {workload: x}, to: {workload: service-a, port: https}, http: {methods: []}",
    "from: {workload: x}, to: {workload: service-a, port: https}, http: {methods: [TRACE]}",
    "from: {workload: x}, to: {workload: service-a, port: https}, http: {encoded_slash: yes}",
    "from: {workload: x}, to: {workload: service-a, port: https}, http: {empty_segments: 1}",
    "from: {workload: x}, to: {external: a.example.com, port: 443}, grpc: {services: [o.O], encoded_slash: true}",
    "from: {workload: x}, to: {workload: service-a, port: https}, http: {methods: [GET]}, grpc: {services: [o.O]}",
    "from: {workload: x}, to: {workload: service-a, port: https}, grpc: {methods: [Get]}",
    "from: {workload: x}, to: {workload: service-a, port: https}, audit: 1",
    "from: {workload: x}, to: {workload: service-a, port: https}, upgrade: [h2c]",
    "from: {workload: x}, to: {workload: service-a, port: https}, tls: sometimes",
    "from: {workload: x}, to: {workload: service-a, port: https}, htpp: {}",
];

fn schema() -> Json {
    super::schema().unwrap()
}

#[test]
fn published_schema_is_current() {
    nova_testkit::json_schema::assert_published("rules", &schema());
}

fn conforms(schema: &Json, text: &str) -> bool {
    let root = yaml::parse("f.yaml", text, &mut Report::default()).unwrap();
    is_valid(schema, schema, &root)
}

#[test]
fn agrees_with_parser() {
    let schema = schema();
    let file = |rule: &str| format!("{PREAMBLE}- {{id: r, tenant: t, {rule}}}\n");
    for rule in VALID_RULES {
        assert!(conforms(&schema, &file(rule)), "{rule}");
        data(&file(rule), CASE_WORKLOADS, "node-1").unwrap_or_else(|report| panic!("{rule}: {report}"));
    }

    for rule in MALFORMED_RULES {
        assert!(!conforms(&schema, &file(rule)), "{rule}");
        assert!(data(&file(rule), CASE_WORKLOADS, "node-1").is_err(), "{rule}");
    }

    assert!(conforms(&schema, CASE_RULES) && conforms(&schema, "[]") && !conforms(&schema, "rules: 1"));
}

#[test]
fn specs_validate_like_files() {
    // With an unreadable file, any credential or CA may exist.
    let unreadable = || Report { problems: vec![Default::default()] };
    for rule in VALID_RULES.into_iter().chain(MALFORMED_RULES) {
        let text = &format!("[{{id: r, tenant: t, {rule}}}]");
        let from_file =
            super::parse_available(&[super::SourceText { file: "f", text }], unreadable(), false, &|_| Ok(Vec::new()));
        assert_eq!(from_file.objects.len(), usize::from(VALID_RULES.contains(&rule)), "{rule}");

        let written = to_value(&yaml::parse("f", text, &mut Report::default()).unwrap());
        let spec = RulesSpec { rules: RuleSpec::from_value(&written[0]).into_iter().collect(), ..RulesSpec::default() };
        let from_spec = super::validate_update(&[("f", &spec)].into(), unreadable(), &super::Approved::new());
        assert_eq!(from_spec.objects, from_file.objects, "{rule}");
    }
}

#[test]
fn spec_has_every_key_and_rejects_null() {
    let schema = schema();
    for block in ["rule", "from", "to", "http", "grpc"] {
        let keys = schema["$defs"][block]["properties"].as_object().unwrap().keys();
        for key in keys.filter(|key| !matches!(key.as_str(), "from" | "to")) {
            let mut rule = json!({"from": {}, "to": {}});
            let parent = if block == "rule" { &mut rule } else { &mut rule[block] };
            parent[key] = Json::Null;

            let result = RuleSpec::from_value(&rule);
            assert!(matches!(&result, Err(ShapeError::NoValue(path)) if path.ends_with(key)), "{key}: {result:?}");
        }
    }
}

#[test]
fn diagnostics_have_codes() {
    use nova_daemon::report::DiagnosticCode::*;

    for (code, rule) in [
        (UnknownCaller, "from: {workload: nobody}, to: {workload: service-a, port: https}"),
        (UnknownCallee, "from: {workload: x}, to: {workload: nobody, port: https}"),
        (UnknownPort, "from: {workload: x}, to: {workload: service-a, port: none}"),
        (UnknownCa, "from: {workload: x}, to: {external: a.test, port: 443, ca: c}"),
        (UnknownCredential, "from: {workload: x}, to: {external: a.test, port: 443}, http: {}, credential: c"),
        (PortMode, "from: {workload: x}, to: {workload: service-a, port: health}"),
        (PortProtocol, "from: {workload: x}, to: {workload: service-a, port: https}, grpc: {services: [o.O]}"),
        (PeerKind, "from: {}, to: {workload: service-a, port: https}"),
    ] {
        let report = data(&format!("[{{id: r, tenant: t, {rule}}}]"), CASE_WORKLOADS, "node-1").unwrap_err();
        assert_eq!(report.problems[0].code, Some(code), "{report}");
    }
}

#[test]
fn lists_every_parser_key() {
    let schema = schema();
    let keys = |pointer: &str| -> BTreeSet<String> {
        let properties = &schema.pointer(pointer).expect(pointer)["properties"];
        properties.as_object().expect(pointer).keys().cloned().collect()
    };

    for (pointer, parser_keys) in [
        ("/oneOf/1", &parse::FILE_KEYS[..]),
        ("/$defs/external_ca", &parse::CA_KEYS),
        ("/$defs/credential", &credentials::KEYS),
        ("/$defs/token", &token::KEYS),
        ("/$defs/token_endpoint", &token::ENDPOINT_KEYS),
        ("/$defs/to", &destination::KEYS),
        ("/$defs/grpc", &requests::GRPC_KEYS),
    ] {
        assert_eq!(keys(pointer), parser_keys.iter().map(|key| (*key).to_owned()).collect(), "{pointer}");
    }

    // For blocks that hold conditions, take the parser's keys from its "unknown key" diagnostic.
    for (pointer, rule) in [
        ("/$defs/rule", "nope: 1"),
        ("/$defs/from", "from: {nope: 1}"),
        ("/$defs/http", "http: {nope: 1}"),
        ("/$defs/from/properties/jwt", "from: {jwt: {nope: 1}}"),
        ("/$defs/rule/properties/icmp", "icmp: {nope: 1}"),
    ] {
        let report =
            data(&format!("rules:\n- {{id: r, tenant: t, {rule}}}\n"), CASE_WORKLOADS, "node-1").expect_err(rule);
        let unknown_key =
            report.problems.iter().find(|diagnostic| diagnostic.message.starts_with("unknown key")).expect(rule);
        let known_keys = unknown_key.remedy.trim_start_matches("known keys: ").split(", ").map(str::to_owned);
        assert_eq!(keys(pointer), known_keys.collect(), "{pointer}");
    }

    let forms = schema.pointer("/$defs/credential/properties/form/enum").unwrap();
    assert_eq!(*forms, serde_json::json!(credentials::FORMS));
}

#[test]
fn documents_port_support_table() {
    let page = include_str!("../../../../docs/reference/rules.md");
    for row in super::PORT_SUPPORT {
        let callers: Vec<_> = row.from.iter().map(|caller| format!("{caller:?}").to_lowercase()).collect();
        let blocks = if row.blocks.is_empty() { "none".to_owned() } else { row.blocks.join(", ") };
        let line = format!("| {} | {} | {} | {blocks} |", row.mode.as_str(), row.protocol.as_str(), callers.join(", "));
        assert!(page.contains(&line), "docs/reference/rules.md lacks {line:?}");
    }
}

fn is_valid(root: &Json, schema: &Json, node: &Node) -> bool {
    let schema = schema.as_object().unwrap();
    schema.iter().all(|(keyword, expected)| keyword_holds(root, schema, keyword, expected, node))
}

fn keyword_holds(root: &Json, schema: &Map<String, Json>, keyword: &str, expected: &Json, node: &Node) -> bool {
    let count_matching =
        |check: &dyn Fn(&Json) -> bool| expected.as_array().expect(keyword).iter().filter(|item| check(item)).count();
    let total = expected.as_array().map_or(0, Vec::len);

    let matches_subschema = |schema: &Json| is_valid(root, schema, node);
    let limit = usize::try_from(expected.as_u64().unwrap_or(0)).unwrap_or(usize::MAX);
    match keyword {
        "$schema" | "$defs" | "title" | "description" | "then" | "else" => true,
        "$ref" => is_valid(root, root.pointer(&expected.as_str().unwrap()[1..]).unwrap(), node),
        "type" => has_type(expected.as_str().unwrap(), node),
        "oneOf" => count_matching(&matches_subschema) == 1,
        "anyOf" => count_matching(&matches_subschema) > 0,
        "allOf" => count_matching(&matches_subschema) == total,
        "not" => !matches_subschema(expected),
        "if" => schema.get(if matches_subschema(expected) { "then" } else { "else" }).is_none_or(matches_subschema),
        "enum" => scalar(node).is_none_or(|text| count_matching(&|item| item.as_str() == Some(text)) == 1),
        "pattern" => scalar(node).is_none_or(|text| Regex::new(expected.as_str().unwrap()).unwrap().is_match(text)),
        "minimum" => number(node).is_none_or(|number| number >= limit),
        "maximum" => number(node).is_none_or(|number| number <= limit),
        "minItems" => items(node).is_none_or(|items| items.len() >= limit),
        "maxItems" => items(node).is_none_or(|items| items.len() <= limit),
        "items" => items(node).is_none_or(|items| items.iter().all(|item| is_valid(root, expected, item))),
        "minProperties" => members(node).is_none_or(|members| members.len() >= limit),
        "maxProperties" => members(node).is_none_or(|members| members.len() <= limit),
        "required" => members(node).is_none_or(|members| {
            count_matching(&|name| members.iter().any(|(key, ..)| Some(key.as_str()) == name.as_str())) == total
        }),
        "properties" => members(node).is_none_or(|members| {
            members.iter().all(|(key, _, node)| expected.get(key).is_none_or(|schema| is_valid(root, schema, node)))
        }),
        "additionalProperties" => members(node).is_none_or(|members| {
            let is_declared =
                |key: &str| schema.get("properties").is_some_and(|properties| properties.get(key).is_some());
            let mut additional = members.iter().filter(|(key, ..)| !is_declared(key));
            additional.all(|(_, _, node)| expected != false && is_valid(root, expected, node))
        }),
        _ => panic!("unsupported schema keyword {keyword:?}"),
    }
}

fn has_type(kind: &str, node: &Node) -> bool {
    match (kind, &node.value) {
        ("object", Value::Map(_)) | ("array", Value::List(_)) => true,
        ("string", Value::Scalar { .. }) => !node.is_null(),
        ("integer", _) => number(node).is_some(),
        ("boolean", Value::Scalar { text, plain: true }) => text == "true" || text == "false",
        ("object" | "array" | "string" | "boolean", _) => false,
        _ => panic!("unsupported schema type {kind:?}"),
    }
}

fn to_value(node: &Node) -> Json {
    match &node.value {
        _ if node.is_null() => Json::Null,
        Value::Scalar { text, .. } => serde_json::from_str(text).unwrap_or_else(|_| json!(text)),
        Value::List(items) => items.iter().map(to_value).collect(),
        Value::Map(members) => members.iter().map(|(key, _, value)| (key.clone(), to_value(value))).collect(),
    }
}

fn scalar(node: &Node) -> Option<&str> {
    if let Value::Scalar { text, .. } = &node.value { Some(text) } else { None }
}

fn number(node: &Node) -> Option<usize> {
    scalar(node).and_then(|text| text.parse().ok())
}

fn items(node: &Node) -> Option<&[Node]> {
    if let Value::List(items) = &node.value { Some(items) } else { None }
}

fn members(node: &Node) -> Option<&[(String, yaml::Position, Node)]> {
    if let Value::Map(members) = &node.value { Some(members) } else { None }
}
