//! One form of a rule, and the requests and settings that it grants.

use std::sync::Arc;

use nova_engine::condition::RuleEntry;
use nova_engine::data::{Specificity, UpstreamTls};
use nova_engine::input::FilteredContent;
use nova_engine::transport::HTTP_PORT;

use super::risk::{Risk, RiskKind};
use super::scope::{self, CallerHash};
use crate::rules::pattern::Pattern;
use crate::rules::{self, Declaration, Destination, ObjectId, Rule, RuleSet};

/// A valid rule with its source. It is stored and compared as that source.
#[derive(Debug)]
pub(super) struct Grant {
    pub(super) id: ObjectId,
    pub(super) declaration: Declaration,
    pub(super) rule: Arc<Rule>,
    pub(super) paths: Vec<Pattern>,
    caller: CallerHash,
    has_references: bool,
}

/// An option of a rule that admits special requests.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct RequestOption {
    pub(super) key: &'static str,
    pub(super) risk: RiskKind,
}

/// The condition under which a rule to a host or an address range forwards an app's plaintext as it is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Plaintext {
    /// The rule adds TLS, or carries only the app's own.
    Never,
    /// No other rule adds TLS for the host and port.
    UnlessTlsIsAdded,
    /// The rule has `tls: none`.
    Always,
}

impl Grant {
    pub(super) fn new(rule: Arc<Rule>, declaration: Declaration) -> Arc<Self> {
        Arc::new(Self {
            id: rule.object_id(),
            paths: Pattern::all_of(&rule.entry),
            caller: CallerHash::new(&rule),
            has_references: rule.has_references(),
            declaration,
            rule,
        })
    }

    /// Parses a stored rule. Returns `None` if this release rejects it.
    pub(super) fn restore(declaration: Declaration) -> Option<Arc<Self>> {
        Some(Self::new(rules::restore([&declaration]).rules.rules.pop()?, declaration))
    }

    /// Returns this rule with another port of its external host or address range, for comparisons only.
    pub(super) fn on_port(&self, new_port: u16) -> Arc<Self> {
        let mut rule = Rule::clone(&self.rule);
        if let Destination::External { port, .. } | Destination::Cidr { port, .. } = &mut rule.to {
            *port = new_port;
        }

        Self::new(Arc::new(rule), Declaration::default())
    }

    /// Returns whether both forms are the same, apart from their location.
    pub(super) fn has_source_of(&self, other: &Self) -> bool {
        std::ptr::eq(self, other) || self.declaration.source == other.declaration.source
    }

    /// Returns this rule as an entry of an [`OverlapIndex`](super::scope::OverlapIndex).
    pub(super) fn index_entry(&self) -> (&Rule, CallerHash) {
        (&self.rule, self.caller)
    }

    /// Returns whether `definitions` has the credential and the external CAs of this rule, and they permit it.
    pub(super) fn is_permitted_by(&self, definitions: &RuleSet) -> bool {
        !self.has_references || definitions.permits(&self.rule)
    }

    pub(super) fn is_tool_rule(&self) -> bool {
        self.rule.entry.mcp.is_some()
    }

    /// Returns whether this rule allows every request body that the tools of `other`, if it has any, do.
    pub(super) fn covers_messages(&self, other: &Self) -> bool {
        !self.is_tool_rule() || (other.is_tool_rule() && other.messages_beyond(Some(self)).is_empty())
    }

    /// Returns a risk for each tool and method that this rule lists and `other` does not allow.
    pub(super) fn messages_beyond(&self, other: Option<&Self>) -> Vec<Risk> {
        let Some(own) = &self.rule.entry.mcp else { return Vec::new() };
        if other.is_some_and(|other| !other.is_tool_rule()) {
            return Vec::new();
        }

        let known = other.and_then(|other| other.rule.entry.mcp.as_ref());
        let mut risks = Vec::new();
        for tool in own.tools.keys().filter(|tool| known.is_none_or(|known| !known.allows_tool(tool))) {
            risks.push(Risk::new(RiskKind::McpWidened, format!("allows the tool {tool}")));
        }
        for method in own.methods.keys().filter(|method| known.is_none_or(|known| !known.allows_method(method))) {
            risks.push(Risk::new(RiskKind::McpWidened, format!("allows the MCP method {method}")));
        }

        risks
    }

