//! Sessions with a workload's main process: `nova attach`, `nova start --attach` and a foreground `nova run`.

use std::io::{IsTerminal, stdin, stdout};
use std::process::ExitCode;

use anyhow::{Context, bail, ensure};
use nova_local::home::Home;
use nova_local::{hints, records};
use nova_local_api::{State, WaitCondition, Workload, WorkloadSpec};
use nova_local_client::check_boot;

use super::modes;
use super::session::{Ending, Session, Target};
use crate::{lifecycle, node, observe, output, repo};

/// Exit code of a process that was killed by `SIGHUP`. A script must not take a detach for the task's success.
const EXIT_DETACHED: u8 = 129;

#[derive(clap::Args)]
pub(crate) struct AttachArgs {
    /// The workload
    name: String,
}

#[derive(clap::Args)]
pub(crate) struct StartArgs {
    /// Print its output, forward signals, and exit with its code
    #[arg(short, long)]
    attach: bool,
    /// Attach, and connect standard input if it was created with -i
    #[arg(short, long)]
    interactive: bool,
    #[command(flatten)]
    names: lifecycle::Names,
}

impl StartArgs {
    pub(crate) fn is_attached(&self) -> bool {
        self.attach || self.interactive
    }
}

pub(crate) fn attach(home: &Home, args: &AttachArgs) -> anyhow::Result<ExitCode> {
    let workload = records::find(home, &args.name)?;
    ensure!(node::local(home).is_active(&workload)?, hints::not_running(&workload));
    check_input(&workload)?;

    let ending = join(home, &workload, true);
    conclude(home, &workload, ending)
}

pub(crate) fn start(home: &Home, args: &StartArgs) -> anyhow::Result<ExitCode> {
    let names = &args.names.names;
    if !args.is_attached() {
        lifecycle::start(home, names)?;
        return Ok(ExitCode::SUCCESS);
    }

    let [name] = &names[..] else { bail!("cannot attach to several workloads: name one, or omit -a and -i") };
    let workload = records::find(home, name)?;
    if args.interactive {
        check_input(&workload)?;
    }

    let status = node::local(home).prepare_start(&workload)?;
    let ending = if status.state.is_active() {
        join(home, &workload, args.interactive)
    } else {
        boot(home, &workload, status.generation, args.interactive).inspect_err(|_| cancel_boot(home, &workload))
    };

    conclude(home, &workload, ending)
}

/// Starts a new workload in the foreground. The caller passes the result to [`conclude`].
pub(crate) fn run_attached(home: &Home, workload: &Workload) -> anyhow::Result<Ending> {
    boot(home, workload, 0, true)
}

/// Tells the user how to continue after a session, and returns the command's exit code.
pub(crate) fn conclude(home: &Home, workload: &Workload, ending: anyhow::Result<Ending>) -> anyhow::Result<ExitCode> {
    let name = &workload.name;
    if matches!(ending, Ok(Ending::Detached)) {
        output::note(&format!("nova: {name} keeps running: return to it with `nova attach {name}`"));
    } else if workload.guest.mounts.iter().any(|mount| mount.workspace) {
        repo::remind(home, workload);
    }

    match ending? {
        Ending::Exited(code) => Ok(code.into()),
        Ending::Detached => Ok(EXIT_DETACHED.into()),
    }
}

fn check_input(WorkloadSpec { name, guest, .. }: &WorkloadSpec) -> anyhow::Result<()> {
    let needs_terminal = guest.tty && guest.stdin;
    ensure!(
        !needs_terminal || stdin().is_terminal(),
        "standard input is not a terminal, and {name} has -it: use a terminal, or read `nova logs -f {name}`"
    );
    Ok(())
}

/// Runs the boot that follows the generation `previous`.
fn boot(home: &Home, workload: &Workload, previous: u64, is_interactive: bool) -> anyhow::Result<Ending> {
    let session = Session::with_main_process(home, workload, Target::Boot { previous }, is_interactive);
    follow(&session, previous + 1)
}

/// Stops a boot that has lost its client. It would otherwise run the command unseen, once its wait times out.
fn cancel_boot(home: &Home, workload: &Workload) {
    let is_booting = node::local(home).status(workload).is_ok_and(|status| status.state == State::Starting);
    if is_booting && let Err(error) = node::local(home).stop(workload) {
        output::note(&format!("nova: {error:#}"));
    }
}

fn join(home: &Home, workload: &Workload, is_interactive: bool) -> anyhow::Result<Ending> {
    // An earlier session would take the place of the client that the boot waits for.
    let status = node::local(home).wait_until(workload, WaitCondition::Started)?;
    if status.state == State::Starting {
        check_boot(workload, &status)?;
    }

    let session = Session::with_main_process(home, workload, Target::Running, is_interactive);
    if session.tty && session.stdin && stdout().is_terminal() {
        let dir = home.container_dir(&workload.pod_uid);
        modes::restore(&dir).context("failed to restore the terminal's modes")?;
    }

    follow(&session, status.generation)
}

/// Runs a session with the boot `generation`. Unless it detaches, this reports on the exit and applies `--rm`.
fn follow(session: &Session<'_>, generation: u64) -> anyhow::Result<Ending> {
    let Session { home, workload, .. } = *session;

    let notices = observe::DenialNotices::open(home, workload).follow();
    let ending = session.run()?;
    drop(notices);

    if ending == Some(Ending::Detached) {
        return Ok(Ending::Detached);
    }

    // The exit must be visible to the next command. A workload with a restart policy may never finish.
    let status = match workload.guest.restart {
        Some(_) => node::local(home).wait_until(workload, WaitCondition::Started)?,
        None => node::local(home).wait_for_exit(workload, generation)?,
    };

    if let Err(error) = observe::print_summary(home, workload) {
        output::note(&format!("nova: failed to summarize the denials: {error:#}"));
    }
    if status.is_timed_out {
        output::note(&format!("nova: {}", output::timed_out(workload)));
    }
    if workload.auto_remove {
        node::local(home).finish_auto_removal(workload)?;
    }

    match (ending, status.state) {
        (Some(Ending::Exited(exit_code)), _) | (_, State::Exited { exit_code, .. }) => Ok(Ending::Exited(exit_code)),
        (_, State::Failed { error }) if !status.has_started => bail!("failed to start {}: {error}", workload.name),
        (_, State::Failed { error }) => bail!("{} failed: {error}", workload.name),
        _ => bail!("{} was killed", workload.name),
    }
}
