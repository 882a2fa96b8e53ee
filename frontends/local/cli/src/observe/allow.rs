//! `nova allow`.

use anyhow::{Context, ensure};
use nova_audit::Verdict;
use nova_daemon::audit::LogReader;
use nova_engine::explain::ForecastVerdict;
use nova_engine::input::Input;
use nova_local::home::Home;
use nova_local::{records, rules};
use nova_local_api::{Destination, Grant, GrantOption, HTTPS_PORT, Scheme};

use super::cluster::ClusterArgs;
use super::event::Event;
use super::log;
use super::manifest::{self, Manifest};
use super::proposal::{Proposal, Restriction};
use super::suggest;
use super::why::{self, current_forecast, local_proposal, owner};
use crate::output::{self, escape};
use crate::rules::{manage, yaml};

#[derive(clap::Args)]
#[command(override_usage = "nova allow [OPTIONS] ID\n       nova allow NAME [GRANT]... [--preset NAME|PATH]\n       \
                            nova allow --all NAME")]
pub(crate) struct AllowArgs {
    /// The ID of a denied call, from `nova observe` or x-nova-decision-id, or a workload
    #[arg(value_name = "ID|NAME")]
    target: String,
    /// Grants to add to the workload, as for `nova run --allow`
    #[arg(value_name = "GRANT", conflicts_with_all = ["only", "all"])]
    grants: Vec<String>,
    /// Add the grants of a preset to the workload
    #[arg(long, value_name = "NAME|PATH", value_delimiter = ',', conflicts_with_all = ["only", "all"])]
    preset: Vec<String>,
    /// Add everything that `nova suggest` prints for the workload
    #[arg(long, conflicts_with = "only")]
    all: bool,
    /// Allow only these requests, such as 'GET,POST /v1/**'
    #[arg(long, value_name = "METHODS PATH")]
    only: Option<String>,
    /// With --only: the host serves HTTP without TLS, on a port other than 80
    #[arg(long, requires = "only")]
    plain_http: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    pub(crate) cluster: ClusterArgs,
}

impl AllowArgs {
    fn has_grants(&self) -> bool {
        !self.grants.is_empty() || !self.preset.is_empty()
    }

    fn restriction(&self) -> Option<Restriction<'_>> {
        self.only.as_deref().map(|requests| Restriction { requests, is_plain_http: self.plain_http })
    }
}

/// Prints the Policy that allows a call in a cluster. It changes nothing.
pub(crate) fn allow_in_cluster(args: &AllowArgs) -> anyhow::Result<()> {
    ensure!(!args.all && !args.has_grants(), "in a cluster, give the ID of one call, or use `nova suggest`");
    ensure!(!args.yes, "in a cluster, nova only prints the Policy: omit --yes, and pipe it to `kubectl apply -f -`");

    let (copy, logs, event) = args.cluster.find(&args.target)?;
    copy.check_origin(&event)?;
    ensure!(event.is_failure() || event.verdict() == Some(Verdict::WouldDeny), "{} was not denied", event.id());

    let manifest = manifest::propose(&event, &logs, args.restriction().as_ref());
    let Manifest { yaml, warnings } = manifest.with_context(|| format!("cannot allow {}", event.call()))?;
    for warning in &warnings {
        output::note(&format!("Warning: {}.", escape(warning)));
    }

    output::print(&yaml)
}

pub(crate) fn allow(home: &Home, args: &AllowArgs) -> anyhow::Result<()> {
    let target = &args.target;
    if args.all {
        return suggest::allow_all(home, target, args.yes);
    }
    if args.has_grants() {
        return manage::allow(home, target, &args.grants, &args.preset);
    }

    // A name such as `db` is also the prefix of an ID.
    ensure!(
        records::lookup(home, target)?.is_none(),
        "{target} is a workload: add a grant, or allow its denied calls with `nova allow --all {target}`"
    );

    let logs = log::open_flushed(home)?;
    let event = Event::find(&logs, target)?;

    let (text, pending) = plan(home, &logs, &event, args.restriction().as_ref())?;
    output::print(&text)?;
    let Some(pending) = pending else { return Ok(()) };

    if !args.yes {
        output::confirm("Allow?")?;
    }

    let message = pending.apply(home)?;
    output::print(&message)
}

