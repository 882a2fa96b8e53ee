//! Warns of the rules and settings under which an app's plaintext can leave without the TLS that a rule adds.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use nova_daemon::report::Diagnostic;
use nova_engine::data::Specificity;
use nova_engine::transport::{HTTP_PORT, HTTPS_PORT};
use nova_model::TenantSettings;

use super::budget::Budget;
use super::grant::{Grant, Plaintext};
use super::plaintext::overrides;
use super::scope::{self, OverlapIndex, PairKey};
use crate::rules::{Declaration, Rule, Source};

/// Returns a warning for each rule that can forward the plaintext which is meant for a rule that adds TLS, for each such
/// rule of a tenant in audit mode, and for each rule for port 80 that one for port 443 hides.
///
/// The comparisons are limited like those of the change gate, so a tenant with hundreds of overlapping rules may get an
/// incomplete list.
pub fn plaintext_warnings(rules: &[Arc<Rule>], tenants: &BTreeMap<String, TenantSettings>) -> Vec<Diagnostic> {
    let outbound = rules.iter().filter(|rule| rule.to.tcp_port().is_some());
    let grants: Vec<_> = outbound.map(|rule| Grant::new(Arc::clone(rule), Declaration::default())).collect();
    let budget = Budget::new(grants.iter().map(Arc::as_ref));

    let others: Vec<_> = grants.iter().filter(|grant| may_conflict(grant)).collect();
    let index = OverlapIndex::new(others.iter().map(|grant| grant.index_entry()));
    let overlapping = |grant: &Grant| {
        let found = budget.overlapping(&index, grant, |_| 0).unwrap_or_default();
        found.into_iter().map(|other| others[other])
    };

    // Several rules for the paths of one host get one warning.
    let mut seen = HashSet::new();
    let mut secure_rules: Vec<_> = grants.iter().filter(|grant| grant.rule.adds_tls()).collect();
    secure_rules.retain(|grant| seen.insert((PairKey::new(&grant.rule), grant.rule.intercept)));

    let mut warnings = Vec::new();
    for secure in secure_rules {
        if secure.rule.to.tcp_port() == Some(HTTPS_PORT) {
            let plain_rules = overlapping(&secure.on_port(HTTP_PORT));
            warnings.extend(plain_rules.filter_map(|plain| port_80_warning(&secure.rule, &plain.rule)));
        }

        // The app of an intercepting rule uses TLS itself.
        if secure.rule.intercept {
            continue;
        }

        let plain_rules = overlapping(&after_relabelling(secure));
        warnings.extend(plain_rules.filter_map(|plain| same_port_warning(&secure.rule, plain)));

        if tenants.get(secure.rule.tenant.as_str()).is_some_and(|settings| settings.audit) {
            warnings.push(fallback_warning(&secure.rule, "the tenant's audit mode", "end audit mode"));
        }
    }

    warnings
}

fn may_conflict(grant: &Grant) -> bool {
    grant.plaintext() != Plaintext::Never || grant.rule.to.tcp_port() == Some(HTTP_PORT)
}

/// Returns `grant` for all the callers that its own may become.
fn after_relabelling(grant: &Arc<Grant>) -> Arc<Grant> {
    let Source::Labels(_) = &grant.rule.from else { return Arc::clone(grant) };

    let rule = Rule { from: Source::Labels(BTreeMap::new()), ..Rule::clone(&grant.rule) };
    Grant::new(Arc::new(rule), Declaration::default())
}

fn port_80_warning(secure: &Rule, plain: &Rule) -> Option<Diagnostic> {
    let host = secure.to.specificity();
    let secure_id = &secure.entry.id;
    let plain_id = &plain.entry.id;

    if plain.to.specificity() == host && host != Specificity::ANY_HOST {
        let message = format!(
            "rule {secure_id} adds TLS for this host on port 443, so its callers' calls to port 80 go there, and this \
             rule serves them only if that one is removed"
        );
        let remedy = "allow the requests that those callers need on port 443, and take them out of this rule";
        return Some(plain.diagnostic(message, remedy.to_owned()));
    }

    if secure.intercept || plain.adds_tls() {
        return None;
    }

    if overrides(plain, secure) {
        let message = format!("rule {plain_id} keeps calls to its hosts on port 80, where they get no TLS");
        return Some(
            secure.diagnostic(message, remedy(secure, &format!("remove rule {plain_id} unless that is intended"))),
        );
    }

    Some(fallback_warning(secure, &format!("rule {plain_id}"), &format!("narrow rule {plain_id}")))
}

fn same_port_warning(secure: &Rule, plain: &Grant) -> Option<Diagnostic> {
    let plain_id = &plain.rule.entry.id;
    let is_for_same_pods = scope::sources_overlap(&secure.from, &plain.rule.from);

    match plain.plaintext() {
        Plaintext::Always if is_for_same_pods => {
            let message = format!("rule {plain_id} has `tls: none`, so it can forward calls to this host without TLS");
            Some(secure.diagnostic(message, remedy(secure, &format!("narrow rule {plain_id}"))))
        }
        Plaintext::Always | Plaintext::UnlessTlsIsAdded => {
            Some(fallback_warning(secure, &format!("rule {plain_id}"), &format!("narrow rule {plain_id}")))
        }
        Plaintext::Never => None,
    }
}

fn fallback_warning(secure: &Rule, fallback: &str, alternative: &str) -> Diagnostic {
    let message =
        format!("if this rule is removed or stops selecting a pod, {fallback} forwards its calls without TLS");
    secure.diagnostic(message, remedy(secure, alternative))
}

fn remedy(secure: &Rule, alternative: &str) -> String {
    if secure.entry.l4 || secure.to.specificity() == Specificity::ANY_HOST {
        alternative.to_owned()
    } else {
        format!("set `tls: intercept` and call https://, or {alternative}")
    }
}