    /// Returns whether the approval of this rule can extend to `other`. That of a wildcard does not extend to another
    /// rule with settings for the hosts below it.
    pub(super) fn vouches_for(&self, other: &Self) -> bool {
        let has_settings = other.has_references
            || other.tls_mode() != self.tls_mode()
            || other.rule.to.spiffe_id().is_some()
            || !other.rule.to.addresses().is_empty()
            || matches!(other.rule.to, Destination::External { via: Some(_), .. });
        let is_wider_host = self.rule.to.specificity() < other.rule.to.specificity();

        scope::covers(&self.rule, &other.rule) && (self.id == other.id || !(is_wider_host && has_settings))
    }

    /// Returns whether the rule neither adds nor requires TLS by default: it is for an address range, or forwards the
    /// app's own TLS to a host that is no wildcard.
    pub(super) fn is_named_passthrough(&self) -> bool {
        let is_named = self.rule.to.specificity() == Specificity::Exact;
        matches!(self.rule.to, Destination::Cidr { .. }) || (self.rule.tls == UpstreamTls::Passthrough && is_named)
    }

    pub(super) fn plaintext(&self) -> Plaintext {
        let is_tls_port = self.rule.to.tcp_port().is_some_and(|port| port != HTTP_PORT);

        match self.rule.tls {
            _ if self.is_named_passthrough() => Plaintext::UnlessTlsIsAdded,
            UpstreamTls::None | UpstreamTls::Optional => Plaintext::Always,
            UpstreamTls::Passthrough if is_tls_port => Plaintext::Never,
            UpstreamTls::Passthrough => Plaintext::UnlessTlsIsAdded,
            UpstreamTls::Originate => Plaintext::Never,
        }
    }

    /// Returns the methods, where `*` stands for all.
    pub(super) fn methods(&self) -> impl Iterator<Item = &str> {
        self.rule.entry.methods.keys().map(String::as_str).chain(self.rule.entry.l4.then_some("*"))
    }

    pub(super) fn has_method(&self, name: &str) -> bool {
        let entry = &self.rule.entry;
        entry.l4 || entry.methods.contains_key("*") || entry.methods.contains_key(name)
    }

    pub(super) fn covers_path(&self, path: &Pattern) -> bool {
        self.paths.iter().any(|own| own.covers(path))
    }

    /// Returns whether `others` together allow every method on every path of this rule.
    pub(super) fn is_granted_by(&self, others: &[&Self]) -> bool {
        self.paths.iter().all(|path| {
            let with_path: Vec<_> = others.iter().filter(|other| other.covers_path(path)).collect();
            self.methods().all(|method| with_path.iter().any(|other| other.has_method(method)))
        })
    }

    /// Returns whether the rule allows requests that it does not match.
    pub(super) fn audits(&self) -> bool {
        self.rule.entry.audits()
    }

    /// Returns the options that the rule sets.
    pub(super) fn options(&self) -> impl Iterator<Item = RequestOption> {
        // Exhaustive, so that a new condition does not compile until the review compares it.
        #[rustfmt::skip]
        let RuleEntry {
            upgrade, l4, encoded_slash, encoded_percent, empty_segments, literal_paths,
            id: _, rank: _, methods: _, exact: _, prefix: _, segs: _, segs_prefix: _,
            audit: _, credential: _, src: _, jwt: _, icmp: _, mcp: _, refuses: _, strict: _,
        } = &self.rule.entry;

        let option = |key, risk, is_set: bool| is_set.then_some(RequestOption { key, risk });
        let options = [
            option("upgrade", RiskKind::UpgradeAdded, *l4 || !upgrade.is_empty()),
            option("encoded_slash", RiskKind::EncodedSlashAdded, *encoded_slash),
            option("encoded_percent", RiskKind::EncodedPercentAdded, *encoded_percent),
            option("empty_segments", RiskKind::EmptySegmentsAdded, *empty_segments),
            option("literal_paths", RiskKind::LiteralPathsAdded, *literal_paths),
        ];
        options.into_iter().flatten()
    }

    /// Returns the privileges that this rule gives to a request and `other` does not. Losing one is not a risk, so
    /// that a credential can always be revoked.
    pub(super) fn privileges_beyond(&self, other: Option<&Self>) -> Vec<Risk> {
        let own = &self.rule.entry;
        let theirs = other.map(|other| &other.rule.entry);
        let mut risks = Vec::new();
        for name in self.rule.credentials() {
            if other.is_none_or(|other| other.rule.credentials().all(|known| known != name)) {
                risks.push(Risk::new(RiskKind::CredentialChanged, format!("sends credential {name}")));
            }
        }

        let rate = |entry: &RuleEntry| entry.icmp.as_ref().map(|icmp| icmp.rate_per_s);
        if let Some(own) = rate(own).filter(|own| Some(*own) > theirs.and_then(rate)) {
            risks.push(Risk::new(RiskKind::IcmpAdded, format!("sends {own} ICMP messages per second")));
        }

        let known = other.map(|other| other.rule.to.addresses()).unwrap_or_default();
        let added = self.rule.to.addresses().iter().filter(|range| !known.iter().any(|known| known.contains(*range)));
        risks.extend(added.map(|range| Risk::new(RiskKind::WiderRange, format!("the host may resolve to {range}"))));
        risks
    }

