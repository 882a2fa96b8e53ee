//! Compares the gate with the reference evaluator, for random rules, changes and workload tables.

use nova_engine::data::{EgressTarget, NodeData};
use nova_engine::input::Input;
use nova_engine::reference;
use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::compile::Compiled;
use crate::testing::{host, path};

const FROM: [&str; 5] = ["workload: x", "workload: y", "labels: {a: p}", "labels: {a: p, b: p}", "labels: {a: q}"];
const TO: [&str; 5] = [
    "external: api.example.com, port: 443",
    "external: '*.example.com', port: 443",
    "workload: s, port: web",
    "labels: {a: p}, port: web",
    "labels: {a: p, b: p}, port: web",
];
const METHODS: [&str; 4] = ["GET", "POST", "GET, POST", "'*'"];
const PATHS: [&str; 5] = ["/a/b", "/a/b, /c", "'/a/*'", "'/a/**'", "'/**'"];
const LABELS: [&str; 4] = ["a: p", "a: p, b: p", "a: q", "b: p"];

/// A rule, as indexes into the lists above. `None` stands for a rule without an `http` block.
#[derive(Debug, Clone)]
struct RandomRule {
    id: usize,
    from: usize,
    to: usize,
    http: Option<(usize, usize)>,
    audit: bool,
    setting: usize,
}

/// The properties of an allowed request.
#[derive(Debug, PartialEq)]
struct Allowed {
    would_deny: bool,
    credential: String,
    is_plaintext: bool,
    has_addresses: bool,
    /// Whether a rule of the pair has no `http` block, so that the app chooses its own TLS.
    is_opaque: bool,
}

impl RandomRule {
    fn text(&self) -> String {
        let Self { id, from, to, http, audit, setting } = *self;
        let addresses = if to < 2 && setting == 1 { ", addresses: [10.0.0.0/8]" } else { "" };

        let extra = match setting {
            2 | 3 if to == 0 => ", credential: stripe-live",
            4 if to < 2 => ", tls: none",
            5 => ", upgrade: [websocket]",
            _ => "",
        };

        let http = http.map_or(String::new(), |(methods, paths)| {
            let extra = if setting == 5 && methods == 1 { "" } else { extra };
            format!(", http: {{methods: [{}], paths: [{}]}}{extra}", METHODS[methods], PATHS[paths])
        });

        format!(
            "{{id: r{id}, tenant: t, from: {{{}}}, to: {{{}{addresses}}}{http}, audit: {audit}}}",
            FROM[from], TO[to]
        )
    }

    /// Returns a narrower, renamed or identical rule, or `None` to remove it.
    fn narrowed(mut self, choice: usize) -> Option<Self> {
        match (choice, self.http) {
            (0, _) => return None,
            (1, Some((2 | 3, paths))) => self.http = Some((0, paths)),
            (2, Some((methods, _))) => self.http = Some((methods, 0)),
            (3, _) if self.from == 2 => self.from = 3,
            (3, _) if self.to == 3 => self.to = 4,
            (4, _) => self.audit = false,
            (5, _) => self.id += 100,
            _ => {}
        }
        Some(self)
    }
}

fn random_rules(settings: usize, audit: f64) -> impl Strategy<Value = Vec<RandomRule>> {
    let http = proptest::option::weighted(0.85, (0..METHODS.len(), 0..PATHS.len()));
    let rule = (0..FROM.len(), 0..TO.len(), http, proptest::bool::weighted(audit.max(1e-9)), 0..settings);
    vec(rule, 1..8).prop_map(move |rules| {
        let new = |(id, (from, to, http, is_audit, setting))| RandomRule {
            id,
            from,
            to,
            http,
            audit: is_audit && audit > 0.0,
            setting,
        };
        rules.into_iter().enumerate().map(new).collect()
    })
}

/// Returns the labels of the three workloads.
fn random_labels() -> impl Strategy<Value = [usize; 3]> {
    proptest::array::uniform3(0..LABELS.len())
}

fn spec(rules: &[RandomRule], labels: [usize; 3], protocol: &str) -> Spec {
    let rows = ["x", "y", "s"].into_iter().zip(labels).enumerate().map(|(index, (name, labels))| {
        let port = format!("{{name: web, port: 443, mode: mtls, protocol: {protocol}}}");
        let pod = format!("pod_uid: pod-{name}, workload_ip: 10.64.3.1{index}, ports: [{port}]");
        format!("  - {{workload_id: {name}, tenant: t, labels: {{{}}}, {pod}}}\n", LABELS[labels])
    });

    let (header, _) = BASE.split_once("\nrules:").unwrap();
    Spec {
        rules: format!("{header}\nrules: [{}]\n", risk::join(rules.iter().map(RandomRule::text))),
        workloads: format!("endpoints:\n{}", rows.collect::<String>()),
    }
}

fn node_data(rules: &RuleSet, spec: &Spec) -> NodeData {
    Compiled::new(rules, &spec.table()).node_data("n")
}

/// Returns sample requests for every pair.
fn probes() -> Vec<Input> {
    let mut probes = Vec::new();
    for source in ["t/x", "t/y"] {
        for name in ["api.example.com", "www.example.com", "s.t.nova"] {
            let connect = Input::egress_connect(source, &host(name), 443);
            probes.push(connect.opaque());
            for target in ["/a/b", "/c", "/a/z", "/a/b/z", "/z"] {
                let request = |method| connect.request(method, &path(target));
                probes.extend(["GET", "POST", "PUT"].map(request));
                probes.push(request("GET").with_upgrade("websocket"));
            }
        }
    }

    probes
}

