//! `nova run`: turns flags into a workload, has the node create and start it, and waits for it.

pub(crate) mod args;
mod networks;
mod settings;

use std::collections::BTreeMap;
use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context, ensure};
use nova_local::home::Home;
use nova_local::shares::SharedPaths;
use nova_local::{compat, records};
use nova_local_api::{State, WaitCondition, Workload};
use nova_local_client::{Draft, LocalNode, check_boot, create};

pub(crate) use self::args::RunArgs;
use crate::{node, output, repo, terminal};

pub(crate) fn run(home: &Home, mut args: RunArgs) -> anyhow::Result<ExitCode> {
    terminal::check_terminal(args.interactive && !args.detach, args.tty)?;
    inherit_mounts(home, &mut args)?;

    let node = node::local(home);
    let shared = SharedPaths::load(home)?.with_mounts(args.mounts());
    let mut draft = draft(&node, &args, shared)?;
    node::print_notes(compat::warnings(&draft.workload));

    let origin = args.repo.as_ref().map(|repo| repo.configure(&mut draft.workload, &draft.shared)).transpose()?;
    let created = create(&node, draft)?;
    let workload = &created.workload;

    if let Some(origin) = &origin {
        repo::copy(home, origin, workload).inspect_err(|_| discard(&node, workload))?;
    }

    if args.detach {
        return run_detached(&node, workload).inspect_err(|_| discard(&node, workload));
    }

    let ending = terminal::run_attached(home, workload).inspect_err(|_| discard(&node, workload));
    terminal::conclude(home, workload, ending)
}

fn draft(node: &LocalNode, args: &RunArgs, shared: SharedPaths) -> anyhow::Result<Draft> {
    let mut workload = args.to_workload()?;
    workload.guest.env = environment(args, &shared)?;

    let mut draft = Draft::new(node, workload, &args.rules.to_request(), shared)?;
    args.networks.configure(&mut draft.workload)?;
    draft.pull = args.pull;
    draft.set_emulation(args.allow_emulation);
    Ok(draft)
}

/// Adds the mounts of `--volumes-from`, except where another flag has the same target.
fn inherit_mounts(home: &Home, args: &mut RunArgs) -> anyhow::Result<()> {
    for text in std::mem::take(&mut args.volumes_from).iter().rev() {
        let (name, mode) = text.split_once(':').unwrap_or((text, "rw"));
        ensure!(matches!(mode, "ro" | "rw"), "--volumes-from: expected NAME, NAME:ro or NAME:rw");

        for mut mount in records::find(home, name)?.spec.guest.mounts {
            let is_replaced = args.mounts().any(|own| Path::new(&own.target) == Path::new(&mount.target));
            if !is_replaced && (mount.volume.is_some() || mount.host_path.is_some()) {
                mount.read_only |= mode == "ro";
                args.mount.push(mount);
            }
        }
    }

    Ok(())
}

fn run_detached(node: &LocalNode, workload: &Workload) -> anyhow::Result<ExitCode> {
    node.boot(workload, 0)?;
    let status = node.wait_until(workload, WaitCondition::Started)?;

    if let Err(error) = check_boot(workload, &status) {
        // The command was not executable, or was not found.
        let State::Exited { exit_code: code @ (126 | 127), .. } = status.state else { return Err(error.into()) };
        output::note(&format!("nova: {error:#}"));
        discard(node, workload);
        return Ok(code.into());
    }

    output::print(&format!("{}\n", workload.name))?;
    Ok(ExitCode::SUCCESS)
}

/// Removes a workload whose app has never run, so that the corrected command can reuse its name.
fn discard(node: &LocalNode, workload: &Workload) {
    let is_unused = node.status(workload).is_ok_and(|status| !status.has_started && status.generation <= 1);
    if (workload.auto_remove || is_unused)
        && let Err(error) = node.remove(workload, true)
    {
        output::note(&format!("nova: {error:#}"));
    }
}

/// Reads an `--env-file`. `flags` are the values of `-e`.
fn read_env_file(path: &Path, flags: &[String], shared: &SharedPaths) -> anyhow::Result<Vec<String>> {
    let real = shared.resolve(path)?;
    let text = shared.read(&real)?;
    let lines = text.lines().map(str::trim_start).filter(|line| !line.is_empty() && !line.starts_with('#'));
    let entries: Vec<_> = lines.map(str::to_owned).collect();

    for name in entries.iter().filter(|entry| !entry.contains('=') && std::env::var_os(entry).is_some()) {
        ensure!(
            flags.contains(name) || !shared.contains(&real),
            "a repository or workload may have added the line {name}, which copies a host variable: remove it, or \
             pass -e {name}"
        );
    }

    Ok(entries)
}

fn environment(args: &RunArgs, shared: &SharedPaths) -> anyhow::Result<BTreeMap<String, String>> {
    let mut entries = Vec::new();
    for path in &args.env_file {
        let lines =
            read_env_file(path, &args.env, shared).with_context(|| format!("failed to read {}", path.display()))?;
        entries.extend(lines);
    }

    let mut env = BTreeMap::new();
    for entry in entries.iter().chain(&args.env) {
        // As under Docker, a variable that nova lacks stays unset.
        if let Some((name, value)) = entry.split_once('=') {
            env.insert(name.to_owned(), value.to_owned());
        } else if let Ok(value) = std::env::var(entry) {
            env.insert(entry.clone(), value);
        }
    }

    Ok(env)
}
