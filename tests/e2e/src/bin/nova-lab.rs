//! Multi-call binary of the test apps, upstreams and clients. Guest images include it, so it must not use `nova_e2e`.

use std::process::ExitCode;

use clap::{Parser, Subcommand};
use nova_programs::{agent, app, client, dns, flood, load, orders, probe, talk, tcp_first, upstream};

#[derive(Parser)]
#[command(max_term_width = 80, about = "Test apps, upstreams and clients for the node lab", version)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run commands and apps inside a guest on behalf of the lab
    Agent(agent::Args),
    /// Run an HTTP/1.1 app that records its requests
    App(app::Args),
    /// Run the demo's vulnerable service (only inside a guest)
    Orders,
    /// Run a JSON script from stdin over one connection
    Talk(talk::Args),
    /// Try to leave a guest by every route other than the relay
    Probe(probe::Args),
    /// Open many hostile connections at once
    Flood(flood::Args),
    /// Generate load without retries and count failed requests
    Load(load::Args),
    /// Run a TLS server that records its requests
    Upstream(upstream::Args),
    /// Run a TCP server that sends first
    TcpFirst(tcp_first::Args),
    /// Run a small authoritative DNS server
    Dns(dns::Args),
    /// Run a raw mutual TLS client
    Client(client::Args),
}

fn main() -> ExitCode {
    let result = match Cli::parse().command {
        Command::Agent(args) => agent::run(args),
        Command::App(args) => app::run(args),
        Command::Orders => orders::run(),
        Command::Talk(args) => talk::run(args),
        Command::Probe(args) => probe::run(&args),
        Command::Flood(args) => flood::run(args),
        Command::Load(args) => load::run(args),
        Command::Upstream(args) => upstream::run(args),
        Command::TcpFirst(args) => tcp_first::run(args),
        Command::Dns(args) => dns::run(args),
        Command::Client(args) => client::run(args),
    };

    if let Err(error) = result {
        eprintln!("nova-lab: {error:#}");
        return ExitCode::FAILURE;
    }

    ExitCode::SUCCESS
}
