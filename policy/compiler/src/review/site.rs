//! Reviews site modules. A new one can only deny more. The gate cannot compare Rego, so it holds every other change.

use nova_engine::data::SiteSources;
use nova_engine::site::MAX_SITE_MODULES;

use super::held::{Accepted, Held};
use super::risk::{Risk, RiskKind};

/// Updates `approved` and returns the held changes.
pub(super) fn step(approved: &mut SiteSources, proposed: &SiteSources, accepted: &Accepted) -> Vec<Held> {
    let mut held = Vec::new();
    let mut held_removal = None;

    for (name, before) in std::mem::take(approved) {
        let object = format!("site/{name}");
        let after = proposed.get(&name);
        if after == Some(&before) || accepted.contains(&object) {
            approved.extend(after.map(|after| (name, after.clone())));
            continue;
        }

        held.push(describe(&object, &before, after));
        approved.insert(name, before);
        if after.is_none() {
            held_removal = Some(object);
        }
    }

    for (name, text) in proposed {
        if approved.len() < MAX_SITE_MODULES {
            approved.entry(name.clone()).or_insert_with(|| text.clone());
        } else if !approved.contains_key(name) {
            // A bundle with more modules might not load, which would also stop revocations.
            let waiting = Held::new(&format!("site/{name}"), None, text.clone(), []);
            held.push(Held { waits_for: held_removal.clone(), ..waiting });
        }
    }

    held
}

fn describe(object: &str, before: &str, after: Option<&String>) -> Held {
    let (after, detail) = match after {
        Some(after) => (after.as_str(), "may allow calls that the module denies now"),
        None => ("(none)", "removes the module"),
    };
    Held::new(&object, Some(before.to_owned()), after.to_owned(), [Risk::new(RiskKind::SiteModuleChanged, detail)])
}
