//! Which paths are folded. The tests of the supervisor's decision cache compare the resulting decisions.

use nova_bundle::{Claims, KeyPair, SigningKey, VerifiedBundle};
use nova_model::host::Host;
use serde_json::{Value, json};

use super::*;
use crate::input::Peer;
use crate::path::CanonicalPath;
use crate::{REGO, WASM, WASM_FILE, modules};

/// Returns a bundle with the built-in Rego, to which `files` are added.
fn bundle(files: &[(&str, &[u8])]) -> VerifiedBundle {
    let manifest = br#"{"roots": ["nova"], "rego_version": 1}"#;
    let base = [(".manifest", &manifest[..]), ("authz.rego", REGO.as_bytes())];
    let files = base.iter().chain(files).map(|(name, content)| ((*name).to_owned(), content.to_vec()));

    let key = SigningKey::from_pem(KeyPair::eddsa().unwrap().private_pem.as_bytes()).unwrap();
    let claims = Claims { key_id: "k", scope: "n", issued_at: 1, expires: None };
    let archive = nova_bundle::build(&files.collect(), &key, &claims).unwrap();
    crate::dangerous_unverified(&archive).unwrap()
}

/// Returns the key of `path` on `connection`, given the tables for its direction. `t/w` is in the group `g`.
fn key(tables: Value, connection: &Input, path: &str) -> String {
    let mut data = json!(NodeData::default());
    data["workloads"] = json!({"t/w": {"tenant": "t", "spiffe_id": "spiffe://d/t/t/w/w", "groups": ["g"]}});
    data[connection.direction().as_str()] = tables;
    let data = serde_json::from_value(data).unwrap();

    let path = CanonicalPath::literal(path.as_bytes()).or(CanonicalPath::parse(path.as_bytes()).ok()).unwrap();
    let index = LiteralIndex::new(&data);
    let encoder = index.encoder(&data, &connection.request("GET", &path)).unwrap_or_default();

    let mut key = Vec::new();
    encoder.write_key(path.path(), &mut key);
    String::from_utf8(key).unwrap()
}

fn egress() -> Input {
    Input::egress_connect("t/w", &Host::parse("a.example").unwrap(), 443)
}

fn key_under(rule: &Value, path: &str) -> String {
    key(json!({"t/w": {"exact": {"a.example:443": [rule]}}}), &egress(), path)
}

#[test]
fn folds_only_ids() {
    let rule = json!({"exact": {"/e": true}, "prefix": ["/p/"], "segs": [["s", "*"]], "segs_prefix": [["*", "t"]]});
    for (path, expected) in [
        ("/", "/"),
        ("/p/Ab_9-/", "/p/?/"),
        ("/t/s/p/e", "/t/s/p/e"),
        ("/E/ee/%65", "/?/?/e"),
        ("/1/1;a/1%3Ba/1.json/*/~", "/?/1;a/1%3Ba/1.json/*/~"),
    ] {
        assert_eq!(key_under(&rule, path), expected);
    }
}

#[test]
fn keeps_ambiguous_paths_whole() {
    for path in ["/1/a%2Fb", "/1//2", "/1/%2541", "/1/../2"] {
        assert_eq!(key_under(&json!({"prefix": ["/"]}), path), path);
    }
}

#[test]
fn tool_rule_disables_folding() {
    let rule = json!({"prefix": ["/"], "mcp": {"tools": {"*": true}, "methods": {}}});
    assert_eq!(key_under(&rule, "/1"), "/1");
}

#[test]
fn partial_prefix_disables_folding() {
    assert_eq!(key_under(&json!({"prefix": ["/public-"]}), "/public-1"), "/public-1");
}

#[test]
fn finds_literals_in_every_table() {
    let rules = |segment: &str| json!([{"prefix": [format!("/{segment}/")]}]);

    let own = json!({
        "exact": {"a.example:443": rules("a")},
        "groups": {"callees": rules("b")},
        "suffix": [{"suffix": ".example", "port": 443, "rules": rules("c")}],
        "cidr": [{"cidr": "10.0.0.0/8", "port": 443, "rules": rules("d")}],
    });
    let tables = json!({"t/w": own, "g": {"public": {"443": rules("e")}}, "t/other": {"public": {"443": rules("z")}}});
    assert_eq!(key(tables, &egress(), "/a/b/c/d/e/z"), "/a/b/c/d/e/?");

    let external = json!({
        "exact": {"id": rules("a")},
        "prefix": [{"prefix": "id/", "rules": rules("b")}],
        "dns": {"name": rules("c")},
        "dns_suffix": [{"suffix": ".name", "rules": rules("d")}],
        "cn": {"name": rules("e")},
    });
    let web = json!({
        "external": {"ca": external},
        "peer": {"id": rules("f")},
        "groups": {"callers": rules("g")},
        "cidr": [{"cidr": "10.0.0.0/8", "rules": rules("h")}],
        "pods": [{"selector": {"namespace": "n", "labels": {}}, "rules": rules("i")}],
        "jwt": {"issuer": rules("j")},
    });

    let tables = json!({"g": {"web": web, "admin": {"peer": {"id": rules("z")}}}});
    let ingress = Input::ingress_connect("t/w", "web", &Peer::Anonymous, [10; 4].into());
    assert_eq!(key(tables, &ingress, "/a/b/c/d/e/f/g/h/i/j/z"), "/a/b/c/d/e/f/g/h/i/j/?");
}

#[test]
fn foreign_policy_disables_folding() {
    let folds = |name, content: &[u8]| modules::has_only_built_in(&bundle(&[(name, content)]));

    assert!(folds(WASM_FILE, WASM));
    assert!(!folds(WASM_FILE, b"\0asm\x01\0\0\0"));
    assert!(!folds("authz.rego", format!("{REGO}\nextra := 1").as_bytes()));
    assert!(!folds("extra.rego", b"package nova.authz\nextra := 1"));
}
