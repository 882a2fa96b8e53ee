//! Runs the demo, the lab's scenarios and the benchmarks.

use std::process::ExitCode;

use clap::{Parser, Subcommand};
use nova_e2e::{bench, chaos, demo, lab, node_vm, ovs, scenarios, upgrade};

#[derive(Parser)]
#[command(max_term_width = 80, about = "Scenarios and benchmarks for the node lab", version)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Start a node with two microVMs, and show how it is used
    Demo(demo::Args),
    /// Start a node and run the end-to-end scenarios against it
    Lab(scenarios::Args),
    /// Benchmark the supervisor and syscall supervision
    Bench(Box<bench::Args>),
    /// Benchmark the Kubernetes controller
    BenchKubernetes(bench::kubernetes::Args),
    /// Upgrade a node under load and report failed requests as JSON
    Upgrade(upgrade::Args),
    /// Inject faults under load and report inconsistencies as JSON
    Chaos(chaos::Args),
    /// Check which traffic reaches a node behind Open vSwitch
    Ovs,
    /// Run a command in a guest of the lab
    InGuest(lab::guest::InGuestArgs),
    /// Run the node checks (only inside the node VM)
    NodeVm(node_vm::Args),
    /// Attack from a Kata guest (only on the node of the kata group)
    Kata(scenarios::kata::Args),
    #[command(hide = true, subcommand)]
    BenchApp(bench::app::Args),
    #[command(hide = true)]
    Enter(lab::spawn::Args),
}

fn main() -> ExitCode {
    run().unwrap_or_else(|error| {
        eprintln!("nova-scenario: {error:#}");
        ExitCode::FAILURE
    })
}

fn run() -> anyhow::Result<ExitCode> {
    let result = match Cli::parse().command {
        Command::Demo(args) => return demo::run(&args),
        Command::Lab(args) => return scenarios::run(&args),
        Command::Bench(args) => return bench::run(&args),
        Command::BenchKubernetes(args) => bench::kubernetes::run(&args),
        Command::Upgrade(args) => return upgrade::run(&args),
        Command::Chaos(args) => return chaos::run(&args),
        Command::Ovs => return ovs::run(),
        Command::InGuest(args) => return lab::guest::in_guest(&args),
        Command::NodeVm(args) => node_vm::run(&args),
        Command::Kata(args) => return scenarios::kata::run(&args),
        Command::BenchApp(args) => bench::app::run(&args),
        Command::Enter(args) => lab::spawn::enter(&args),
    };
    result.map(|()| ExitCode::SUCCESS)
}
