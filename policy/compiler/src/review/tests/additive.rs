//! The meaning of a policy: a rule only adds access, and nothing widens access past the gate.
//!
//! The exceptions are those in "How rules combine" of `docs/reference/rules.md`.

use std::sync::LazyLock;

use nova_engine::data::{AppCredentials, EgressTarget, NodeData};
use nova_engine::input::{FilteredContent, Input, McpMessage, Peer};
use nova_engine::reference;
use nova_engine::transport::{TunnelRules, dial_target, plaintext_handling};
use nova_proto::ids::SpiffeId;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::{Index, select};

use super::*;
use crate::compile::Compiled;
use crate::testing::{host, path};

const FROM: [&str; 4] = ["workload: x", "workload: '*'", "labels: {env: live}", "labels: {env: test}"];
const API: &str = "external: api.example.com, port: 443";
const TO: [&str; 12] = [
    "external: api.example.com, port: 443, spiffe_id: spiffe://n/api",
    "external: api.example.com, port: 443, addresses: [10.0.0.0/8]",
    "external: api.example.com, port: 443, via: corp",
    "external: '*.example.com', port: 443",
    "external: '*.example.com', port: 443, addresses: [10.0.0.0/8]",
    "external: '*', port: 443",
    "cidr: 10.1.0.0/16, port: 443",
    "workload: s, port: web",
    "workload: s, port: web, aliases: [db]",
    "labels: {env: live}, port: web",
    "tenant: u, workload: s, port: web",
    "tenant: u, workload: s, port: web, aliases: [docs]",
];
const REQUESTS: [&str; 7] = [
    "",
    "http: {}",
    "http: {methods: [GET], paths: [/a]}",
    "http: {methods: [POST], paths: ['/**']}",
    "http: {encoded_slash: true}, upgrade: [websocket]",
    "http: {paths: [/a]}, mcp: {tools: [read]}",
    "http: {paths: [/a]}, mcp: {tools: [read, delete]}",
];
const CERTIFICATE: &str = "credential: mesh";
const CREDENTIALS: [&str; 6] = [
    "",
    "",
    "credential: stripe-live",
    "credential: stripe-test",
    CERTIFICATE,
    "credential: mesh, additional_credentials: [jwt]",
];
const IDENTITY_CREDENTIALS: &str = "
  - {name: mesh, tenant: t, form: svid, hosts: [api.example.com], owner: o}
  - {name: jwt, tenant: t, form: bearer, hosts: [api.example.com], owner: o, token: {audience: a}}";
const FILTERS: [&str; 5] = ["", "", "app_credentials: deny", "app_credentials: remove", "get_body: deny"];
const TLS: [&str; 4] = ["", "", "tls: intercept", "tls: none"];
const TENANT_SETTINGS: [&str; 6] = [
    "",
    "audit: true",
    "ceilings: [{name: c, deny: [{tenant: u}]}]",
    "ceilings: [{name: c, allow: [{external: '*.example.com'}]}]",
    "ceilings: [{name: c, allow: [{external: '*'}, {tenant: u}], deny: [{external: www.example.com}]}]",
    "audit: true, ceilings: [{name: c, deny: [{external: '*.example.com'}]}]",
];
const LABELS: [&str; 3] = ["", "env: live", "env: test"];

static CALLS: LazyLock<Vec<Input>> = LazyLock::new(calls);

/// The keys of a rule. [`RandomRule::text`] omits those that do not suit the others.
#[derive(Debug, Clone)]
struct RandomRule {
    id: usize,
    from: &'static str,
    to: &'static str,
    requests: &'static str,
    credential: &'static str,
    filter: &'static str,
    tls: &'static str,
    audit: bool,
}

