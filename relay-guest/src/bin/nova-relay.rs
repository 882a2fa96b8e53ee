//! `nova-relay`: reads its configuration from standard input, prints `ready` once every port is bound, then serves.

use std::io::Write;
use std::os::fd::AsFd;
use std::process::ExitCode;

use clap::Parser;
use nova_relay::relay::config::RelayConfig;
use nova_relay::relay::handover::{self, RelayFds};
use nova_relay::relay::{self, Relay};
use tokio::signal::unix::{SignalKind, signal};

/// Proxy traffic between the app's sockets and the host
///
/// Started by nova-init, which writes the JSON configuration to its standard input.
#[derive(Debug, Parser)]
#[command(max_term_width = 80, name = "nova-relay", version)]
struct Cli {}

fn main() -> ExitCode {
    Cli::parse();
    nova_relay::init_logging();

    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            tracing::error!("nova-relay failed: {error}");
            ExitCode::FAILURE
        }
    }
}

fn run() -> Result<(), Box<dyn std::error::Error>> {
    relay::harden_process()?;
    let (text, descriptors) = handover::receive(std::io::stdin().as_fd())?;
    let config = RelayConfig::read(text.as_slice())?;
    let inherited = RelayFds::from_fds(&config, descriptors)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;

    runtime.block_on(async {
        let mut terminate = signal(SignalKind::terminate())?;
        let mut relay = Relay::start(config, inherited)?;
        std::io::stdout().write_all(b"ready\n")?;

        tokio::select! {
            () = relay.serve() => return Err("a relay task exited unexpectedly".into()),
            _ = terminate.recv() => {}
        }

        relay.shut_down().await;
        Ok(())
    })
}
