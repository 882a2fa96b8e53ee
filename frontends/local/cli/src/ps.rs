//! `nova ps`.

use std::collections::HashMap;
use std::net::Ipv4Addr;

use anyhow::ensure;
use nova_agent::guest::Accel;
use nova_local::admin::Instance;
use nova_local::audit_budget;
use nova_local::home::Home;
use nova_local_api::{ExposedPort, LabelSelector, Labels, PublishedPort, State, Workload, WorkloadInfo};
use nova_local_client::OutOfMemoryError;
use nova_proto::admin::supervisor::{AuditBudgetView, EndpointView, Request};
use serde::Serialize;

use crate::{node, output, repo};

#[derive(clap::Args)]
pub(crate) struct PsArgs {
    /// Include workloads that have exited
    #[arg(short, long)]
    all: bool,
    /// Print only names
    #[arg(short, long, conflicts_with = "json")]
    quiet: bool,
    /// Print a JSON array
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    filter: FilterArgs,
}

#[derive(clap::Args)]
pub(crate) struct FilterArgs {
    /// Include only workloads that have this label
    #[arg(short, long, value_name = "label=KEY[=VALUE]", value_parser = parse_filter)]
    filter: Vec<LabelSelector>,
}

impl FilterArgs {
    pub(crate) fn selector(&self) -> anyhow::Result<LabelSelector> {
        let mut selector = LabelSelector::default();
        for (key, value) in self.filter.iter().flat_map(|filter| &filter.0) {
            let earlier = selector.0.insert(key.clone(), value.clone());
            ensure!(earlier.is_none(), "two filters name the label {key:?}, and all must match: remove one");
        }

        Ok(selector)
    }
}

fn parse_filter(text: &str) -> Result<LabelSelector, &'static str> {
    let label = text.strip_prefix("label=").ok_or("the only filter is label=KEY[=VALUE]")?;
    let required = match label.split_once('=') {
        Some((key, value)) => (key.to_owned(), Some(value.to_owned())),
        None => (label.to_owned(), None),
    };
    Ok(LabelSelector([required].into()))
}

/// An entry of `nova ps --json`.
#[derive(Serialize)]
struct Listing<'a> {
    #[serde(skip)]
    workload: &'a Workload,
    name: &'a str,
    id: &'a str,
    image: &'a str,
    image_id: Option<&'a str>,
    isolation: &'a str,
    /// `kvm` or `tcg`, while it has a microVM.
    accel: Option<Accel>,
    dedicated: bool,
    /// `recorded` or `enforced`, if its syscalls are supervised.
    syscalls: Option<&'a str>,
    labels: &'a Labels,
    created_at: u64,
    exposed: &'a [ExposedPort],
    published: &'a [PublishedPort],
    #[serde(flatten)]
    state: State,
    /// Whether it has failed after the kernel killed one of its processes for lack of memory.
    is_oom_killed: bool,
    /// Whether it was stopped by `--timeout`.
    is_timed_out: bool,
    /// Whether `--rm` has left it, because it had unfetched work.
    was_kept: bool,
    /// Restarts by its restart policy since it was last started by hand.
    restart_count: u32,
    /// A damaged file, or why its supervisor does not serve it.
    problem: Option<String>,
    /// The recent effects of its audit budget, if it runs and its supervisor responds.
    audit_budget: Option<AuditBudgetView>,
}

pub(crate) fn run(home: &Home, args: &PsArgs) -> anyhow::Result<()> {
    let workloads = node::local(home).list(&args.filter.selector()?)?;
    let mut listings: Vec<_> = workloads.iter().map(Listing::new).collect();
    if !args.all {
        // A failure stays visible until the user removes it.
        listings.retain(|it| {
            it.problem.is_some() || !matches!(it.state, State::Created | State::Exited { .. } | State::Stopped)
        });
    }

    if args.quiet {
        return output::print(&listings.iter().map(|listing| format!("{}\n", listing.name)).collect::<String>());
    }

    add_audit_budgets(home, &mut listings);
    if args.json {
        return output::print_json(&listings);
    }

    output::print(&output::table(["NAME", "IMAGE", "STATUS", "PORTS"], listings.iter().flat_map(Listing::rows)))?;
    for Listing { workload, name, state, is_oom_killed, is_timed_out, problem, audit_budget, .. } in &listings {
        match (state, problem) {
            (_, Some(error)) | (State::Failed { error } | State::Exited { error: Some(error), .. }, _) => {
                output::say(&format!("{name}: {error}"))?;
            }
            _ if *is_oom_killed => output::say(&OutOfMemoryError::new(workload).to_string())?,
            _ if *is_timed_out => output::say(&output::timed_out(workload))?,
            _ => {}
        }
        if workload.was_kept {
            output::say(&repo::describe_kept(name))?;
        }
        if let Some(effects) = audit_budget.and_then(describe_budget_effects) {
            let remedy = format!("to raise it, set {} and restart the node", audit_budget::VARIABLE);
            output::say(&format!("{name} has spent its audit budget, so {effects}; {remedy}"))?;
        }
    }

    Ok(())
}

