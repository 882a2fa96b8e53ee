//! `nova stop`, `start`, `restart`, `kill`, `wait` and `rm`.

use anyhow::{bail, ensure};
use nova_local::home::Home;
use nova_local::records;
use nova_local_api::{Remove, Signal, State, WaitCondition, Workload};
use nova_local_client::in_parallel;

use crate::{node, output};

#[derive(clap::Args)]
pub(crate) struct Names {
    #[arg(required = true, value_name = "NAME")]
    pub(crate) names: Vec<String>,
}

#[derive(clap::Args)]
pub(crate) struct RmArgs {
    /// Kill workloads that are running
    #[arg(short, long)]
    force: bool,
    /// Also delete their anonymous volumes
    #[arg(short, long)]
    volumes: bool,
    /// Also delete work that `nova fetch` has not fetched
    #[arg(long)]
    discard: bool,
    #[command(flatten)]
    names: Names,
}

#[derive(clap::Args)]
pub(crate) struct KillArgs {
    /// Name or number of the signal
    #[arg(short, long, default_value = "KILL", value_parser = nova_model::parse_signal)]
    signal: u8,
    #[command(flatten)]
    names: Names,
}

pub(crate) fn stop(home: &Home, names: &[String]) -> anyhow::Result<()> {
    for_each_name(home, names, |workload| Ok(node::local(home).stop(workload)?))
}

pub(crate) fn start(home: &Home, names: &[String]) -> anyhow::Result<()> {
    for_each_name(home, names, |workload| Ok(node::local(home).start(workload)?))
}

pub(crate) fn restart(home: &Home, names: &[String]) -> anyhow::Result<()> {
    for_each_name(home, names, |workload| Ok(node::local(home).restart(workload)?))
}

pub(crate) fn kill(home: &Home, args: &KillArgs) -> anyhow::Result<()> {
    for_each_name(home, &args.names.names, |workload| {
        Ok(node::client(home).call(Signal { id: workload.pod_uid.clone(), signal: args.signal })?)
    })
}

pub(crate) fn wait(home: &Home, names: &[String]) -> anyhow::Result<()> {
    // A workload with --rm loses its name when it exits.
    let workloads = names.iter().map(|name| records::find(home, name)).collect::<Result<Vec<_>, _>>()?;

    let statuses = in_parallel(&workloads, |workload| node::local(home).wait_until(workload, WaitCondition::Finished));
    for (workload, status) in workloads.iter().zip(statuses) {
        match status?.state {
            State::Exited { exit_code, .. } => output::print(&format!("{exit_code}\n"))?,
            State::Failed { error } => bail!("{} failed: {error}", workload.name),
            _ => bail!("{} was stopped before it reported an exit code", workload.name),
        }
    }
    Ok(())
}

pub(crate) fn rm(home: &Home, args: &RmArgs) -> anyhow::Result<()> {
    let all = records::list(home)?;

    // As under Docker, a missing workload is an error only without --force.
    let mut names = args.names.names.clone();
    names.retain(|name| !args.force || records::select(&all, name).is_some());

    for_each_name(home, &names, |workload| rm_one(home, workload, args))
}

fn rm_one(home: &Home, workload: &Workload, args: &RmArgs) -> anyhow::Result<()> {
    let call = Remove { id: workload.pod_uid.clone(), force: args.force, volumes: args.volumes, discard: args.discard };
    match node::client(home).call(call.clone()) {
        Ok(notes) => node::print_notes(notes),
        Err(error) if node::local(home).is_disk_full(&error) => {
            node::print_notes(node::client(home).remove_offline(call)?);
        }
        Err(error) => return Err(error.into()),
    }

    Ok(())
}

/// Runs `task` for all named workloads, prints those for which it succeeds, and reports every failure.
fn for_each_name(
    home: &Home,
    names: &[String],
    task: impl Fn(&Workload) -> anyhow::Result<()> + Sync,
) -> anyhow::Result<()> {
    let all = records::list(home)?;
    let workloads: Vec<_> = names.iter().map(|name| records::find_in(&all, name)).collect();
    let results = in_parallel(&workloads, |found| -> Result<String, String> {
        let workload = found.as_ref().map_err(|error| format!("{error:#}"))?;
        task(workload).map_err(|error| format!("{error:#}"))?;
        Ok(format!("{}\n", workload.name))
    });

    let mut errors = Vec::new();
    for result in results {
        match result {
            Ok(line) => output::print(&line)?,
            Err(error) => errors.push(error),
        }
    }

    ensure!(errors.is_empty(), errors.join("\nnova: "));
    Ok(())
}
