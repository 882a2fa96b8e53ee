//! Separates the revocations in a proposal from its held changes.
//!
//! A held rule keeps the approved form that has its ID. That form may allow more than the author still wants: the rule
//! may be held only because its destination now resolves differently, or it may have inherited the ID of a deleted
//! rule. So each held rule is first replaced:
//!
//! | The held rule | Replacement |
//! |---|---|
//! | Fits within an approved form, given that form's destination | The rule with that destination |
//! | Only widens the form with its ID, or has the same callers and destination | That form |
//! | Any other | None |

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use serde_json::{Value, json};

use super::budget::Budget;
use super::grant::Grant;
use super::{scope, widening};
use crate::rules::{Declaration, Destination, ObjectId};

type FormsById<'a> = HashMap<&'a ObjectId, &'a Arc<Grant>>;

/// The forms in force that are no longer proposed. Each can pass its destination to one renamed rule.
struct Outgoing<'a> {
    by_origin: HashMap<Option<&'a str>, VecDeque<&'a Grant>>,
    budget: Budget<'a>,
}

/// Returns `proposed` with its held rules replaced. `published` are the rules that a review would put in force.
pub(super) fn replace_held(
    in_force: &[Arc<Grant>],
    proposed: &[Arc<Grant>],
    published: &[Arc<Grant>],
) -> Vec<Arc<Grant>> {
    let mut outgoing = Outgoing::new(in_force, proposed);
    let in_force = by_id(in_force);
    let published = by_id(published);

    let mut rules = Vec::with_capacity(proposed.len());
    for grant in proposed {
        if has_form(&published, grant) || has_form(&in_force, grant) {
            rules.push(Arc::clone(grant));
            continue;
        }

        let previous = in_force.get(&grant.id).copied();
        if let Some(previous) = previous
            && let Some(narrowed) = fit_within(grant, previous)
        {
            outgoing.remove(previous);
            rules.push(narrowed);
        } else if let Some(renamed) = outgoing.claim(grant) {
            rules.push(renamed);
        } else if let Some(previous) = previous.filter(|previous| may_keep(grant, previous)) {
            rules.push(Arc::clone(previous));
        }
    }

    rules
}

impl<'a> Outgoing<'a> {
    fn new(in_force: &'a [Arc<Grant>], proposed: &[Arc<Grant>]) -> Self {
        let proposed = by_id(proposed);
        let mut by_origin: HashMap<_, VecDeque<&Grant>> = HashMap::new();
        for form in in_force.iter().filter(|form| !has_form(&proposed, form)) {
            by_origin.entry(form.declaration.origin.as_deref()).or_default().push_back(form);
        }

        Self { by_origin, budget: Budget::new(in_force.iter().map(|form| &**form)) }
    }

    fn remove(&mut self, form: &'a Grant) {
        if let Some(forms) = self.by_origin.get_mut(&form.declaration.origin.as_deref())
            && let Some(index) = forms.iter().position(|other| other.id == form.id)
        {
            forms.remove(index);
        }
    }

    /// Removes the first form that `grant` fits within, and returns `grant` with its destination. Finds nothing once
    /// the budget is spent.
    fn claim(&mut self, grant: &'a Arc<Grant>) -> Option<Arc<Grant>> {
        let forms = self.by_origin.get_mut(&grant.declaration.origin.as_deref())?;
        let affordable = forms.iter().take_while(|form| self.budget.spend_on_rewrite(grant, form));
        let (index, fitted) =
            affordable.enumerate().find_map(|(index, form)| Some((index, fit_within(grant, form)?)))?;

        forms.remove(index);
        Some(fitted)
    }
}

fn by_id(forms: &[Arc<Grant>]) -> FormsById<'_> {
    forms.iter().map(|form| (&form.id, form)).collect()
}

fn has_form(forms: &FormsById<'_>, grant: &Grant) -> bool {
    forms.get(&grant.id).is_some_and(|form| form.declaration.source == grant.declaration.source)
}

/// Returns `grant` with the destination of `approved`, if it then allows nothing more.
fn fit_within(grant: &Arc<Grant>, approved: &Grant) -> Option<Arc<Grant>> {
    if !scope::source_covers(&approved.rule.from, &grant.rule.from) {
        return None;
    }

    let fitted = with_destination_of(grant, approved)?;
    let is_covered = scope::covers(&approved.rule, &fitted.rule);
    (is_covered && widening::risks(&fitted, &[approved], &[approved]).is_empty()).then_some(fitted)
}

/// Returns whether `previous` may stay in force while `grant` is held.
fn may_keep(grant: &Arc<Grant>, previous: &Grant) -> bool {
    let new = &grant.rule;
    let old = &previous.rule;
    let is_same_pair = grant.declaration.origin == previous.declaration.origin
        && new.peer_tenant == old.peer_tenant
        && new.from == old.from
        && new.to == old.to
        && new.aliases == old.aliases
        && new.port_numbers == old.port_numbers;
    if is_same_pair {
        return true;
    }

    let Some(wider) = with_destination_of(grant, previous) else { return false };
    scope::covers(&wider.rule, old) && widening::risks(previous, &[&wider], &[]).is_empty()
}

/// Returns `grant` as if its destination still resolved as it did for `approved`, or `None` if that is invalid.
fn with_destination_of(grant: &Arc<Grant>, approved: &Grant) -> Option<Arc<Grant>> {
    let mut source: Value = serde_json::from_str(&grant.declaration.source).ok()?;
    let rule = source.pointer_mut("/rules/0")?.as_object_mut()?;

    if resolves_alike(grant, approved) {
        let old: Value = serde_json::from_str(&approved.declaration.source).ok()?;
        for key in ["to", "tls"] {
            match old.pointer("/rules/0")?.get(key) {
                Some(value) => rule.insert(key.to_owned(), value.clone()),
                None => rule.remove(key),
            };
        }
    } else if let (Some(new), Some(old)) = (&grant.rule.port_numbers, &approved.rule.port_numbers) {
        let to = rule.get_mut("to")?.as_object_mut()?;
        to.insert("port_numbers".to_owned(), json!(new & old));
    } else {
        return Some(Arc::clone(grant));
    }

    source.sort_all_objects();
    Grant::restore(Declaration { source: source.to_string(), ..grant.declaration.clone() })
}

/// Returns whether `grant` would have received the `to` and `tls` of `approved` when that was resolved.
fn resolves_alike(grant: &Grant, approved: &Grant) -> bool {
    // The TLS mode for a host also depends on whether requests are inspected.
    let is_host = matches!(approved.rule.to, Destination::External { .. });
    if is_host && grant.rule.entry.l4 != approved.rule.entry.l4 {
        return false;
    }

    grant.declaration.origin.is_some() && grant.declaration.origin == approved.declaration.origin
}
