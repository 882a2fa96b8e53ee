//! `nova exec`.

use std::process::ExitCode;

use anyhow::{bail, ensure};
use nova_local::home::Home;
use nova_local::{hints, records};
use nova_proto::container::{MAX_PAYLOAD_LEN, Process};

use super::session::{Ending, Session, Target};
use super::stdio::{check_terminal, host_term};
use crate::node;
use crate::observe::DenialNotices;

#[derive(clap::Args)]
pub(crate) struct ExecArgs {
    /// Connect standard input
    #[arg(short, long)]
    interactive: bool,
    /// Allocate a terminal
    #[arg(short, long)]
    tty: bool,
    /// Set a variable. Without a value, it is copied from your environment
    #[arg(short, long, value_name = "NAME[=VALUE]")]
    env: Vec<String>,
    /// Working directory
    #[arg(short, long, value_name = "DIR")]
    workdir: Option<String>,
    /// User and group, as names or numbers
    #[arg(short, long, value_name = "USER[:GROUP]")]
    user: Option<String>,
    /// The workload
    name: String,
    /// The program and its arguments
    #[arg(required = true, trailing_var_arg = true)]
    command: Vec<String>,
}

pub(crate) fn exec(home: &Home, args: &ExecArgs) -> anyhow::Result<ExitCode> {
    let workload = &records::find(home, &args.name)?;
    let name = &workload.name;
    let is_absolute = args.workdir.as_ref().is_none_or(|dir| dir.starts_with('/'));
    ensure!(is_absolute, "invalid --workdir: use an absolute path");

    let mut env = Vec::new();
    for entry in &args.env {
        if entry.contains('=') {
            env.push(entry.clone());
        } else if let Ok(value) = std::env::var(entry) {
            env.push(format!("{entry}={value}"));
        }
    }

    let process = serde_json::to_vec(&Process {
        args: args.command.clone(),
        env,
        workdir: args.workdir.clone(),
        user: args.user.clone(),
        tty: args.tty,
        stdin: args.interactive,
        host_term: args.tty.then(host_term),
    })?;

    // The message also holds the window size.
    ensure!(process.len() + 4 <= MAX_PAYLOAD_LEN, "the command and its variables exceed 256 KiB: use standard input");

    ensure!(node::local(home).is_active(workload)?, hints::not_running(workload));
    check_terminal(args.interactive, args.tty)?;

    let session = Session { home, workload, target: Target::Exec(process), tty: args.tty, stdin: args.interactive };
    match run_with_notices(&session)? {
        Some(Ending::Exited(code)) => Ok(code.into()),
        _ => bail!("{name} stopped before the command ended: see `nova ps --all`"),
    }
}

/// Denials may be another process's, so without a terminal they are mentioned only if the command fails.
fn run_with_notices(session: &Session<'_>) -> anyhow::Result<Option<Ending>> {
    let notices = DenialNotices::open(session.home, session.workload);
    if session.tty {
        let _printer = notices.follow();
        return session.run();
    }

    let ending = session.run()?;
    if ending != Some(Ending::Exited(0)) {
        notices.print();
    }
    Ok(ending)
}
