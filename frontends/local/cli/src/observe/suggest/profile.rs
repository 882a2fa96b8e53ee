//! `nova profile propose`: prints the SyscallProfile that a cluster's recordings or denials call for.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, bail, ensure};
use nova_audit::{Record, SyscallKind, SyscallRecord, Verdict};
use nova_model::service_account::workload_id;
use nova_profile::{Change, Profile, Proposal, ProposalOptions, Role};
use nova_proto::ids::ImageDigest;
use serde_json::{Value, json};

use super::record_log::RecordLog;
use super::{fetch, report};
use crate::kubectl::{Kubectl, text};
use crate::observe::cluster::NOVA_NAMESPACE;
use crate::observe::event::Event;
use crate::output;
use crate::profile_review::{additions, describe, section};

/// Maximum records that are kept of each workload. A recording has a few hundred.
const MAX_RECORDS: usize = 100_000;

#[derive(clap::Args)]
pub(crate) struct ProposeArgs {
    /// The container's image, as NAME@sha256:... or as its digest
    #[arg(value_parser = parse_digest)]
    image: ImageDigest,
    /// The pods' ServiceAccount [default: the only one that has run the image]
    #[arg(long, value_name = "NAME")]
    service_account: Option<String>,
    /// Print the review too, as JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    kubectl: Kubectl,
    /// Namespace that nova is installed in
    #[arg(long, value_name = "NAMESPACE", default_value = NOVA_NAMESPACE)]
    nova_namespace: String,
}

/// The recorded and denied syscalls of one image.
struct SyscallLog {
    image: ImageDigest,
    by_workload: BTreeMap<String, Vec<SyscallRecord>>,
    gaps: BTreeSet<String>,
    /// Whether a node's recordings could not be read. Events have only denials.
    is_unreadable: bool,
}

/// The pods that a profile is for.
struct Target<'a> {
    namespace: &'a str,
    account: &'a str,
    /// Their SyscallProfile, if they have one.
    existing: Option<&'a Value>,
}

/// A SyscallProfile, and what its reviewer should know.
struct ProposedProfile {
    object: Value,
    /// The permissions beyond the profile in force.
    changes: Vec<Change>,
    skipped: BTreeSet<String>,
    warnings: Vec<String>,
}

/// `nova profile propose`.
pub(crate) fn propose_profile(args: &ProposeArgs) -> anyhow::Result<()> {
    let kubectl = &args.kubectl;
    let namespace = kubectl.current_namespace()?;
    let mut profiles = kubectl.list(&["syscallprofiles.nova.io", "--namespace", &namespace])?;
    profiles.retain(|profile| profile["spec"]["image"] == args.image.as_str());

    let mut log = SyscallLog::new(args.image.clone());
    fetch::records(kubectl, &namespace, &args.nova_namespace, &mut log)?;

    let account = match &args.service_account {
        Some(account) => account.clone(),
        None => {
            let accounts = kubectl.list(&["serviceaccounts", "--namespace", &namespace])?;
            only_account(&log, &profiles, &accounts)?.ok_or_else(|| log.no_recording(&namespace))?
        }
    };

    // Of several profiles, the oldest applies.
    let own = profiles.iter().filter(|profile| profile["spec"]["serviceAccount"] == account);
    let existing = own.min_by_key(|profile| text(profile, "/metadata/creationTimestamp"));

    let proposed = propose(&Target { namespace: &namespace, account: &account, existing }, &log)?;
    if args.json {
        return report::print_json(&proposed.to_json());
    }

    report::print_json(&proposed.object)?;
    output::note(proposed.review().trim_end());
    Ok(())
}

fn only_account(log: &SyscallLog, profiles: &[Value], accounts: &[Value]) -> anyhow::Result<Option<String>> {
    let names = accounts.iter().map(|account| text(account, "/metadata/name"));
    let mut candidates: BTreeSet<_> = names.filter(|name| log.has_calls_of(&workload_id(name))).collect();
    candidates.extend(profiles.iter().map(|profile| text(profile, "/spec/serviceAccount")));

    match Vec::from_iter(candidates)[..] {
        [] => Ok(None),
        [only] => Ok(Some(only.to_owned())),
        ref several => bail!("pass --service-account with one of: {}", output::escape(&several.join(", "))),
    }
}

fn propose(target: &Target<'_>, log: &SyscallLog) -> anyhow::Result<ProposedProfile> {
    let workload = workload_id(target.account);
    let in_force = target.existing.map(profile_in_force).transpose()?;
    let written = target.existing.zip(in_force.as_ref()).map(|(object, in_force)| written_profile(object, in_force));
    let written = written.transpose()?;

    let lines = log.select(&workload, in_force.as_ref());
    let Proposal { profile, skipped, mut warnings } = match written {
        Some(profile) if lines.is_empty() => Proposal { profile, skipped: BTreeSet::new(), warnings: Vec::new() },
        None if lines.is_empty() => return Err(log.no_recording(target.namespace)),
        from => {
            let tenant = Some(target.namespace.parse()?);
            let options = ProposalOptions { tenant, workload: workload.parse()?, image: Some(log.image.clone()), from };
            nova_profile::propose(&lines.join("\n"), options)?
        }
    };

    warnings.extend(log.gaps.iter().cloned());
    if log.has_dropped_calls(&workload) {
        warnings.push("some calls were not logged, because there were too many or the node was busy".to_owned());
    }

    let mut object: Value = serde_json::from_str(&nova_profile::export_kubernetes(&profile, target.account)?)?;
    object["metadata"]["namespace"] = json!(target.namespace);
    if let Some(existing) = target.existing {
        object["metadata"]["name"] = existing["metadata"]["name"].clone();
    }

    Ok(ProposedProfile { object, changes: additions(in_force.as_ref(), &profile), skipped, warnings })
}

