//! `nova allow`.

use anyhow::{Context, ensure};
use nova_engine::explain::ForecastVerdict;
use nova_engine::input::Input;

use super::cluster::ClusterArgs;
use super::event::Event;
use super::log;
use super::manifest::{self, Manifest};
use super::proposal::{Proposal, Restriction, propose};
use super::why::{self, current_forecast, owner};
use crate::grant::{Destination, Grant, Scheme};
use crate::home::Home;
use crate::node;
use crate::output::{self, escape, say};
use crate::rules;
use crate::workload::Workload;

#[derive(clap::Args)]
pub(crate) struct AllowArgs {
    /// ID from `nova observe`, a prefix of it, or an x-nova-decision-id
    id: String,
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
    fn restriction(&self) -> Option<Restriction<'_>> {
        self.only.as_deref().map(|requests| Restriction { requests, is_plain_http: self.plain_http })
    }
}

/// Prints the Policy that allows a call in a cluster. It changes nothing.
pub(crate) fn allow_in_cluster(args: &AllowArgs) -> anyhow::Result<()> {
    ensure!(!args.yes, "in a cluster, nova only prints the Policy: omit --yes, and pipe it to `kubectl apply -f -`");
    let (_copy, logs, event) = args.cluster.find(&args.id)?;
    ensure!(event.is_failure() || event.text("verdict") == "would_deny", "{} was not denied", event.id());
    let manifest = manifest::propose(&event, &logs, args.restriction().as_ref());
    let Manifest { yaml, warnings } = manifest.with_context(|| format!("cannot allow {}", event.call()))?;
    warnings.iter().for_each(|warning| output::note(&format!("Warning: {}.", escape(warning))));
    output::print(&yaml)
}

pub(crate) fn allow(home: &Home, args: &AllowArgs) -> anyhow::Result<()> {
    let logs = log::open_all(home)?;
    let event = Event::find(&logs, &args.id)?;
    let (id, name) = (event.id(), escape(event.text("workload")));
    ensure!(event.is_failure(), "{id} was not denied");
    ensure!(
        !event.is_syscall(),
        "{id} is a system call, which no network rule allows. {}",
        why::profile_advice(&event)
    );
    let refusal = || format!("cannot allow {} (see `nova why {id}`)", event.call());
    let input =
        Input::from_audit_record(&event.0)?.context("it was rejected before any rule applied").with_context(refusal)?;
    let only = args.restriction();
    let proposal = propose(&event, &input, &logs, only.as_ref()).with_context(refusal)?;
    let Some(workload) = owner(home, &event)? else {
        say(&format!("{name} no longer exists. Add this flag to its next `nova run`:"))?;
        return describe(&proposal, &id);
    };
    if only.is_none() && current_forecast(home, &event, &input)?.verdict != ForecastVerdict::Deny {
        return say(&format!("Nothing to add: the rules already cover this call. See `nova why {id}`."));
    }
    let (changed, yaml) =
        rules::with_grant(&workload, &proposal.grant, &Workload::list(home)?).with_context(refusal)?;
    say(&format!("Grant for {name}:"))?;
    describe(&proposal, &id)?;
    output::print(&format!("It becomes:\n{yaml}"))?;
    if !args.yes {
        output::confirm("Allow?")?;
    }
    save(home, &event, &proposal.grant)?;
    let forecast = current_forecast(home, &event, &input)?;
    ensure!(
        forecast.verdict != ForecastVerdict::Deny,
        "the grant is active, but the call would still be denied ({}): see `nova why {id}`",
        forecast.reason
    );
    say("The grant is active.")?;
    let intercepted = rules::intercepted_hosts(&workload);
    if rules::intercepted_hosts(&changed).difference(&intercepted).next().is_some() {
        say(&format!(
            "nova now inspects HTTPS to this host with a new CA. Programs that are already running may not trust it \
             until you run `nova restart {name}`."
        ))?;
    }
    Ok(())
}

fn describe(Proposal { grant, warnings }: &Proposal, id: &str) -> anyhow::Result<()> {
    // Not wrapped, so that it can be pasted.
    output::print(&format!("  {}\n", escape(&rules::flag(grant))))?;
    let is_narrowable = matches!(grant.scheme, Scheme::Tcp | Scheme::Http) && grant.path.is_none();
    if is_narrowable && !matches!(grant.to, Destination::Workload(_)) {
        say(
            "Only the host and port of this call are known, so the grant covers every request to them. For HTTP, you \
             can narrow it:",
        )?;
        output::print(&format!("  nova allow {id} --only 'GET /path'\n"))?;
    } else if is_narrowable {
        say("The grant covers all traffic to this port. If it is exposed as http, you can narrow it with --only.")?;
    }
    warnings.iter().try_for_each(|warning| say(&format!("Warning: {warning}.")))
}

/// Adds the grant to the record, which may have changed during the prompt, and waits until it is in force.
fn save(home: &Home, event: &Event, grant: &Grant) -> anyhow::Result<()> {
    let lock = home.lock()?;
    let workload = owner(home, event)?.context("the workload has just been removed")?;
    rules::with_grant(&workload, grant, &Workload::list(home)?)?.0.save(home, &lock)?;
    node::apply(home, &lock)
}