/// A grant for one denial that awaits the user's confirmation.
pub(super) struct PendingGrant {
    event: Event,
    input: Input,
    grants: Vec<Grant>,
}

/// Describes the grant that allows a denied call, and returns it if it can be added. Changes nothing.
pub(super) fn plan(
    home: &Home,
    logs: &[LogReader],
    event: &Event,
    only: Option<&Restriction<'_>>,
) -> anyhow::Result<(String, Option<PendingGrant>)> {
    let id = event.id();
    let name = escape(event.workload());
    ensure!(event.is_failure(), "{id} was not denied");
    ensure!(!event.is_syscall(), "{id} is a system call, which no network rule allows. {}", why::profile_advice(event));

    let refusal = || format!("cannot allow {} (see `nova why {id}`)", event.call());
    let input = event.input()?;
    let input = input.context("it was rejected before any rule applied").with_context(refusal)?;
    let mut proposal = local_proposal(home, event, &input, logs, only).with_context(refusal)?;
    let Some(workload) = owner(home, event)? else {
        let advice = why::advise_without_owner(event, Some(&proposal));
        return Ok((paragraph(&advice) + &describe(&proposal, &id), None));
    };

    if only.is_none() && current_forecast(home, event, &input)?.verdict != ForecastVerdict::Deny {
        let text = format!("Nothing to add: the rules already cover this call. See `nova why {id}`.");
        return Ok((paragraph(&text), None));
    }

    let workloads = records::list(home)?;
    proposal.resolve(&workload, &workloads);
    let added = rules::added_rules(&workload, proposal.grants(), &workloads).with_context(refusal)?;

    let mut text = format!("Grant for {name}:\n{}", describe(&proposal, &id));
    if proposal.preset.is_none() {
        text += &format!("It becomes:\n{}", yaml::items(&added));
    }
    Ok((text, Some(PendingGrant { event: event.clone(), input, grants: proposal.grants().to_vec() })))
}

impl PendingGrant {
    /// Puts the grant in force, and returns a message for the user.
    pub(super) fn apply(&self, home: &Home) -> anyhow::Result<String> {
        let workload = owner(home, &self.event)?.context("the workload has just been removed")?;
        manage::add(home, &workload, &self.grants)?;

        let forecast = current_forecast(home, &self.event, &self.input)?;
        ensure!(
            forecast.verdict != ForecastVerdict::Deny,
            "the grant is active, but the call would still be denied ({}): see `nova why {}`",
            forecast.reason,
            self.event.id()
        );

        Ok(paragraph("The grant is active."))
    }
}

fn describe(proposal: &Proposal, id: &str) -> String {
    // Not wrapped, so that it can be pasted.
    let mut text = format!("  {}\n", escape(&proposal.flag()));
    match &proposal.preset {
        Some(preset) => text += &format!("It allows:\n{}", manage::lines("  ", &preset.grants)),
        None => text += &describe_scope(&proposal.grant, id),
    }

    text.extend(proposal.describe_warnings().lines().map(paragraph));
    text
}

/// Explains a grant that allows more than the denied call.
fn describe_scope(grant: &Grant, id: &str) -> String {
    let mut text = String::new();
    let is_narrowable = matches!(grant.scheme, Scheme::Tcp | Scheme::Http | Scheme::Https) && grant.path.is_none();
    if is_narrowable && !matches!(grant.to, Destination::Workload(_)) {
        text += &paragraph(
            "Only the host and port of this call are known, so the grant covers every request to them. For HTTP, you \
             can narrow it:",
        );
        text += &format!("  nova allow {id} --only 'GET /path'\n");
    } else if is_narrowable {
        text += &paragraph(
            "The grant covers all traffic to this port. If it is exposed as http, you can narrow it with --only.",
        );
    }

    if grant.options.contains(&GrantOption::Inspect) {
        text += &paragraph("An app that pins certificates or presents its own needs the flag without `inspect`.");
    } else if grant.scheme == Scheme::Tcp && grant.port == Some(HTTPS_PORT) && matches!(grant.to, Destination::Host(_))
    {
        text += &paragraph("Without --only, requests are not logged, and can reach other sites behind the same CDN.");
    }

    text
}

fn paragraph(text: &str) -> String {
    output::wrap(text) + "\n"
}
