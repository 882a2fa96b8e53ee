//! `nova grants`, `nova revoke`, and `nova allow` with grants that the user has written.

use std::collections::BTreeSet;

use anyhow::{Context, bail, ensure};
use nova_local::home::Home;
use nova_local::shares::SharedPaths;
use nova_local::{grant, names, records, rules};
use nova_proto::local::{AddGrants, Destination, Grant, RevokeGrants, Scheme, Workload};

use super::{Preset, parse_allow};
use crate::{network, node, output};

#[derive(clap::Args)]
pub(crate) struct GrantsArgs {
    /// The workload
    name: String,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(clap::Args)]
pub(crate) struct RevokeArgs {
    /// The workload
    name: String,
    /// A grant from `nova grants`, or HOST[:PORT] for all grants to it
    #[arg(value_name = "GRANT", required_unless_present_any = ["preset", "all"])]
    grants: Vec<String>,
    /// Revoke the grants of a preset
    #[arg(long, value_name = "NAME|PATH", value_delimiter = ',')]
    preset: Vec<String>,
    /// Revoke all grants
    #[arg(long, conflicts_with_all = ["grants", "preset"])]
    all: bool,
}

/// `nova grants`.
pub(crate) fn list(home: &Home, args: &GrantsArgs) -> anyhow::Result<()> {
    let workload = records::find(home, &args.name)?;
    if args.json {
        return output::print_json(&workload.grants.iter().map(Grant::to_string).collect::<Vec<_>>());
    }

    output::print(&lines("", &workload.grants))
}

/// `nova allow NAME GRANT...`.
pub(crate) fn allow(home: &Home, name: &str, texts: &[String], presets: &[String]) -> anyhow::Result<()> {
    let all = records::list(home)?;
    let workload = records::find_in(home, &all, name)?;
    let shared = SharedPaths::load(home)?;

    let mut grants = Vec::new();
    for text in texts {
        grants.push(names::canonical(&parse_allow("grant", text)?, &workload, &all));
    }

    for name in presets {
        let preset = Preset::load(name, &workload, &shared)?;
        let remedy = "pass it to `nova run`, or allow only its grants";
        ensure!(
            !preset.adds_secret_to(&workload),
            "the preset {name} has a secret, which needs a new workload: {remedy}"
        );

        if !preset.ignored_hosts.iter().all(|host| workload.ignored_hosts.contains(host)) {
            output::note(&format!("nova: warning: --ignore-denied in {name} applies only to `nova run`"));
        }
        grants.extend(preset.grants);
    }

    for cause in grants.iter().filter_map(|grant| rules::inactive_cause(grant, &workload, &all)) {
        output::note(&format!("nova: warning: a grant has no effect yet: {cause}"));
    }

    add(home, &workload, &grants)?;
    network::warn_about_grants(home, &workload, &grants)?;
    output::print(&format!("Granted to {}:\n{}", workload.name, lines("  ", &grants)))
}

/// Adds grants, and waits until they are in force.
pub(crate) fn add(home: &Home, workload: &Workload, grants: &[Grant]) -> anyhow::Result<()> {
    let notes = node::client(home).call(AddGrants { id: workload.pod_uid.clone(), grants: grants.to_vec() })?;

    node::print_notes(notes);
    Ok(())
}

/// `nova revoke`.
pub(crate) fn revoke(home: &Home, args: &RevokeArgs) -> anyhow::Result<()> {
    let workload = records::find(home, &args.name)?;
    let revoked = args.select(home, &workload)?;
    if revoked.is_empty() {
        return output::say(&format!("{} has no grants.", workload.name));
    }

    check_tool_limits(&workload, &revoked)?;

    let notes = node::client(home).call(RevokeGrants { id: workload.pod_uid.clone(), grants: revoked.clone() })?;
    node::print_notes(notes);
    output::print(&format!("Revoked from {}:\n{}", workload.name, lines("  ", &revoked)))?;

    for warning in remaining_access(&workload, &revoked) {
        output::note(&format!("nova: warning: {warning}"));
    }
    Ok(())
}

