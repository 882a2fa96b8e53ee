//! `nova grants`, `nova revoke`, and `nova allow` with grants that the user has written.

use anyhow::{Context, ensure};
use nova_local::home::Home;
use nova_local::shares::SharedPaths;
use nova_local::{grant, names, records, rules};
use nova_local_api::{AddGrants, Destination, Grant, Notes, RevokeGrants, Scheme, Workload, WorkloadSpec};
use nova_local_client::{Preset, network, parse_allow, secret};

use crate::{node, output};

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
    /// Revoke all grants, and the calls that its networks allow
    #[arg(long, conflicts_with_all = ["grants", "preset"])]
    all: bool,
}

/// The effect of `nova revoke`.
#[derive(Default)]
struct Revocation {
    revoked: Vec<Grant>,
    /// Replacements for the grants that lose only some of their tools.
    narrowed: Vec<Grant>,
}

/// `nova grants`.
pub(crate) fn list(home: &Home, args: &GrantsArgs) -> anyhow::Result<()> {
    let all = records::list(home)?;
    let workload = records::find_in(&all, &args.name)?;
    let peers: Vec<_> = all.iter().filter(|peer| workload.network_to(peer).is_some()).collect();
    if args.json {
        let implied = peers.iter().map(|peer| peer.short_name().to_owned());
        return output::print_json(&workload.grants.iter().map(Grant::to_string).chain(implied).collect::<Vec<_>>());
    }

    if workload.is_offline {
        output::print("# Its network is `none`, so it can have no grants\n")?;
    }

    for peer in peers {
        let network = output::escape(workload.network_to(peer).unwrap_or_default());
        let ports = grant::join(peer.offered_ports().map(|offered| offered.port), ", ");
        let ports = if ports.is_empty() { "no ports" } else { &ports };
        output::print(&format!("# Network {network} allows calls to {} ({ports})\n", peer.short_name()))?;
    }
    for secret in &workload.secrets {
        output::print(&format!("# Sends {}\n", secret::describe(secret)))?;
    }
    for note in unsent_secrets(&workload, &workload.grants) {
        output::print(&format!("# Note: {note}\n"))?;
    }
    output::print(&lines("", &workload.grants))
}

