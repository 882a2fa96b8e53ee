//! SyscallProfiles: their review and signing, and the containers that they apply to.
//!
//! ```text
//! spec, Approvals --review--> status.signed --containers--> NodeConfig
//! ```
//!
//! Nodes receive only what the status already holds. Serials therefore keep rising across failovers, and the last
//! approved form needs no other store. Admission lets only the controller write that status.

mod containers;
mod review;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use kube::ResourceExt;
use nova_kube_api::names::workload_id;
use nova_kube_api::syscall_profile::{SyscallProfile, SyscallProfileStatus};

pub(crate) use self::containers::ProfileIndex;
use self::review::Review;
pub(crate) use self::review::{Reviewer, Verdicts, parse};
use crate::cache::{Objects, in_namespace};
use crate::memo::{Memo, input};
use crate::writes::{Write, ready_condition};

/// The last review of each SyscallProfile, by UID.
#[derive(Default)]
pub(crate) struct ProfileReviews(BTreeMap<String, Memo<Review>>);

impl ProfileReviews {
    /// Reviews the changed profiles of a namespace, and adds the status updates to `writes`. `unconfined` has a warning
    /// for each workload with an unconfined container.
    pub(crate) fn update(
        &mut self,
        profiles: &Objects<SyscallProfile>,
        namespace: &str,
        reviewer: &Reviewer<'_>,
        unconfined: &BTreeMap<String, String>,
        writes: &mut Vec<Write>,
    ) -> Verdicts {
        let index = ProfileIndex::new(profiles, namespace);

        let mut last = std::mem::take(&mut self.0);
        let mut verdicts = Verdicts::new();
        for profile in in_namespace(profiles, namespace) {
            let uid = profile.uid().unwrap_or_default();
            let spec = &profile.spec;
            let oldest = index.get(&spec.service_account, &spec.image).unwrap_or(profile);

            let approvals = reviewer.approvals.iter().copied().map(input);
            let inputs = [input(profile), input(oldest)].into_iter().chain(approvals);
            let mut memo = last.remove(&uid).unwrap_or_default();
            let review = memo.update(inputs.collect(), |_| Arc::new(reviewer.review(profile, oldest)));
            verdicts.extend(review.verdicts.clone());

            let warning = unconfined.get(&workload_id(&spec.service_account)).cloned();
            writes.extend(status_update(profile, &review.status, warning));
            self.0.insert(uid, memo);
        }

        verdicts
    }
}

fn status_update(profile: &SyscallProfile, reviewed: &SyscallProfileStatus, warning: Option<String>) -> Option<Write> {
    let unset = SyscallProfileStatus::default();
    let previous = profile.status.as_ref().unwrap_or(&unset);
    let is_active = reviewed.state == "Active";
    let ready = condition(profile, "Ready", is_active, &reviewed.state, &reviewed.message);
    let covered = match &warning {
        Some(warning) => condition(profile, "Covered", false, "Unconfined", warning),
        None => condition(profile, "Covered", true, "Confined", "no container of the ServiceAccount runs unconfined"),
    };

    let is_warning = is_active && warning.is_some();
    let status = SyscallProfileStatus {
        message: if is_warning { format!("warning: {}", covered.message) } else { ready.message.clone() },
        observed_generation: profile.metadata.generation.unwrap_or_default(),
        conditions: vec![ready.clone(), covered],
        ..reviewed.clone()
    };

    if status == *previous {
        return None;
    }
    Some(Write::status(profile, &status, &ready, &previous.conditions))
}

/// Builds the condition of type `name`, which keeps its transition time if its status is the same.
fn condition(profile: &SyscallProfile, name: &str, holds: bool, reason: &str, message: &str) -> Condition {
    let conditions = profile.status.iter().flat_map(|status| &status.conditions);
    let previous: Vec<_> = conditions.filter(|condition| condition.type_ == name).cloned().collect();
    Condition { type_: name.to_owned(), ..ready_condition(&profile.metadata, &previous, holds, reason, message) }
}