impl RevokeArgs {
    /// Returns the grants to revoke. Fails if an argument matches none.
    fn select(&self, home: &Home, workload: &Workload) -> anyhow::Result<Vec<Grant>> {
        let Workload { name, grants, .. } = workload;
        let mut patterns = Vec::new();
        for text in &self.grants {
            let pattern = parse_pattern(text).with_context(|| format!("invalid grant {text:?}"))?;
            let is_known = grants.iter().any(|grant| matches(&pattern, grant));
            ensure!(is_known, "{name} has no grant {text:?}, so nothing was revoked: see `nova grants {name}`");

            patterns.push(pattern);
        }

        let mut listed = Vec::new();
        for preset in &self.preset {
            let found = Preset::load(preset, workload, &SharedPaths::load(home)?)?.grants;
            let is_known = grants.iter().any(|grant| found.contains(grant));
            ensure!(is_known, "{name} has no grant of {preset}, so nothing was revoked: see `nova grants {name}`");

            listed.extend(found);
        }

        let mut selected = grants.clone();
        selected.retain(|grant| self.all || listed.contains(grant) || patterns.iter().any(|it| matches(it, grant)));
        Ok(selected)
    }
}

/// Parses a grant, or a destination that would need a port to be one.
fn parse_pattern(text: &str) -> anyhow::Result<Grant> {
    match grant::parse_destination(text) {
        Ok(to) => Ok(Grant::new(Scheme::Tcp, to, None)),
        Err(_) => grant::parse(text),
    }
}

/// Returns whether `pattern` is `grant` itself, or its bare destination.
fn matches(pattern: &Grant, grant: &Grant) -> bool {
    let with_port = Grant::new(Scheme::Tcp, grant.to.clone(), grant.port);
    let without_port = Grant::new(Scheme::Tcp, grant.to.clone(), None);
    [grant, &with_port, &without_port].contains(&pattern)
}

/// Refuses to remove the last tool grant of a server if a grant that it displaces would then allow all tools. That is
/// usually the one that `--secret` implies. `'*'` carries no secret, and only causes a warning.
fn check_tool_limits(workload: &Workload, revoked: &[Grant]) -> anyhow::Result<()> {
    let kept: Vec<_> = workload.grants.iter().filter(|grant| !revoked.contains(grant)).collect();

    for limit in revoked.iter().filter(|grant| grant.is_mcp()) {
        let has_other_limit =
            kept.iter().any(|it| it.is_mcp() && it.to == limit.to && it.port == limit.port && it.path == limit.path);
        let wider = kept.iter().find(|it| !it.is_mcp() && !it.to.is_any_host() && overlaps(it, limit));

        if !has_other_limit && let Some(wider) = wider {
            bail!("nothing was revoked, because the grant '{wider}' could then allow every tool: revoke it too");
        }
    }
    Ok(())
}

/// Describes the wider grants under which the workload can still reach the destinations of `revoked`.
fn remaining_access(workload: &Workload, revoked: &[Grant]) -> BTreeSet<String> {
    let mut warnings = BTreeSet::new();
    for kept in workload.grants.iter().filter(|grant| !revoked.contains(grant)) {
        if let Some(grant) = revoked.iter().find(|grant| overlaps(kept, grant)) {
            warnings.insert(format!("the grant '{kept}' may still allow calls to {}", grant.to));
        }
    }

    warnings
}

fn overlaps(kept: &Grant, revoked: &Grant) -> bool {
    let has_destination = match (&kept.to, &revoked.to) {
        (to, Destination::Host(name)) => to.includes(name) || (to.is_any_host() && !revoked.to.is_host_alias()),
        (Destination::Range(wider), Destination::Range(range)) => wider.contains(range),
        (first, second) => first == second,
    };

    let has_port = kept.port.is_none() || revoked.port.is_none() || kept.port == revoked.port;
    let prefix = kept.path.as_deref().unwrap_or_default().split('*').next().unwrap_or_default();
    let has_path = revoked.path.as_ref().is_none_or(|path| path.starts_with(prefix.trim_end_matches('/')));
    has_destination && has_port && has_path
}

/// Formats one grant per line. Lines are not wrapped, so that they can be pasted.
pub(crate) fn lines(indent: &str, grants: &[Grant]) -> String {
    grants.iter().flat_map(|grant| [indent.to_owned(), output::escape(&grant.to_string()), "\n".to_owned()]).collect()
}