/// `nova allow NAME GRANT...`.
pub(crate) fn allow(home: &Home, name: &str, texts: &[String], presets: &[String]) -> anyhow::Result<()> {
    let all = records::list(home)?;
    let workload = records::find_in(&all, name)?;
    let shared = SharedPaths::load(home)?.with_mounts(&workload.guest.mounts);

    let mut grants = Vec::new();
    for text in texts {
        let is_preset = Preset::built_in(text).is_ok() && names::resolve(text, &workload, &all).is_none();
        ensure!(!is_preset, "there is no workload {text}: for the preset, write --preset {text}");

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
    network::warn_about_grants(&node::local(home), &workload, &grants)?;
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
    let Revocation { revoked, narrowed } = args.select(home, &workload)?;
    let has_networks = workload.networks.values().any(|membership| !membership.is_inbound_only);
    if revoked.is_empty() && !has_networks {
        return output::say(&format!("{} has no grants.", workload.name));
    }

    let kept: Vec<_> = workload.grants.iter().filter(|grant| !revoked.contains(grant)).chain(&narrowed).collect();

    // These come first, so that the remaining tools work throughout. Warnings would be about the grants they replace.
    if !narrowed.is_empty() {
        node::client(home).call(AddGrants { id: workload.pod_uid.clone(), grants: narrowed.clone() })?;
    }
    let call = RevokeGrants { id: workload.pod_uid.clone(), grants: revoked.clone(), networks: args.all };
    let mut notes = node::client(home).call(call)?;

    output::print(&format!("Revoked from {}:\n{}", workload.name, lines("  ", &revoked)))?;
    if has_networks && args.all {
        output::print("  the calls that its networks allowed\n")?;
    } else if has_networks && revoked.iter().any(|grant| matches!(grant.to, Destination::Workload(_))) {
        notes.push("warning: it may still call the workloads on its networks; --all ends that".to_owned());
    }
    if !narrowed.is_empty() {
        output::print(&format!("It keeps:\n{}", lines("  ", &narrowed)))?;
    }

    let known = unsent_secrets(&workload, &workload.grants);
    let remaining: Vec<_> = kept.iter().copied().cloned().collect();
    for note in unsent_secrets(&workload, &remaining).into_iter().filter(|note| !known.contains(note)) {
        notes.push(format!("warning: {note}"));
    }

    node::print_notes(notes);
    node::print_notes(remaining_access(&kept, &revoked));
    Ok(())
}

impl RevokeArgs {
    /// Fails if an argument matches no grant.
    fn select(&self, home: &Home, workload: &WorkloadSpec) -> anyhow::Result<Revocation> {
        let WorkloadSpec { name, grants, .. } = workload;
        let mut patterns = Vec::new();
        for text in &self.grants {
            let pattern = parse_pattern(text).with_context(|| format!("invalid grant {text:?}"))?;
            let is_known = grants.iter().any(|grant| matches(&pattern, grant));
            ensure!(is_known, "{name} has no grant {text:?}, so nothing was revoked: see `nova grants {name}`");

            patterns.push(pattern);
        }

        let mut listed = if self.all { grants.clone() } else { Vec::new() };
        for preset in &self.preset {
            let found = Preset::load(preset, workload, &SharedPaths::load(home)?)?.grants;
            let is_known = grants.iter().any(|grant| found.contains(grant));
            ensure!(is_known, "{name} has no grant of {preset}, so nothing was revoked: see `nova grants {name}`");

            listed.extend(found);
        }

        let mut revocation = Revocation::default();
        for grant in grants {
            if listed.contains(grant) {
                revocation.revoked.push(grant.clone());
            } else if patterns.iter().any(|pattern| matches(pattern, grant)) {
                revocation.revoked.push(grant.clone());
                revocation.narrowed.extend(remaining_tools(grant, &patterns));
            }
        }
        Ok(revocation)
    }
}

/// Parses a grant, or a destination that would need a port to be one.
fn parse_pattern(text: &str) -> anyhow::Result<Grant> {
    match grant::parse_destination(text) {
        Ok(to) => Ok(Grant::new(Scheme::Tcp, to, None)),
        Err(_) => Ok(grant::parse(text)?),
    }
}

/// Returns whether `pattern` is the bare destination of `grant`, or its URL with any of its tools. Options do not count.
fn matches(pattern: &Grant, grant: &Grant) -> bool {
    let has_destination = pattern.to == grant.to && (pattern.port.is_none() || pattern.port == grant.port);
    let has_url = pattern.scheme == Scheme::Tcp || (pattern.scheme == grant.scheme && pattern.path == grant.path);
    let has_methods = pattern.methods.is_empty() || pattern.methods == grant.methods;
    let has_tool = !pattern.tools.is_disjoint(&grant.tools) || !pattern.mcp_methods.is_disjoint(&grant.mcp_methods);

    has_destination && has_url && has_methods && (has_tool || !pattern.is_mcp())
}

fn remaining_tools(grant: &Grant, patterns: &[Grant]) -> Option<Grant> {
    let mut rest = grant.clone();
    for pattern in patterns.iter().filter(|pattern| matches(pattern, grant)) {
        rest.tools.retain(|tool| pattern.is_mcp() && !pattern.tools.contains(tool));
        rest.mcp_methods.retain(|method| pattern.is_mcp() && !pattern.mcp_methods.contains(method));
    }

    rest.is_mcp().then_some(rest)
}

/// Describes the hosts of secrets to which none of `grants` carries them.
fn unsent_secrets(workload: &Workload, grants: &[Grant]) -> Notes {
    let mut notes = Notes::new();
    for secret in &workload.secrets {
        for host in secret.hosts.iter().filter(|host| rules::plan::https_ports(grants, host).is_empty()) {
            notes.push(format!("{} is not sent to {host}, which no HTTPS grant names", secret.variable));
        }
    }

    notes
}

/// Warns of the wider grants under which the workload can still reach the destinations of `revoked`.
fn remaining_access(kept: &[&Grant], revoked: &[Grant]) -> Notes {
    let mut warnings = Notes::new();
    for wider in kept.iter().filter(|grant| !grant.is_mcp() || grant.tools.contains("*")) {
        if let Some(Grant { to, .. }) = revoked.iter().find(|grant| overlaps(wider, grant)) {
            warnings.push(format!("warning: the grant '{wider}' may still allow calls to {to}"));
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