/// Queries each supervisor of a running workload once.
fn add_audit_budgets(home: &Home, listings: &mut [Listing<'_>]) {
    let mut by_supervisor: HashMap<Option<&str>, Option<Vec<EndpointView>>> = HashMap::new();
    for listing in listings.iter_mut().filter(|listing| matches!(listing.state, State::Running { .. })) {
        let supervisor = by_supervisor.entry(listing.dedicated.then_some(listing.name));
        let endpoints =
            supervisor.or_insert_with(|| Instance::serving(home, listing.workload).query(&Request::Endpoints));

        let endpoint = endpoints.iter().flatten().find(|endpoint| endpoint.pod_uid == listing.id);
        listing.audit_budget = endpoint.map(|endpoint| endpoint.audit_budget);
    }
}

fn describe_budget_effects(budget: AuditBudgetView) -> Option<&'static str> {
    match (budget.is_summarized, budget.is_throttled) {
        (true, true) => Some("its repeated calls are summarized and the others are throttled"),
        (true, false) => Some("its repeated calls are summarized"),
        (false, true) => Some("its calls are throttled"),
        (false, false) => None,
    }
}

impl<'a> Listing<'a> {
    fn new(WorkloadInfo { workload, status }: &'a WorkloadInfo) -> Self {
        let syscalls = if workload.guest.record_syscalls { "recorded" } else { "enforced" };
        Self {
            workload,
            name: &workload.name,
            id: &workload.pod_uid,
            image: &workload.image_name,
            image_id: workload.guest.image.as_deref(),
            isolation: workload.runtime().into(),
            accel: status.is_emulated.map(|is_emulated| if is_emulated { Accel::Tcg } else { Accel::Kvm }),
            dedicated: workload.is_dedicated,
            syscalls: workload.is_supervised.then_some(syscalls),
            labels: &workload.labels,
            created_at: workload.created_at,
            exposed: &workload.exposed,
            published: &workload.published,
            is_oom_killed: status.is_oom_killed,
            is_timed_out: status.is_timed_out,
            was_kept: workload.was_kept,
            restart_count: status.restart_count,
            problem: workload.damage.clone().or_else(|| status.problem.clone()),
            state: status.state.clone(),
            audit_budget: None,
        }
    }

    /// Returns the workload's row. Further ports and details of the status continue below it.
    fn rows(&self) -> Vec<[String; 4]> {
        let published = self.published.iter().map(|PublishedPort { listen, target }| match listen.ip() {
            ip if ip == Ipv4Addr::LOCALHOST => format!("{}->{target}", listen.port()),
            _ => format!("{listen}->{target}"),
        });
        let ports = published.chain(self.exposed.iter().map(|port| port.port.to_string())).collect();

        let mut status = vec![describe(&self.state)];
        if self.is_oom_killed {
            status.push("out of memory".to_owned());
        }
        if self.is_timed_out {
            status.push("timed out".to_owned());
        }
        if self.accel == Some(Accel::Tcg) {
            status.push("emulated".to_owned());
        }
        if self.audit_budget.is_some_and(|budget| budget.is_summarized) {
            status.push("log summarized".to_owned());
        }
        if self.audit_budget.is_some_and(|budget| budget.is_throttled) {
            status.push("throttled".to_owned());
        }
        if self.restart_count > 0 {
            status.push(format!("restarts: {}", self.restart_count));
        }

        let columns: [Vec<String>; 4] = [vec![self.name.to_owned()], vec![self.image.to_owned()], status, ports];
        let row = |index: usize| columns.each_ref().map(|column| column.get(index).cloned().unwrap_or_default());
        (0..columns.iter().map(Vec::len).max().unwrap_or(0)).map(row).collect()
    }
}

pub(crate) fn describe(state: &State) -> String {
    match state {
        State::Created => "created".to_owned(),
        State::Starting => "starting".to_owned(),
        State::Running { started_at, is_healthy } => {
            let health = match is_healthy {
                Some(true) => " (healthy)",
                Some(false) => " (unhealthy)",
                None => "",
            };
            format!("up {}{health}", output::age(*started_at))
        }
        State::Restarting { exit_code: Some(exit_code) } => format!("restarting ({exit_code})"),
        State::Restarting { exit_code: None } => "restarting".to_owned(),
        State::Exited { exit_code, .. } => format!("exited ({exit_code})"),
        State::Stopped => "stopped".to_owned(),
        State::Failed { .. } => "failed".to_owned(),
    }
}
