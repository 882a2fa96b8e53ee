//! Compares cached with uncached decisions, for random rules and requests.

use nova_engine::data::{NodeData, RuleEntry};
use nova_engine::engine::Evaluator;
use nova_engine::input::{FilteredContent, McpMessage, Peer, Token};
use nova_engine::path::CanonicalPath;
use nova_engine::path::pattern::PathPattern;
use nova_model::host::Host;
use proptest::bool::weighted;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;
use serde_json::{Value, json};

use super::*;
use crate::authz::for_pod;
use crate::policy::active::testing::policy;

const POD: &str = "pod";
const PATTERN_SEGMENTS: &[&str] = &["a", "b", "ab", "*", "*"];
/// IDs, literals, their near misses, and every kind of ambiguity.
const SEGMENTS: &[&str] = &["1", "x_-", "a", "b", "ab", "A", "a1", "", "*", "1;p", "1%3Bp", "a%2Fb", "%2561", ".."];
const SITE_MODULE: &str = r#"package nova.site
deny contains "path" if contains(input.path, "x_")
deny contains "claim" if input.jwt.claims.team[_] == "red""#;
const ISSUERS: [&str; 2] = ["https://a.example", "https://b.example"];

fn rule_options() -> Vec<Value> {
    vec![
        json!({"l4": true}),
        json!({"audit": true}),
        json!({"credential": "key"}),
        json!({"upgrade": {"websocket": true}}),
        json!({"refuses": {"get_body": true}}),
        json!({"encoded_slash": true, "encoded_percent": true, "empty_segments": true}),
        json!({"literal_paths": true}),
        json!({"mcp": {"tools": {"search": true}, "methods": {}}}),
        json!({"prefix": ["/a"]}),
    ]
}

fn token_conditions() -> Vec<Value> {
    vec![
        json!({"issuer": ISSUERS[0], "subject": "alice", "claims": {}}),
        json!({"issuer": ISSUERS[0], "claims": {"role": {"admin": true}}}),
        json!({"issuer": ISSUERS[0], "subject": "alice", "claims": {"role": {"admin": true}}}),
    ]
}

/// Returns a token that meets every condition, and those that differ from it in one field.
fn tokens() -> Vec<Arc<Token>> {
    let changes = [
        json!({}),
        json!({"issuer": ISSUERS[1]}),
        json!({"subject": "bob"}),
        json!({"subject": null}),
        json!({"claims": {}}),
        json!({"claims": {"role": ["guest"]}}),
        json!({"claims": {"role": ["guest", "admin"]}}),
        json!({"claims": {"team": ["admin"]}}),
        json!({"claims": {"role": ["admin"], "team": ["red"]}}),
    ];

    let mut tokens = Vec::new();
    for change in changes {
        let mut token = json!({"issuer": ISSUERS[0], "subject": "alice", "claims": {"role": ["admin"]}});
        token.as_object_mut().unwrap().extend(change.as_object().unwrap().clone());
        tokens.push(serde_json::from_value(token).unwrap());
    }
    tokens
}

prop_compose! {
    fn pattern()(segments in vec(select(PATTERN_SEGMENTS), 1..3), end in select(&["", "/", "/**"][..])) -> PathPattern {
        PathPattern::parse(&format!("/{}{end}", segments.join("/"))).unwrap()
    }
}

prop_compose! {
    fn rule()(
        patterns in vec(pattern(), 1..3),
        method in select(&["GET", "*"][..]),
        options in prop_oneof![Just(json!({})), select(rule_options())],
    ) -> RuleEntry {
        let mut rule: RuleEntry = serde_json::from_value(options).unwrap();
        rule.methods.insert(method.to_owned(), true);
        for pattern in patterns {
            rule.add_path(pattern);
        }
        rule
    }
}