#[derive(Debug, Clone)]
struct RandomPolicy {
    rules: Vec<RandomRule>,
    settings: &'static str,
    /// The labels of the two pods of `x`, and of `s`.
    labels: [&'static str; 3],
}

/// The outcome of an allowed call.
#[derive(Debug, PartialEq)]
struct Access {
    would_deny: bool,
    credential: String,
    target: Option<EgressTarget>,
}

impl RandomRule {
    fn text(&self) -> String {
        let mut keys = vec![self.requests];
        if self.audit && !self.requests.contains("mcp") {
            keys.push("audit: true");
        }

        if self.to.contains("external") && !self.requests.is_empty() {
            let is_exact = !self.to.contains('*');
            keys.extend((is_exact && self.tls != "tls: none").then_some(self.credential));
            keys.extend((is_exact || self.filter != "app_credentials: deny").then_some(self.filter));
            keys.extend((!self.to.contains("'*'") || self.tls != "tls: intercept").then_some(self.tls));
        }
        if self.to.starts_with(API) && self.requests.is_empty() && !self.credential.is_empty() {
            keys.push(CERTIFICATE);
        } else if self.to.contains("external") && self.requests.is_empty() && self.tls == "tls: none" {
            keys.push(self.tls);
        }
        if self.to.contains("spiffe_id") {
            keys.retain(|key| *key != "tls: none");
        }
        if self.to.contains("port: web") && !self.requests.is_empty() && self.tls == "tls: intercept" {
            keys.push(self.tls);
        }
        if self.to.contains('*') && self.requests.contains("mcp") {
            keys[0] = "http: {paths: [/a]}";
        }

        keys.retain(|key| !key.is_empty());
        format!("{{id: r{}, tenant: t, from: {{{}}}, to: {{{}}}, {}}}", self.id, self.from, self.to, keys.join(", "))
    }

    /// Returns this rule with one key of `other`.
    fn with_key_of(&self, other: &Self, key: usize) -> Self {
        let mut rule = self.clone();
        match key {
            0 => rule.from = other.from,
            1 => rule.to = other.to,
            2 => rule.requests = other.requests,
            3 => rule.credential = other.credential,
            4 => rule.filter = other.filter,
            5 => rule.tls = other.tls,
            _ => rule.audit = !rule.audit,
        }
        rule
    }
}

impl RandomPolicy {
    fn spec(&self) -> Spec {
        let [first, second, callee] = self.labels;
        let ports = "ports: [{name: web, port: 443, mode: mtls, protocol: http}]";
        let workloads = format!(
            "trust_domain: n
tenants: {{t: {{{}}}}}
endpoints:
- {{tenant: t, workload_id: x, pod_uid: a, workload_ip: 10.0.0.1, labels: {{{first}}}}}
- {{tenant: t, workload_id: x, pod_uid: b, workload_ip: 10.0.0.2, labels: {{{second}}}}}
- {{tenant: t, workload_id: s, pod_uid: c, workload_ip: 10.0.0.3, labels: {{{callee}}}, {ports}}}
- {{tenant: u, workload_id: s, pod_uid: d, workload_ip: 10.0.0.4, {ports}}}
",
            self.settings
        );

        let (header, _) = BASE.split_once("\nrules:").unwrap();
        let header = header.replacen("form: bearer", "form: header, header: x-account", 1) + IDENTITY_CREDENTIALS;
        Spec { rules: format!("{header}\nrules: [{}]", risk::join(self.rules.iter().map(RandomRule::text))), workloads }
    }

    fn data(&self) -> NodeData {
        let spec = self.spec();
        Compiled::new(&spec.proposal().rules, &spec.table()).node_data("n")
    }

