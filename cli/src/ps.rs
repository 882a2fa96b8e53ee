//! `nova ps`.

use std::net::Ipv4Addr;

use nova_agent::admin::NodeStatus;
use nova_agent::guest::Accel;
use nova_local::home::Home;
use nova_local::{disk, records};
use nova_proto::local::{ExposedPort, PublishedPort, Workload};
use serde::Serialize;

use crate::lifecycle::{self, State};
use crate::{node, output};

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
}

/// An entry of `nova ps --json`.
#[derive(Serialize)]
struct Listing<'a> {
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
    project: Option<&'a str>,
    service: Option<&'a str>,
    created_at: u64,
    exposed: &'a [ExposedPort],
    published: &'a [PublishedPort],
    #[serde(flatten)]
    state: State,
    /// Restarts by its restart policy since it was last started by hand.
    restart_count: u32,
    /// A damaged file, or why its supervisor does not serve it.
    problem: Option<String>,
}

pub(crate) fn run(home: &Home, args: &PsArgs) -> anyhow::Result<()> {
    let is_stopped = node::is_stopped(home);
    if !is_stopped {
        lifecycle::collect_garbage_or_warn(home);
    }

    let workloads = records::list(home)?;
    let status = if is_stopped || workloads.is_empty() {
        None
    } else {
        match node::ensure_running(home) {
            Ok(status) => Some(status),
            // The user needs the names to free space.
            Err(_) if disk::is_low(home) => None,
            Err(error) => return Err(error),
        }
    };

    let mut listings: Vec<_> = workloads.iter().map(|workload| Listing::new(home, status.as_ref(), workload)).collect();
    if !args.all {
        // A failure stays visible until the user removes it.
        listings.retain(|it| it.problem.is_some() || !matches!(it.state, State::Exited { .. } | State::Stopped));
    }

    if args.json {
        return output::print_json(&listings);
    }
    if args.quiet {
        return output::print(&listings.iter().map(|listing| format!("{}\n", listing.name)).collect::<String>());
    }

    output::print(&output::table(["NAME", "IMAGE", "STATUS", "PORTS"], listings.iter().flat_map(Listing::rows)))?;
    for Listing { name, state, problem, .. } in &listings {
        match (state, problem) {
            (_, Some(error)) | (State::Failed { error } | State::Exited { error: Some(error), .. }, _) => {
                output::say(&format!("{name}: {error}"))?;
            }
            _ => {}
        }
    }

    Ok(())
}

impl<'a> Listing<'a> {
    /// `status` is `None` if the node is not running.
    fn new(home: &Home, status: Option<&NodeStatus>, workload: &'a Workload) -> Self {
        let container = lifecycle::container_status(home, workload);
        let state = match (status, container.exit_code) {
            (Some(status), _) => State::new(home, status, workload),
            (None, Some(exit_code)) => State::Exited { exit_code, error: container.error.clone() },
            (None, None) if node::is_stopped(home) => State::Stopped,
            (None, None) => State::Failed { error: "the node cannot start on a full disk".to_owned() },
        };

        let mut problem = workload.damage.clone().or_else(|| lifecycle::supervisor_problem(status?, workload));
        if problem.is_none() && !state.is_finished() {
            problem = container.error;
        }

        let syscalls = if workload.guest.record_syscalls { "recorded" } else { "enforced" };
        Self {
            name: &workload.name,
            id: &workload.pod_uid,
            image: &workload.image_name,
            image_id: workload.guest.image.as_deref(),
            isolation: workload.runtime().into(),
            accel: status.and_then(|status| lifecycle::accel(status, workload)),
            dedicated: workload.is_dedicated,
            syscalls: workload.is_supervised.then_some(syscalls),
            project: workload.project.as_deref(),
            service: workload.service.as_ref().map(|service| service.name.as_str()),
            created_at: workload.created_at,
            exposed: &workload.exposed,
            published: &workload.published,
            restart_count: status.map_or(0, |status| lifecycle::restart_count(status, workload)),
            problem,
            state,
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
        if self.accel == Some(Accel::Tcg) {
            status.push("emulated".to_owned());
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
