//! One binary that plays every part of the lab; see the sub-commands.

use std::process::ExitCode;

use clap::{Parser, Subcommand};
use nova_e2e::{bench, chaos, demo, lab, node_vm, ovs, programs, upgrade};

#[derive(Parser)]
#[command(about = "The parts that the node lab is played with", version)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// In a guest: runs commands and apps for the lab, which connects through the guest link
    Agent(programs::agent::Args),
    /// An HTTP/1.1 app that records what it received
    App(programs::app::Args),
    /// A scripted conversation over one connection; the script is JSON on standard input
    Talk(programs::talk::Args),
    /// Tries every way out of a guest that is not the relay
    Probe(programs::probe::Args),
    /// Many hostile connections at once
    Flood(programs::flood::Args),
    /// Callers without retries, who count what was not answered
    Load(programs::load::Args),
    #[command(flatten)]
    Host(HostCommand),
}

#[derive(Subcommand)]
enum HostCommand {
    /// A TLS server that records what it received
    Upstream(programs::upstream::Args),
    /// A TCP server that speaks first
    TcpFirst(programs::tcp_first::Args),
    /// A small authoritative DNS server
    Dns(programs::dns::Args),
    /// A raw mutual TLS client
    Client(programs::client::Args),
    /// The whole scenario against a node of its own
    Demo(demo::Args),
    /// The supervisor against its peers, and what control of syscalls costs
    Bench(bench::Args),
    /// Upgrades a node under load, and prints what its callers lost as JSON
    Upgrade(upgrade::Args),
    /// A node in trouble while it is used, and whether its books balance afterwards, as JSON
    Chaos(chaos::Args),
    /// A node behind Open vSwitch, and what comes through
    Ovs,
    /// Runs a command in a guest of a lab that was kept
    InGuest(lab::guest::InGuestArgs),
    /// The checks of a node in a virtual machine of its own; runs only there
    NodeVm(node_vm::Args),
    #[command(hide = true)]
    Enter(lab::spawn::Args),
}

fn main() -> ExitCode {
    run().unwrap_or_else(|error| {
        eprintln!("nova-lab: {error:#}");
        ExitCode::FAILURE
    })
}

fn run() -> anyhow::Result<ExitCode> {
    let result = match Cli::parse().command {
        Command::Agent(args) => programs::agent::run(args),
        Command::App(args) => programs::app::run(args),
        Command::Talk(args) => programs::talk::run(args),
        Command::Probe(args) => programs::probe::run(&args),
        Command::Flood(args) => programs::flood::run(args),
        Command::Load(args) => programs::load::run(args),
        Command::Host(command) => return run_host(command),
    };
    result.map(|()| ExitCode::SUCCESS)
}

fn run_host(command: HostCommand) -> anyhow::Result<ExitCode> {
    let result = match command {
        HostCommand::Upstream(args) => programs::upstream::run(args),
        HostCommand::TcpFirst(args) => programs::tcp_first::run(args),
        HostCommand::Dns(args) => programs::dns::run(args),
        HostCommand::Client(args) => programs::client::run(args),
        HostCommand::Demo(args) => return demo::run(&args),
        HostCommand::Bench(args) => return bench::run(&args),
        HostCommand::Upgrade(args) => return upgrade::run(&args),
        HostCommand::Chaos(args) => return chaos::run(&args),
        HostCommand::Ovs => return ovs::run(),
        HostCommand::InGuest(args) => return lab::guest::in_guest(&args),
        HostCommand::NodeVm(args) => node_vm::run(&args),
        HostCommand::Enter(args) => lab::spawn::enter(&args),
    };
    result.map(|()| ExitCode::SUCCESS)
}