    fn with_only(&self, rule: &RandomRule) -> Self {
        Self { rules: vec![rule.clone()], ..*self }
    }
}

prop_compose! {
    fn random_rule()(
        from in select(&FROM[..]),
        to in prop_oneof![1 => Just(API), 2 => select(&TO[..])],
        requests in select(&REQUESTS[..]),
        credential in select(&CREDENTIALS[..]),
        filter in select(&FILTERS[..]),
        tls in select(&TLS[..]),
        audit in proptest::bool::weighted(0.25),
    ) -> RandomRule {
        RandomRule { id: 0, from, to, requests, credential, filter, tls, audit }
    }
}

prop_compose! {
    fn random_policy()(
        rules in vec(random_rule(), 1..7),
        settings in prop_oneof![Just(""), select(&TENANT_SETTINGS[..])],
        labels in proptest::array::uniform3(select(&LABELS[..])),
    ) -> RandomPolicy {
        let rules = rules.into_iter().enumerate().map(|(id, rule)| RandomRule { id, ..rule }).collect();
        RandomPolicy { rules, settings, labels }
    }
}

/// Returns calls of one pod of `x`, and calls to `s`. Each request has a message, so one decision is final.
fn calls() -> Vec<Input> {
    let mut pairs = Vec::new();
    for name in ["api.example.com", "www.example.com", "example.org", "10.1.0.1", "s", "db", "docs", "s.u.nova"] {
        pairs.push(Input::egress_connect("t/x@a", &host(name), 443));
    }
    for peer in [Peer::Local(SpiffeId::new("spiffe://n/t/t/w/x").unwrap()), Peer::Anonymous] {
        pairs.push(Input::ingress_connect("t/s", "web", &peer, [10, 0, 0, 1].into()));
    }

    let unparsed = McpMessage::new(McpMessage::UNPARSED);
    let mut calls = Vec::new();
    for pair in pairs {
        let request = |method, target| pair.request(method, &path(target)).with_mcp(&unparsed);
        let mut requests = vec![request("GET", "/a"), request("POST", "/a"), request("GET", "/b")];
        requests.extend(["read", "delete"].map(|tool| request("POST", "/a").with_mcp(&McpMessage::call(tool))));

        calls.extend(requests.iter().map(|request| request.clone().carrying(FilteredContent::AppCredential)));
        calls.extend(requests);
        calls.push(request("GET", "/a").carrying(FilteredContent::GetBody));
        calls.push(request("GET", "/a").with_upgrade("websocket"));
        calls.extend([request("GET", "/a%2Fb"), pair.opaque(), pair.connect()]);
        calls.push(pair.opaque().carrying(FilteredContent::AppTls));
    }

    calls
}

fn access(data: &NodeData, call: &Input) -> Option<Access> {
    let decision = reference::decide(data, call);
    let target = dial_target(data, call, &decision);
    decision.allow.then(|| Access {
        would_deny: decision.would_deny,
        credential: decision.credential.to_string(),
        target,
    })
}

/// Returns the outcome of an egress `call` inside the app's own TLS, which is either intercepted or passed unread.
fn access_over_tls(data: &NodeData, call: &Input) -> Option<Access> {
    if call.host().is_none() || call.path().is_none() {
        return None;
    }
    if TunnelRules::new(data, call).intercepts() {
        return access(data, call);
    }

    let stream = call.opaque().carrying(FilteredContent::AppTls);
    access(data, &stream).filter(|tunnel| !matches!(tunnel.target, Some(EgressTarget::Workload { .. })))
}

/// Returns whether the API can get the app's own key with `call`, in the header that only `stripe-live` declares.
fn forwards_custom_key(data: &NodeData, call: &Input) -> bool {
    if call.dest_host() != Some("api.example.com") || call.path().is_none() {
        return false;
    }
    if access(data, &call.opaque()).is_some() {
        return true;
    }

    let Some(plain) = access(data, call) else { return false };
    let filter = plain.target.as_ref().map_or(AppCredentials::Allow, EgressTarget::app_credentials);
    if plain.credential != "stripe-live" || filter.is_allow() {
        return true;
    }

    let recognized = access(data, &call.clone().carrying(FilteredContent::AppCredential));
    recognized.and_then(|access| access.target).is_some_and(|target| target.app_credentials().is_allow())
}

/// Returns whether `call` is allowed, and leaves as it is if the app sends it in plaintext.
fn forwards_plaintext(data: &NodeData, call: &Input) -> bool {
    let Some(target) = access(data, call).and_then(|access| access.target) else { return false };
    let has_tls = call.carries().any(|content| content == FilteredContent::AppTls);

    !has_tls && !target.originates_tls() && plaintext_handling(data, call, &target).forwards()
}

/// Returns the way in which `new`, the outcome of `call` under the published rules, is more than `approved` gives it.
fn widening_of(approved: &NodeData, call: &Input, new: &Access) -> Option<&'static str> {
    let had_any_bytes = access(approved, &call.opaque()).is_some_and(|tunnel| !tunnel.would_deny);

    // Without its certificate, a TCP rule wraps the app's TLS in its own, like any other bytes.
    let is_wrapped = new.target.as_ref().is_some_and(EgressTarget::originates_tls);
    if had_any_bytes && is_wrapped && call.carries().eq([FilteredContent::AppTls]) {
        return None;
    }

    widening(access(approved, call).as_ref(), new, had_any_bytes)
}

/// Returns the way in which `new` gives a call more than `old` did. `had_any_bytes` is whether the caller had a
/// rule without an `http` block, and so could choose its own TLS and credentials.
fn widening(old: Option<&Access>, new: &Access, had_any_bytes: bool) -> Option<&'static str> {
    use EgressTarget::External;

    let Some(old) = old else { return Some("the call") };
    if !new.credential.is_empty() && new.credential != old.credential {
        return Some("a credential");
    }

    let External { addresses, via, app_credentials, .. } = new.target.as_ref()? else { return None };
    let External { addresses: old_addresses, via: old_via, app_credentials: old_filter, .. } = old.target.as_ref()?
    else {
        return Some("another destination");
    };

    let new_target = new.target.as_ref()?;
    let old_target = old.target.as_ref()?;
    if new_target.additional_credentials().len() > old_target.additional_credentials().len() {
        Some("a further credential")
    } else if addresses.len() > old_addresses.len() {
        Some("private addresses")
    } else if old.would_deny || new.would_deny {
        // Audit mode allows the call whichever rule lends it the remaining settings.
        None
    } else if via != old_via {
        Some("another route")
    } else if had_any_bytes {
        None
    } else if new_target.spiffe_id() != old_target.spiffe_id() {
        Some("another server")
    } else {
        (app_credentials.is_allow() && *old_filter == AppCredentials::Remove).then_some("the app's credentials")
    }
}