/// Returns the signed form of a SyscallProfile. Only the controller can write the status that holds it.
fn profile_in_force(object: &Value) -> anyhow::Result<Profile> {
    let name = text(object, "/metadata/name");
    let signed = text(object, "/status/signed");
    ensure!(!signed.is_empty(), "SyscallProfile {name} is not in force yet: have it approved, or delete it");

    let file: Value = serde_json::from_str(signed)?;
    Ok(Profile::parse(file["profile"].to_string().as_bytes())?)
}

/// Returns the spec of a SyscallProfile, which may have a held change that must not be lost.
fn written_profile(object: &Value, in_force: &Profile) -> anyhow::Result<Profile> {
    let mut fields = json!(in_force);
    fields["seccomp"] = object["spec"]["seccomp"].clone();
    fields["nova"] = object["spec"]["nova"].clone();

    let parsed = Profile::parse(fields.to_string().as_bytes());
    parsed.with_context(|| format!("SyscallProfile {} is invalid", text(object, "/metadata/name")))
}

fn parse_digest(reference: &str) -> Result<ImageDigest, String> {
    let digest = reference.rsplit('@').next().unwrap_or_default();
    ImageDigest::new(digest).map_err(|_| "name the image by its digest, as in nginx@sha256:...".to_owned())
}

impl SyscallLog {
    fn new(image: ImageDigest) -> Self {
        Self { image, by_workload: BTreeMap::new(), gaps: BTreeSet::new(), is_unreadable: false }
    }

    fn records(&self, workload: &str) -> impl Iterator<Item = &SyscallRecord> {
        self.by_workload.get(workload).into_iter().flatten()
    }

    fn has_calls_of(&self, workload: &str) -> bool {
        self.records(workload).any(|record| record.event.kind == SyscallKind::Syscall)
    }

    fn has_dropped_calls(&self, workload: &str) -> bool {
        self.records(workload).any(|record| record.event.kind == SyscallKind::Dropped)
    }

    /// Returns the lines of the denials under the profile in force, or else those of the recordings.
    ///
    /// Older records would bring back what a reviewer has left out.
    fn select(&self, workload: &str, in_force: Option<&Profile>) -> Vec<String> {
        let hash = in_force.map(Profile::sha256);
        let is_selected = |record: &&SyscallRecord| match &hash {
            Some(hash) => record.event.profile == *hash && record.event.verdict == Verdict::Deny,
            // Only the records of the audit log have an ID.
            None => record.id.is_empty(),
        };

        let calls = self.records(workload).filter(|record| record.event.kind == SyscallKind::Syscall);
        calls.filter(is_selected).map(|record| json!(record).to_string()).collect()
    }

    fn no_recording(&self, namespace: &str) -> anyhow::Error {
        let is_recorded = |workload: &&str| !self.select(workload, None).is_empty();
        let recorded: Vec<_> = self.by_workload.keys().map(String::as_str).filter(is_recorded).collect();
        if !recorded.is_empty() {
            let recorded = output::escape(&recorded.join(", "));
            return anyhow::anyhow!("no recording of this ServiceAccount; the image was recorded for: {recorded}");
        }

        let gaps = section("\nIncomplete log", self.gaps.iter().cloned());
        if self.is_unreadable {
            return anyhow::anyhow!(
                "cannot read the nodes' recordings: that needs the rights to list NodeConfigs, and to list pods and \
                 create pods/exec in nova's namespace, so ask a cluster administrator to run this command{}",
                gaps.trim_end()
            );
        }

        anyhow::anyhow!(
            "no recording of this image in namespace {namespace}: only nova pods are recorded that name the image by \
             this digest, and that were created while the namespace had the label nova.io/record-syscalls=true{}",
            gaps.trim_end()
        )
    }
}

impl RecordLog for SyscallLog {
    const AGENT_OPTION: &'static str = "--syscalls";

    fn parse(&mut self, line: &str) -> Option<Event> {
        let event = Event::from_line(line);
        if event.is_none() {
            self.add_gap("records are truncated, damaged or from another release".to_owned());
        }
        event
    }

    fn add(&mut self, event: Event) {
        let Record::Syscall(record) = event.record() else { return };
        // A gap concerns the whole pod, and has no image.
        if record.image != self.image.as_str() && record.event.kind != SyscallKind::Dropped {
            return;
        }

        let records = self.by_workload.entry(record.workload.clone()).or_default();
        if records.len() < MAX_RECORDS {
            records.push(SyscallRecord::clone(record));
        } else {
            self.add_gap(format!("only {MAX_RECORDS} records of {:.63} were read", record.workload));
        }
    }

