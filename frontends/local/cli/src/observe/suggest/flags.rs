//! Groups the denied calls of a local workload into `--allow` flags.

use std::collections::BTreeMap;

use anyhow::{bail, ensure};
use nova_engine::engine::Policy;
use nova_engine::explain::{ForecastVerdict, forecast};
use nova_local::{names, rules};
use nova_local_api::{Destination, Grant, HTTP_PORT, HTTPS_PORT, Workload, WorkloadSpec};
use nova_local_client::network::KnownProxies;

use super::calls::{Call, CallLog};
use super::paths;
use super::report::Report;
use crate::observe::mcp;
use crate::observe::proposal::{self, Proposal};

/// Maximum number of flags. A longer list would not be read.
const MAX_FLAGS: usize = 100;

/// The additions that a workload needs.
pub(super) struct Suggestion {
    /// Shell-quoted flags of `nova run`.
    pub(super) flags: Vec<String>,
    /// The grants that they stand for.
    pub(super) grants: Vec<Grant>,
    pub(super) report: Report,
}

/// A workload, and the grants to add to it.
struct Draft {
    workload: Workload,
    /// The node's workloads, including this one.
    all: Vec<Workload>,
    is_removed: bool,
    proxies: KnownProxies,
    presets: BTreeMap<String, Vec<Grant>>,
    grants: Vec<Grant>,
}

/// Returns the flags that `workload` needs in addition to its own.
pub(super) fn suggest(
    workload: Workload,
    mut all: Vec<Workload>,
    proxies: KnownProxies,
    log: CallLog,
) -> anyhow::Result<Suggestion> {
    let is_removed = all.iter().all(|other| other.pod_uid != workload.pod_uid);
    all.retain(|other| other.name != workload.name);
    all.push(workload.clone());
    let mut draft = Draft { workload, all, is_removed, proxies, presets: BTreeMap::new(), grants: Vec::new() };

    let (mut calls, mut report) = log.finish();
    calls.retain(|call| !call.event.is_ignored_by(&draft.workload));

    let before = draft.compile()?;
    report.already_allowed = calls.extract_if(.., |call| call.had_rule() || allows(&before, call)).count();

    let results: Vec<_> = calls.iter().map(|call| draft.add(call, &mut report)).collect();
    let after = draft.compile()?;
    for (call, result) in calls.iter().zip(results) {
        match result {
            _ if allows(&after, call) => report.covered += 1,
            Ok(()) => report.add_uncovered(&call.event, "its grant conflicts with another".to_owned()),
            Err(error) => report.add_uncovered(&call.event, format!("{error:#}")),
        }
    }

    let presets = draft.presets.keys().map(|name| format!("--preset {name}"));
    let flags = presets.chain(draft.grants.iter().map(rules::flag)).collect();
    Ok(Suggestion { flags, grants: draft.added(), report })
}

/// Returns a workload without grants, in place of one that has been removed.
pub(super) fn stand_in(name: &str, pod_uid: &str) -> Workload {
    Workload::from(WorkloadSpec { name: name.to_owned(), pod_uid: pod_uid.to_owned(), ..WorkloadSpec::default() })
}

fn allows(policy: &Policy, call: &Call) -> bool {
    proposal::lacks_grant(&call.event)
        && forecast(policy, &call.input, call.event.network()).verdict != ForecastVerdict::Deny
}

impl Draft {
    fn add(&mut self, call: &Call, report: &mut Report) -> anyhow::Result<()> {
        call.check_routine()?;
        let mut proposal = proposal::propose(&call.event, &call.input, &[], None)?;
        let owner = if self.is_removed { None } else { Some(&self.workload) };
        proposal.localize(&call.event, owner, &self.proxies)?;
        proposal.resolve(&self.workload, &self.all);

        let Proposal { mut grant, preset, warnings } = proposal;
        self.check_destination(&grant)?;
        mcp::check_against_grants(&grant, &call.input, &self.workload)?;

        if let Some(preset) = preset {
            rules::added_rules(&self.granted(), &preset.grants, &self.all)?;
            self.presets.insert(preset.name, preset.grants);
            report.warnings.extend(warnings);
            return Ok(());
        }

        // With a secret, `DELETE /repos/1/2` must not lead to `DELETE /repos/*/*`.
        let has_secret = call.input.dest_host().is_some_and(|host| names::receives_secret(host, &self.workload));
        if !has_secret && let Some(path) = &mut grant.path {
            let (pattern, note) = paths::generalize(path);
            *path = pattern;
            report.notes.extend(note);
        }

        let has_same_path = |other: &Grant| Grant { methods: other.methods.clone(), ..grant.clone() } == *other;
        let existing =
            self.grants.iter().position(|other| has_same_path(other) || mcp::is_same_endpoint(&grant, other));
        ensure!(existing.is_some() || self.grants.len() < MAX_FLAGS, "there are too many flags; write a pattern");
        rules::added_rules(&self.granted(), std::slice::from_ref(&grant), &self.all)?;

        match existing {
            Some(index) => {
                let merged = &mut self.grants[index];
                merged.methods.extend(grant.methods);
                merged.tools.extend(grant.tools);
                merged.mcp_methods.extend(grant.mcp_methods);
            }
            None => self.grants.push(grant),
        }
        report.warnings.extend(warnings);
        Ok(())
    }

    /// Refuses the destinations that a reader of a long list cannot judge.
    fn check_destination(&self, grant: &Grant) -> anyhow::Result<()> {
        let is_web = matches!(grant.port, Some(HTTP_PORT | HTTPS_PORT));
        let kind = match &grant.to {
            // The server is known, and only a tool is new.
            _ if grant.is_mcp() => return Ok(()),
            to if to.is_host_alias() => "a port of this machine",
            Destination::Range(_) => "an IP address",
            Destination::Host(_) if self.proxies.is_in_use && !is_web => "this port behind a proxy",
            Destination::Host(_) | Destination::Workload(_) => return Ok(()),
        };
        bail!("{kind} needs its own `nova allow`")
    }

    fn added(&self) -> Vec<Grant> {
        self.presets.values().flatten().chain(&self.grants).cloned().collect()
    }

    fn granted(&self) -> Workload {
        let mut workload = self.workload.clone();
        workload.spec.grants.extend(self.added());
        workload
    }

    fn compile(&self) -> anyhow::Result<Policy> {
        let others = self.all.iter().filter(|other| other.name != self.workload.name);
        let all: Vec<_> = others.cloned().chain([self.granted()]).collect();
        Ok(rules::preview(&self.workload.name, &all)?)
    }
}