proptest! {
    #[test]
    fn rule_only_adds_access(mut policy in random_policy(), chosen in any::<Index>()) {
        let with = policy.data();
        let rule = policy.rules.remove(chosen.index(policy.rules.len()));
        let without = policy.data();
        let alone = policy.with_only(&rule).data();

        for call in CALLS.iter() {
            let combined = access(&with, call);
            let parts: Vec<_> = [&without, &alone].into_iter().filter_map(|data| access(data, call)).collect();
            prop_assert_eq!(combined.is_some(), !parts.is_empty(), "{:?}", call);

            // Audit mode denies WebSockets and ambiguous paths, but only where it sees them.
            if let Some(before) = access_over_tls(&without, call).filter(|before| !before.would_deny) {
                let after = access_over_tls(&with, call);
                prop_assert!(after.is_some_and(|after| before.credential.is_empty() || !after.credential.is_empty()), "{call:?}");
            }

            // The call has exactly the settings of a rule that allows it, and a credential if any of them has one.
            let Some(combined) = combined.filter(|_| parts.iter().any(|part| !part.would_deny)) else { continue };
            prop_assert!(!combined.would_deny && parts.contains(&combined), "{call:?}");
            prop_assert_eq!(combined.credential.is_empty(), parts.iter().all(|part| part.credential.is_empty()));
        }
    }

    #[test]
    fn gate_holds_every_widening(
        live in random_policy(),
        other in random_policy(),
        edits in vec((0..6usize, any::<Index>(), 0..7usize), 1..4),
    ) {
        let mut next = live.clone();
        for (step, (kind, position, key)) in edits.into_iter().enumerate() {
            let index = position.index(next.rules.len());
            let changed = next.rules[index].with_key_of(position.get(&other.rules), key);
            match kind {
                0 | 1 if next.rules.len() > 1 => _ = next.rules.remove(index),
                2 => next.rules[index] = changed,
                3 => next.rules.insert(index + step % 2, RandomRule { id: 100 + step, ..changed }),
                4 => next.rules.rotate_left(index),
                _ => next.settings = other.settings,
            }
        }

        let review = review(&mut live.spec().approved(), &next.spec());
        let table = Table { tenants: review.tenants, ..next.spec().table() };
        let published = Compiled::new(&review.rules, &table).node_data("n");

        // An approved rule may serve any call that it matches.
        let approved = live.data();
        let each_alone: Vec<_> = live.rules.iter().map(|rule| live.with_only(rule).data()).collect();
        let without_tls = live.rules.iter().zip(&each_alone).filter(|(rule, _)| rule.text().contains("tls: none"));
        let without_tls: Vec<_> = without_tls.map(|(_, data)| data).chain([&approved]).collect();

        for call in CALLS.iter() {
            let Some(new) = access(&published, call) else { continue };
            let widenings: Vec<_> = each_alone.iter().map(|data| widening_of(data, call, &new)).collect();
            prop_assert!(widenings.contains(&None), "{call:?}: {widenings:?}");

            if forwards_custom_key(&published, call) {
                prop_assert!(each_alone.iter().any(|data| forwards_custom_key(data, call)), "{call:?}");
            }
            if forwards_plaintext(&published, call) {
                prop_assert!(without_tls.iter().any(|data| forwards_plaintext(data, call)), "{call:?}");
            }
        }
    }

    #[test]
    fn pods_need_no_approval(live in random_policy(), labels in select(&LABELS[..])) {
        let mut relabelled = live.clone();
        relabelled.labels[1] = labels;
        for mut gate in [live.spec().approved(), live.spec().edit_workloads("- {", "# {").approved()] {
            prop_assert_eq!(review(&mut gate, &relabelled.spec()).held, []);
        }

        // Nor do the labels of one pod change what another may call.
        let before = live.data();
        let after = relabelled.data();
        for call in CALLS.iter().filter(|call| call.host().is_some()) {
            prop_assert_eq!(access(&before, call), access(&after, call), "{:?}", call);
        }
    }
}