    fn mark_unreadable(&mut self) {
        self.is_unreadable = true;
    }

    fn gaps(&mut self) -> &mut BTreeSet<String> {
        &mut self.gaps
    }
}

impl ProposedProfile {
    fn approvers(&self) -> BTreeSet<Role> {
        self.changes.iter().filter_map(Change::role).collect()
    }

    fn review(&self) -> String {
        let mut text = if self.changes.is_empty() {
            "The profile in force permits all that can be added.\n".to_owned()
        } else {
            format!("Read this before you apply it: the pods chose these calls. It adds:\n{}", describe(&self.changes))
        };

        text += &section("Seen, but never permitted", self.skipped.iter().cloned());
        text += &section("Warnings", self.warnings.iter().map(|warning| warning.replace('\n', " ")));
        if self.approvers().contains(&Role::Security) {
            text += "If the cluster has approvers, the risks need a security approver.\n";
        }
        text
    }

    fn to_json(&self) -> Value {
        json!({
            "profile": self.object,
            "changes": self.changes,
            "approvers": self.approvers(),
            "skipped": self.skipped,
            "warnings": self.warnings,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::observe::tests::{to_event, with};

    const MKDIR: u32 = 83;
    const RMDIR: u32 = 84;
    const CHROOT: u32 = 161;

    fn image(digit: u8) -> ImageDigest {
        ImageDigest::new(format!("sha256:{digit:064}")).unwrap()
    }

    fn recorded(number: u32) -> Value {
        json!({
            "kind": "syscall", "tenant": "shop", "workload": "web", "image": image(1), "arch": "x86_64",
            "number": number, "registers": [0, 0, 0, 0, 0, 0], "verdict": "recorded", "reason": "recorded",
        })
    }

    fn denied(number: u32, profile: &str) -> Value {
        let fields = json!({"id": "a-1", "verdict": "deny", "reason": "call_not_listed", "profile": profile});
        with(recorded(number), &fields)
    }

    fn propose_from(records: &[Value], existing: Option<&Value>) -> anyhow::Result<ProposedProfile> {
        let mut log = SyscallLog::new(image(1));
        for record in records {
            log.add(to_event(record));
        }
        propose(&Target { namespace: "shop", account: "web", existing }, &log)
    }

    fn added(proposed: &ProposedProfile) -> Vec<&str> {
        let calls = proposed.changes.iter().map(|change| change.description.as_str());
        calls.filter(|call| ["mkdir", "rmdir", "chroot"].contains(call)).collect()
    }

    /// Returns the object as the controller leaves it, and the hash of its profile.
    fn activate(mut object: Value) -> (Value, String) {
        let identity = json!({"version": 1, "tenant": "shop", "workload": "web", "image": image(1), "serial": 7});
        let profile = with(identity, &json!({"seccomp": object["spec"]["seccomp"], "nova": object["spec"]["nova"]}));
        object["metadata"]["name"] = json!("reviewed");
        object["status"] = json!({"signed": json!({"profile": profile}).to_string()});

        (object, Profile::parse(profile.to_string().as_bytes()).unwrap().sha256())
    }

    #[test]
    fn first_profile_has_only_recorded_calls() {
        let other_image = with(recorded(RMDIR), &json!({"image": image(2)}));
        let proposed = propose_from(&[recorded(MKDIR), other_image, denied(CHROOT, "old")], None).unwrap();

        assert_eq!(added(&proposed), ["mkdir"]);
        assert_eq!(proposed.object["metadata"]["namespace"], "shop");
        assert!(propose_from(&[denied(CHROOT, "old")], None).is_err());
    }

    #[test]
    fn change_has_only_current_denials() {
        let (existing, hash) = activate(propose_from(&[recorded(MKDIR)], None).unwrap().object);
        let mut records = vec![recorded(RMDIR), denied(RMDIR, "old")];
        assert!(propose_from(&records, Some(&existing)).unwrap().changes.is_empty());

        records.push(denied(CHROOT, &hash));
        let proposed = propose_from(&records, Some(&existing)).unwrap();
        assert_eq!(added(&proposed), ["chroot"]);
        assert_eq!(proposed.object["metadata"]["name"], "reviewed");
        assert!(proposed.object.to_string().contains("mkdir") && proposed.review().contains("security approver"));
    }

    #[test]
    fn names_recorded_account() {
        let error = propose_from(&[with(recorded(MKDIR), &json!({"workload": "api"}))], None).err().unwrap();
        assert!(error.to_string().ends_with("recorded for: api"), "{error}");
    }

    #[test]
    fn warns_of_incomplete_recording() {
        let dropped = json!({"kind": "dropped", "tenant": "shop", "workload": "web", "reason": "unanswered"});
        let proposed = propose_from(&[recorded(MKDIR), dropped], None).unwrap();
        assert!(proposed.review().contains("some calls were not logged"));
    }
}
