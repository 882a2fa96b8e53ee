//! Groups the denied calls of a local workload into `--allow` flags.

use std::collections::BTreeSet;

use anyhow::ensure;
use nova_engine::engine::Policy;
use nova_engine::explain::{ForecastVerdict, forecast};
use nova_local::{bundle, rules};
use nova_proto::local::{Grant, Workload};

use super::calls::{Call, CallLog};
use super::paths;
use super::report::Report;
use crate::observe::proposal::{self, Proposal};

/// Maximum number of flags. A longer list would not be read.
const MAX_FLAGS: usize = 100;

/// A workload, and the grants to add to it.
struct Draft {
    workload: Workload,
    /// The node's workloads, including this one.
    all: Vec<Workload>,
    is_running: bool,
    grants: Vec<Grant>,
}

/// Returns the flags that `workload` needs in addition to its own.
pub(super) fn suggest(
    workload: Workload,
    mut all: Vec<Workload>,
    is_running: bool,
    log: CallLog,
) -> anyhow::Result<(Vec<String>, Report)> {
    all.retain(|other| other.name != workload.name);
    all.push(workload.clone());
    let mut draft = Draft { workload, all, is_running, grants: Vec::new() };

    let (mut calls, mut report) = log.finish();
    let before = draft.compile()?;
    report.already_allowed = calls.extract_if(.., |call| call.had_rule() || allows(&before, call)).count();

    let results: Vec<_> = calls.iter().map(|call| draft.add(call, &mut report.notes)).collect();
    let after = draft.compile()?;
    for (call, result) in calls.iter().zip(results) {
        match result {
            _ if allows(&after, call) => report.covered += 1,
            Ok(()) => report.add_uncovered(&call.event, "its grant conflicts with another".to_owned()),
            Err(error) => report.add_uncovered(&call.event, format!("{error:#}")),
        }
    }

    Ok((draft.grants.iter().map(rules::flag).collect(), report))
}

/// Returns a workload without grants, in place of one that has been removed.
pub(super) fn stand_in(name: &str, pod_uid: &str) -> Workload {
    Workload { name: name.to_owned(), pod_uid: pod_uid.to_owned(), ..Workload::default() }
}

fn allows(policy: &Policy, call: &Call) -> bool {
    proposal::lacks_grant(&call.event) && forecast(policy, &call.input, &call.event.0).verdict != ForecastVerdict::Deny
}

impl Draft {
    fn add(&mut self, call: &Call, notes: &mut BTreeSet<String>) -> anyhow::Result<()> {
        call.check_routine()?;
        let mut proposal = proposal::propose(&call.event, &call.input, &[], None)?;
        if !self.is_running {
            proposal.prefer_inspection(&call.event);
        }
        proposal.resolve(&self.workload, &self.all);

        let Proposal { mut grant, mut warnings } = proposal;
        if let Some(path) = &mut grant.path {
            let (pattern, note) = paths::generalize(path);
            *path = pattern;
            warnings.extend(note);
        }

        let has_same_path = |other: &Grant| Grant { methods: other.methods.clone(), ..grant.clone() } == *other;
        let existing = self.grants.iter().position(has_same_path);
        ensure!(existing.is_some() || self.grants.len() < MAX_FLAGS, "there are too many flags; write a pattern");
        rules::with_grant(&self.granted(), &grant, &self.all)?;

        match existing {
            Some(index) => self.grants[index].methods.extend(grant.methods),
            None => self.grants.push(grant),
        }
        notes.extend(warnings);
        Ok(())
    }

    fn granted(&self) -> Workload {
        let mut workload = self.workload.clone();
        workload.grants.extend_from_slice(&self.grants);
        workload
    }

    fn compile(&self) -> anyhow::Result<Policy> {
        let others = self.all.iter().filter(|other| other.name != self.workload.name);
        let all: Vec<_> = others.cloned().chain([self.granted()]).collect();
        bundle::preview(&self.workload.name, &all)
    }
}
