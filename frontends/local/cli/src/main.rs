//! `nova`: runs OCI images on a local node, which it starts on first use.
//!
//! ```text
//! flags --> workload --API--> nova node --> supervisors and guests
//! ```
//!
//! Commands parse their input, call the node and print. The node itself is in [`nova_local_node`].

mod cp;
mod doctor;
mod events;
mod image;
mod kubectl;
mod lifecycle;
mod manual;
mod node;
mod observe;
mod output;
mod port_forward;
mod profile;
mod profile_review;
mod progress;
mod ps;
mod repo;
mod rules;
mod run;
mod terminal;
mod usage;
mod volume;

use std::process::ExitCode;

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use nova_local::disk::Resource;
use nova_local::home::Home;
use nova_local::host;

#[global_allocator]
static ALLOCATOR: nova_alloc::AccountingAllocator = nova_alloc::AccountingAllocator;

/// Exit code when a command that reports a process's exit code itself fails, as for `docker run`.
const EXIT_NOT_RUN: u8 = 125;

/// Run OCI images in microVMs that can reach only what you allow
#[derive(Parser)]
#[command(max_term_width = 80, name = "nova", version)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run an image
    Run(Box<run::RunArgs>),
    /// List workloads
    Ps(ps::PsArgs),
    /// Print the output of a workload
    Logs(terminal::LogsArgs),
    /// Run a command in a workload
    Exec(terminal::ExecArgs),
    /// Connect your terminal to a running workload
    ///
    /// If the workload was created with -t, closing the terminal leaves it running. `nova logs` prints earlier output.
    Attach(terminal::AttachArgs),
    /// Copy files from or to a workload, even one that has exited
    Cp(cp::CpArgs),
    /// Fetch the work of a `run --repo` workload as the Git ref nova/NAME
    ///
    /// Includes uncommitted changes. Your working tree, index, branches, configuration and hooks stay as they are.
    Fetch(repo::FetchArgs),
    /// Forward local ports to a running workload, authorized and audited
    PortForward(port_forward::PortForwardArgs),
    /// Stop workloads
    Stop(lifecycle::Names),
    /// Run the commands of stopped workloads again, with their files
    Start(terminal::StartArgs),
    /// Stop workloads, and run their commands again
    Restart(lifecycle::Names),
    /// Send a signal to workloads
    Kill(lifecycle::KillArgs),
    /// Wait until workloads exit, and print their exit codes
    Wait(lifecycle::Names),
    /// Print changes to workloads as they happen
    Events(events::EventsArgs),
    /// Delete workloads and their files
    Rm(lifecycle::RmArgs),
    /// Watch request rates, latency and denials
    ///
    /// Figures cover the last minute. Select a denial with the arrow keys, then press w to explain it or, on the local node, a to allow
    /// it. Press q to quit.
    Top(observe::TopArgs),
    /// List network and syscall decisions
    Observe(observe::ObserveArgs),
    /// Explain a decision
    Why(observe::WhyArgs),
    /// Add grants to a workload, or allow its denied calls
    Allow(observe::AllowArgs),
    /// Remove grants from a workload, and close their connections
    Revoke(rules::manage::RevokeArgs),
    /// List the grants of a workload
    Grants(rules::manage::GrantsArgs),
    /// Print flags or a Policy that allow the observed calls
    ///
    /// Changes nothing. The workloads chose these calls, so read the result before you use it.
    Suggest(observe::SuggestArgs),
    /// Print the rules in force
    Export(rules::ExportArgs),
    /// Manage syscall profiles
    #[command(subcommand)]
    Profile(profile::ProfileCommand),
    /// Download or import an image
    #[command(visible_alias = "load")]
    Pull(image::PullArgs),
    /// List images
    Images(image::ImagesArgs),
    /// Remove images
    Rmi(image::RmiArgs),
    /// Manage named volumes
    #[command(subcommand)]
    Volume(volume::VolumeCommand),
    /// Manage the local node
    #[command(subcommand)]
    Node(node::NodeCommand),
    /// Diagnose this host and its node
    Doctor(doctor::DoctorArgs),
    /// Print a shell's completion script
    Completions {
        /// Shell to complete in
        shell: clap_complete::Shell,
    },
    /// Decompress or flatten layers, inside a jail (internal)
    #[command(hide = true, name = nova_registry::unpack::SUBCOMMAND)]
    Unpack { job: nova_registry::unpack::Job },
    /// Write the manual pages into a directory (internal)
    #[command(hide = true)]
    Man {
        /// An existing directory
        dir: std::path::PathBuf,
    },
}

fn main() -> ExitCode {
    // Secrets and keys pass through buffers that are not otherwise zeroed.
    nova_alloc::enable_wipe_on_free();

    let command = parse_args().unwrap_or_else(|error| usage::exit(error)).command;
    let failure = match &command {
        Command::Run(_) | Command::Exec(_) | Command::Attach(_) => EXIT_NOT_RUN,
        Command::Start(args) if args.is_attached() => EXIT_NOT_RUN,
        _ => 1,
    };

    match execute(command) {
        Ok(code) => code,
        Err(error) => {
            output::note(&format!("nova: {error:#}"));
            ExitCode::from(failure)
        }
    }
}