prop_compose! {
    /// Spreads rules over a workload and a group of its pods, and over exact and wildcard hosts.
    fn data()(
        mut tables in vec(vec(rule(), 0..3), 4),
        conditions in vec(select(token_conditions()), 2),
        audit in weighted(0.3),
        has_ceiling in weighted(0.1),
        has_site_module in weighted(0.1),
    ) -> NodeData {
        let target = json!({"kind": "external", "host": "*", "port": 443, "tls": "originate", "deny_get_body": true});
        let mut data = json!(NodeData::default());
        for (rule, rank) in tables.iter_mut().flatten().zip(0..) {
            rule.id = format!("r{rank}");
            rule.rank = rank;
            data["targets"]["t/w"][&rule.id] = json!([target]);
        }

        for (rule, condition) in tables[3].iter_mut().zip(conditions) {
            rule.jwt = Some(serde_json::from_value(condition).unwrap());
        }

        let id = "spiffe://t/t/t/w/w";
        data["workloads"]["t/w"] = json!({"tenant": "t", "spiffe_id": id});
        data["pods"]["t/w@pod"] = json!({"tenant": "t", "spiffe_id": id, "groups": ["t/w", "g"]});

        data["egress"]["t/w"] = json!({"exact": {"a.example:443": tables[0]}, "public": {"443": tables[1]}});
        data["egress"]["g"] = json!({"suffix": [{"suffix": ".example", "port": 443, "rules": tables[2]}]});
        data["ingress"]["t/w"]["web"] = json!({"cidr": [{"cidr": "10.0.0.0/8", "rules": tables[0]}]});
        data["ingress"]["t/w"]["web"]["jwt"][ISSUERS[0]] = json!(tables[3]);
        data["ingress"]["g"]["web"] = json!({"cidr": [{"cidr": "0.0.0.0/0", "rules": tables[2]}]});

        data["tenants"]["t"]["audit"] = json!(audit);
        if has_ceiling {
            let entry = json!({"to": {"external": "b.example"}, "ports": []});
            data["tenants"]["t"]["ceilings"] = json!([{"name": "c", "deny": [entry]}]);
        }

        let mut data: NodeData = serde_json::from_value(data).unwrap();
        if has_site_module {
            data.set_site_modules([("s.rego".to_owned(), SITE_MODULE.to_owned())].into());
        }
        data
    }
}

prop_compose! {
    /// Returns requests that differ in one segment, or in their token.
    fn similar_requests()(
        connection in select(connections()),
        mut segments in vec(prop_oneof![3 => select(&SEGMENTS[..5]), 1 => select(SEGMENTS)], 1..4),
        position in 0..6_usize,
        variant in 0..12_u8,
        token in proptest::option::of(select(tokens())),
    ) -> Vec<Input> {
        let position = position % segments.len();
        let mut requests = Vec::new();
        for segment in SEGMENTS {
            segments[position] = segment;
            let target = format!("/{}", segments.join("/")).into_bytes();
            let path = CanonicalPath::parse(&target).ok().or_else(|| CanonicalPath::literal(&target)).unwrap();
            requests.push(request(&connection, &path, variant));
        }

        // Egress inputs ignore a token.
        let mut by_token: Vec<_> = tokens().into_iter().map(|token| requests[0].clone().with_token(token)).collect();
        if let Some(token) = token {
            requests = requests.into_iter().map(|request| request.with_token(Arc::clone(&token))).collect();
        }

        requests.append(&mut by_token);
        requests
    }
}

fn connections() -> Vec<Input> {
    let egress = |host| Input::egress_connect("t/w", &Host::parse(host).unwrap(), 443);
    let ingress = |octet: u8| Input::ingress_connect("t/w", "web", &Peer::Anonymous, [octet; 4].into());
    vec![egress("a.example"), egress("b.example"), ingress(10), ingress(11)]
}

fn request(connection: &Input, path: &CanonicalPath, variant: u8) -> Input {
    let get = connection.request("GET", path);
    match variant {
        0 => connection.request("PUT", path),
        1 => get.with_method_override(Some("PUT")),
        2 => get.with_upgrade("websocket"),
        3 => get.carrying(FilteredContent::GetBody),
        4 => get.with_mcp(&McpMessage::call("search")),
        _ => get,
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn cached_decisions_equal_uncached(data in data(), queries in vec(similar_requests(), 16)) {
        let mut cache = DecisionCache::default();
        let policy = cache.sync_policy(Some(&policy(1, data))).unwrap();
        let mut evaluator = Evaluator::new();

        for query in queries.iter().flatten() {
            let input = for_pod(&policy, query.clone(), POD);
            let decision = evaluator.decide(&policy, &input);
            let uncached = Evaluation::new(&policy, input, decision);

            if cache.get(POD, query).is_none() {
                cache.insert(POD, query, &uncached);
            }

            let cached = cache.get(POD, query).unwrap();
            prop_assert_eq!(cached.decision(), uncached.decision(), "{:?}", query);
            prop_assert_eq!(&cached.outcome.target, &uncached.outcome.target);
            prop_assert_eq!(&cached.input, &uncached.input);
            prop_assert_eq!(cached.input.audit_hash(), uncached.input.audit_hash());
        }
    }
}