fn decide(data: &NodeData, input: &Input) -> Option<Allowed> {
    let candidates = reference::candidates(data, input);
    let decision = Some(reference::decide(data, input)).filter(|decision| decision.allow)?;
    let (is_plaintext, has_addresses) = match data.target(input.workload(), &decision.rule_id, input.host()?, 443) {
        Some(EgressTarget::External { tls, addresses, .. }) => {
            (*tls != nova_engine::data::UpstreamTls::Originate, !addresses.is_empty())
        }
        _ => (false, false),
    };

    let is_opaque = candidates.iter().any(|rule| rule.l4);
    let credential = decision.credential.to_string();
    Some(Allowed { would_deny: decision.would_deny, credential, is_plaintext, has_addresses, is_opaque })
}

/// Returns what is new if `after` allows a request that `before` denied, or allowed with other settings.
fn new_risk(before: &NodeData, after: &NodeData, input: &Input) -> Option<&'static str> {
    let new = decide(after, input)?;
    let Some(old) = decide(before, input) else { return Some("new request") };

    // A would-be denial belongs to no rule, so its settings are not compared.
    [
        (!new.credential.is_empty() && old.credential.is_empty(), "credential"),
        (new.is_plaintext != old.is_plaintext && !old.is_opaque, "tls"),
        (new.has_addresses && !old.has_addresses, "addresses"),
    ]
    .into_iter()
    .find_map(|(is_risky, class)| (is_risky && !old.would_deny && !new.would_deny).then_some(class))
}

proptest! {
    #[test]
    fn narrowing_publishes(rules in random_rules(1, 0.0), choices in vec(0..7usize, 8), rotation in 0..8usize) {
        // A named passthrough rule is suspended when it loses a rule that adds TLS.
        let rules: Vec<_> = rules.into_iter().filter(|rule| rule.http.is_some() || rule.to > 0).collect();
        let mut next: Vec<_> = rules.iter().zip(choices).filter_map(|(rule, choice)| rule.clone().narrowed(choice)).collect();
        let middle = rotation.min(next.len());
        next.rotate_left(middle);
        let live = spec(&rules, [0; 3], "http");
        let next = spec(&next, [1; 3], "http");
        let result = review(&mut live.approved(), &next);
        prop_assert_eq!(&result.held, &[]);
        prop_assert_eq!(result.rules.rules, next.proposal().rules.rules);
    }

    #[test]
    fn revocation_always_takes_effect(
        rules in random_rules(7, 0.3),
        choices in vec(0..7usize, 8),
        labels in random_labels(),
    ) {
        let next: Vec<_> = rules.iter().zip(choices).filter_map(|(rule, choice)| rule.clone().narrowed(choice)).collect();
        let live = spec(&rules, labels, "http");
        let next = spec(&next, labels, "http");
        let mut gate = live.approved();
        let proposed = next.proposal().rules;
        let published = review(&mut gate, &next).rules;
        let published = node_data(&published, &next);
        let proposed = node_data(&proposed, &next);
        for input in probes() {
            prop_assert!(decide(&published, &input).is_none() || decide(&proposed, &input).is_some(), "{input:?}");
        }
    }

    #[test]
    fn publishes_no_risky_request(
        rules in random_rules(7, 0.3),
        others in random_rules(7, 0.3),
        choices in vec(0..12usize, 8),
        rotation in 0..12usize,
        labels in random_labels(),
        protocol in prop_oneof![4 => Just("http"), 1 => Just("tcp")],
    ) {
        let change = |((rule, choice), other): ((&RandomRule, usize), &RandomRule)| match choice {
            7 => vec![RandomRule { http: other.http, ..rule.clone() }],
            8 => vec![RandomRule { from: other.from, ..rule.clone() }],
            9 => vec![RandomRule { setting: other.setting, audit: other.audit, ..rule.clone() }],
            10 => vec![RandomRule { id: rule.id + 200, ..other.clone() }, rule.clone()],
            _ => Vec::from_iter(rule.clone().narrowed(choice)),
        };
        let mut next: Vec<_> = rules.iter().zip(choices).zip(others.iter().cycle()).flat_map(change).collect();
        let middle = rotation.min(next.len());
        next.rotate_left(middle);
        let live = spec(&rules, labels, "http");
        let next = spec(&next, labels, protocol);
        let mut gate = live.approved();
        let result = review(&mut gate, &next);
        prop_assert!(result.held.iter().all(|held| !held.risks.is_empty()), "{:?}", result.held);

        // An approved rule may serve any call that it matches.
        let each_alone = rules.chunks(1).map(|rule| spec(rule, labels, "http"));
        let each_alone: Vec<_> = each_alone.map(|spec| node_data(&spec.proposal().rules, &spec)).collect();
        let after = node_data(&result.rules, &next);
        for input in probes() {
            let risks: Vec<_> = each_alone.iter().map(|before| new_risk(before, &after, &input)).collect();
            prop_assert!(risks.contains(&None), "{risks:?} {input:?}\n{}\n{}", live.rules, next.rules);
        }
    }
}