fn parse_args() -> Result<Cli, clap::Error> {
    let matches = usage::group_commands(Cli::command()).try_get_matches()?;
    Cli::from_arg_matches(&matches)
}

fn execute(command: Command) -> anyhow::Result<ExitCode> {
    match command {
        // These need no local node, and keep the user's `PATH` for kubectl and its plugins.
        Command::Observe(args) if args.cluster.is_selected() => observe::observe_cluster(&args)?,
        Command::Why(args) if args.cluster.is_selected() => observe::why_in_cluster(&args)?,
        Command::Observe(args) if let Some(files) = args.logs.select()? => observe::observe_files(&files, args)?,
        Command::Why(args) if let Some(files) = args.files()? => observe::why_in_files(&files, &args)?,
        Command::Top(args) if let Some(files) = args.logs.select()? => observe::top_of_files(files, &args)?,
        Command::Allow(args) if args.cluster.is_selected() => observe::allow_in_cluster(&args)?,
        Command::Suggest(args) if args.is_for_cluster() => observe::suggest_in_cluster(&args)?,
        Command::Profile(profile::ProfileCommand::Propose(args)) => observe::propose_profile(&args)?,
        Command::Completions { shell } => manual::print_completions(shell)?,
        Command::Man { dir } => manual::write_pages(&dir)?,
        Command::Unpack { job } => return image::unpack(&job),
        Command::Doctor(args) => return doctor::run(&args),
        command => return execute_locally(command),
    }

    Ok(ExitCode::SUCCESS)
}

fn execute_locally(command: Command) -> anyhow::Result<ExitCode> {
    let home = Home::open()?;
    let is_node = matches!(command, Command::Node(node::NodeCommand::Run | node::NodeCommand::Call));

    let result = dispatch(&home, command);
    if !is_node {
        warn_if_disk_is_low(&home);
    }

    result
}

fn dispatch(home: &Home, command: Command) -> anyhow::Result<ExitCode> {
    host::restrict_path()?;
    match command {
        Command::Run(args) => return run::run(home, *args),
        Command::Exec(args) => return terminal::exec(home, &args),
        Command::Attach(args) => return terminal::attach(home, &args),
        Command::Start(args) => return terminal::start(home, &args),
        Command::Unpack { job } => return image::unpack(&job),
        Command::Doctor(args) => return doctor::run(&args),
        Command::Cp(args) => cp::run(home, &args),
        Command::Fetch(args) => repo::fetch(home, &args),
        Command::Ps(args) => ps::run(home, &args),
        Command::Logs(args) => terminal::logs(home, &args),
        Command::PortForward(args) => port_forward::run(home, &args),
        Command::Top(args) => observe::top(home, &args),
        Command::Stop(args) => lifecycle::stop(home, &args.names),
        Command::Restart(args) => lifecycle::restart(home, &args.names),
        Command::Kill(args) => lifecycle::kill(home, &args),
        Command::Wait(args) => lifecycle::wait(home, &args.names),
        Command::Events(args) => events::run(home, &args),
        Command::Rm(args) => lifecycle::rm(home, &args),
        Command::Observe(args) => observe::observe(home, args),
        Command::Why(args) => observe::why(home, &args),
        Command::Allow(args) => observe::allow(home, &args),
        Command::Revoke(args) => rules::manage::revoke(home, &args),
        Command::Grants(args) => rules::manage::list(home, &args),
        Command::Suggest(args) => observe::suggest(home, &args),
        Command::Export(args) => rules::export(home, &args),
        Command::Profile(command) => profile::run(home, &command),
        Command::Pull(args) => image::pull(home, &args),
        Command::Images(args) => image::list(home, &args),
        Command::Rmi(args) => image::remove(home, &args),
        Command::Volume(command) => volume::run(home, &command),
        Command::Node(command) => node::run(home, &command),
        Command::Completions { shell } => manual::print_completions(shell),
        Command::Man { dir } => manual::write_pages(&dir),
    }?;

    Ok(ExitCode::SUCCESS)
}

fn warn_if_disk_is_low(home: &Home) {
    let bytes = Resource::Bytes.measure(home);
    let inodes = Resource::Inodes.measure(home);
    let left = if bytes.is_low() {
        indicatif::HumanBytes(bytes.free).to_string()
    } else if inodes.is_low() {
        format!("{} inodes", inodes.free)
    } else {
        return;
    };

    output::note(&format!(
        "nova: warning: the disk of {} is full ({left} left), so calls may be denied without a record: free space with \
         `nova rm -fv`, `nova volume rm` or `nova rmi`",
        home.dir().display(),
    ));
}
