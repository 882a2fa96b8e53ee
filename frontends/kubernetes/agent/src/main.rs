//! `nova-kube-agent`, the node agent with Kubernetes as its source of pods.
//!
//! ```text
//! API server --NodeConfig--> node_config --+--> supervisors::bundles --files--> supervisors a and b
//!                                          +--> placements --> nova_agent --endpoints--^
//! containerd --NRI--> nri --sandboxes-----------^
//! containerd --CNI--> nova-cni --> cni_wait: may this pod start?
//! ```
//!
//! The agent runs in a container. Its children run on the host, survive it, and are adopted by the next agent. See
//! `docs/reference/kubernetes/components.md`.

mod cni_wait;
mod context;
mod events;
mod files;
mod health;
mod history;
mod host;
mod install;
mod kata;
mod logs;
mod node_config;
mod nri;
mod paths;
mod placements;
mod read_only;
mod recordings;
mod run;
mod secrets;
mod services;
mod supervisors;
mod syscalls;

use std::ffi::OsString;
use std::io::{Write, stderr};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::{env, fs, process};

use anyhow::Context;
use clap::Parser;
use nova_alloc::{AccountingAllocator, enable_wipe_on_free};

#[global_allocator]
static ALLOCATOR: AccountingAllocator = AccountingAllocator;

/// Node agent for Kubernetes
#[derive(Debug, Parser)]
#[command(max_term_width = 80, name = "nova-kube-agent", version)]
enum Command {
    /// Serve this node's pods
    Run(Box<context::Options>),
    /// Copy the binaries to the host, and configure CNI and containerd
    Install(install::Options),
    /// Undo `install` and `run`
    Uninstall(install::Options),
    /// Print the latest audit records of this node
    Audit {
        /// Print only the records of this namespace
        #[arg(long)]
        namespace: Option<String>,
        /// Print all of its network records, and those that show gaps in the logs
        #[arg(long, requires = "namespace")]
        complete: bool,
        /// Print all of its recorded and denied syscalls
        #[arg(long, requires = "namespace", conflicts_with = "complete")]
        syscalls: bool,
    },
    /// The OCI hook of containers with a syscall profile
    #[command(hide = true)]
    CheckMounts { export_dir: PathBuf },
    /// Do nothing until terminated
    #[command(hide = true)]
    Pause,
    /// A subcommand of `nova-agent`, through which the embedded agent starts its children
    #[command(external_subcommand)]
    Agent(Vec<OsString>),
}

fn main() -> ExitCode {
    let result = match Command::parse() {
        Command::Run(options) => run(*options),
        Command::Install(options) => install::install(&options),
        Command::Uninstall(options) => install::uninstall(&options),
        Command::Audit { namespace: Some(namespace), complete: true, .. } => history::print(&namespace),
        Command::Audit { namespace: Some(namespace), syscalls: true, .. } => recordings::print(&namespace),
        Command::Audit { namespace, .. } => events::print_history(namespace.as_deref()),
        Command::CheckMounts { export_dir } => nri::check_mounts(&export_dir),
        Command::Pause => loop {
            std::thread::park();
        },
        Command::Agent(args) => exec_agent(&args),
    };

    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // stderr may be a closed pipe.
            let _ = writeln!(stderr(), "nova-kube-agent: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(options: context::Options) -> anyhow::Result<()> {
    // Children are started from the agent's own directory, which must therefore exist on the host.
    let release = fs::canonicalize(paths::CURRENT_RELEASE);
    let release = release.with_context(|| format!("no {}: run `nova-kube-agent install`", paths::CURRENT_RELEASE))?;
    let program = release.join("nova-kube-agent");
    if env::current_exe()? != program {
        return exec(&program, env::args_os().skip(1));
    }

    nova_daemon::logging::init()?;
    enable_wipe_on_free();

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let result = runtime.block_on(Box::pin(run::run(options)));

    // Dropping the runtime would wait for blocking tasks.
    runtime.shutdown_background();
    result
}

fn exec_agent(args: &[OsString]) -> anyhow::Result<()> {
    let program = env::current_exe()?.with_file_name("nova-agent");
    if args.first().is_some_and(|subcommand| subcommand == "launch") {
        host::leave_container()?;
    }
    exec(&program, args.iter().cloned())
}

fn exec(program: &Path, args: impl Iterator<Item = OsString>) -> anyhow::Result<()> {
    let error = process::Command::new(program).args(args).exec();
    Err(error).with_context(|| format!("failed to run {}", program.display()))
}
