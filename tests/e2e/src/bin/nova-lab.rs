//! Multi-call binary with one subcommand for each lab program and scenario.

use std::process::ExitCode;

use clap::{Parser, Subcommand};
use nova_e2e::{bench, chaos, demo, lab, node_vm, ovs, programs, upgrade};

#[derive(Parser)]
#[command(max_term_width = 80, about = "Test programs and scenarios for the node lab", version)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run commands and apps inside a guest on behalf of the lab
    Agent(programs::agent::Args),
    /// Run an HTTP/1.1 app that records its requests
    App(programs::app::Args),
    /// Run a JSON script from stdin over one connection
    Talk(programs::talk::Args),
    /// Try to leave a guest by every route other than the relay
    Probe(programs::probe::Args),
    /// Open many hostile connections at once
    Flood(programs::flood::Args),
    /// Generate load without retries and count failed requests
    Load(programs::load::Args),
    #[command(flatten)]
    Host(HostCommand),
}

#[derive(Subcommand)]
enum HostCommand {
    /// Run a TLS server that records its requests
    Upstream(programs::upstream::Args),
    /// Run a TCP server that sends first
    TcpFirst(programs::tcp_first::Args),
    /// Run a small authoritative DNS server
    Dns(programs::dns::Args),
    /// Run a raw mutual TLS client
    Client(programs::client::Args),
    /// Start a node and run the demo scenarios against it
    Demo(demo::Args),
    /// Benchmark the supervisor and syscall supervision
    Bench(bench::Args),
    /// Benchmark the Kubernetes controller
    BenchKubernetes(bench::kubernetes::Args),
    /// Upgrade a node under load and report failed requests as JSON
    Upgrade(upgrade::Args),
    /// Inject faults under load and report inconsistencies as JSON
    Chaos(chaos::Args),
    /// Check which traffic reaches a node behind Open vSwitch
    Ovs,
    /// Run a command in a guest of a lab that was kept running
    InGuest(lab::guest::InGuestArgs),
    /// Run the node checks (only inside the node VM)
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
        HostCommand::BenchKubernetes(args) => bench::kubernetes::run(&args),
        HostCommand::Upgrade(args) => return upgrade::run(&args),
        HostCommand::Chaos(args) => return chaos::run(&args),
        HostCommand::Ovs => return ovs::run(),
        HostCommand::InGuest(args) => return lab::guest::in_guest(&args),
        HostCommand::NodeVm(args) => node_vm::run(&args),
        HostCommand::Enter(args) => lab::spawn::enter(&args),
    };
    result.map(|()| ExitCode::SUCCESS)
}