    /// Returns the ways in which this rule connects differently from `other`.
    pub(super) fn connection_changes(&self, other: &Self) -> Vec<Risk> {
        let mut risks = Vec::new();
        let mut compare = |kind, key, before: &str, after: &str| {
            if before != after {
                risks.push(Risk::new(kind, format!("{key} changes from {before} to {after}")));
            }
        };

        // Inspecting the requests of an app that may use its own TLS only narrows.
        let is_app_choice = other.rule.tls.passes_app_tls() && !self.rule.entry.l4;
        if let (Destination::External { ca, via, .. }, Destination::External { ca: old_ca, via: old_via, .. }) =
            (&self.rule.to, &other.rule.to)
        {
            compare(RiskKind::RouteChanged, "via", or_none(old_via.as_ref()), or_none(via.as_ref()));

            let is_stricter = other.rule.tls == UpstreamTls::Optional && self.rule.tls == UpstreamTls::Passthrough;
            if !is_app_choice && !is_stricter {
                compare(RiskKind::TlsChanged, "tls", other.tls_mode(), self.tls_mode());
            }

            let is_tls_only = other.rule.tls == UpstreamTls::Passthrough && other.plaintext() == Plaintext::Never;
            if is_tls_only && self.plaintext() != Plaintext::Never {
                compare(RiskKind::TlsChanged, "plaintext", "denied", "allowed");
            }

            if !is_app_choice || ca.is_some() {
                compare(RiskKind::CaChanged, "ca", or_none(old_ca.as_ref()), or_none(ca.as_ref()));
            }

            let id = self.rule.to.spiffe_id().map(ToString::to_string);
            let old_id = other.rule.to.spiffe_id().map(ToString::to_string);
            if !is_app_choice || id.is_some() {
                compare(RiskKind::TlsChanged, "spiffe_id", or_none(old_id.as_ref()), or_none(id.as_ref()));
            }

            if self.rule.sni_optional && !other.rule.sni_optional {
                compare(RiskKind::TlsChanged, "sni", "required", "optional");
            }

            if self.rule.app_credentials < other.rule.app_credentials {
                let before = other.rule.app_credentials.into();
                compare(RiskKind::FilterRelaxed, "app_credentials", before, self.rule.app_credentials.into());
            }
            if other.rule.entry.refuses(FilteredContent::GetBody) && !self.rule.entry.refuses(FilteredContent::GetBody)
            {
                compare(RiskKind::FilterRelaxed, "get_body", "deny", "allow");
            }
        } else if !self.rule.entry.l4 && !is_app_choice {
            compare(RiskKind::TlsChanged, "tls", other.tls_mode(), self.tls_mode());
        }

        risks
    }

    fn tls_mode(&self) -> &'static str {
        match self.rule.tls {
            _ if self.rule.intercept => "intercept",
            UpstreamTls::Originate => "originate",
            UpstreamTls::Passthrough => "passthrough",
            UpstreamTls::None | UpstreamTls::Optional => "none",
        }
    }
}

/// Returns the rules of `grants`.
pub(super) fn rules_of(grants: &[Arc<Grant>]) -> impl Iterator<Item = &Arc<Rule>> {
    grants.iter().map(|grant| &grant.rule)
}

fn or_none(name: Option<&String>) -> &str {
    name.map_or("(none)", String::as_str)
}

impl PartialEq for Grant {
    fn eq(&self, other: &Self) -> bool {
        self.declaration == other.declaration
    }
}

impl Eq for Grant {}

/// Stores a list of grants as their declarations. One that no longer parses is dropped, so it grants nothing.
pub(super) mod as_declarations {
    use serde::{Deserialize, Deserializer, Serializer};

    use super::{Arc, Declaration, Grant};

    pub(in crate::review) fn serialize<S: Serializer>(grants: &[Arc<Grant>], serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(grants.iter().map(|grant| &grant.declaration))
    }

    pub(in crate::review) fn deserialize<'de, D: Deserializer<'de>>(input: D) -> Result<Vec<Arc<Grant>>, D::Error> {
        Ok(Vec::<Declaration>::deserialize(input)?.into_iter().filter_map(Grant::restore).collect())
    }
}
