//! `nova-agent`: see the library.

use std::io::{IsTerminal, Write, stderr};
use std::path::Path;
use std::process::ExitCode;

use anyhow::Context;
use clap::Parser;
use nova_agent::admin::client::ask;
use nova_agent::admin::{Request, show};
use nova_agent::cli::{Cli, Command};
use nova_agent::launch::{Launch, end_all_of};
use nova_agent::mux::Mux;
use nova_agent::{app, conform, load};
use nova_alloc::{Allocator, wipe_blocks_of_this_thread};
use nova_daemon::terminal::print;

#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

fn main() -> ExitCode {
    match dispatch(Cli::parse().command) {
        Ok(code) => code,
        Err(error) => {
            // Its reader may have seen enough, as that of an answer.
            let _ = writeln!(stderr(), "nova-agent: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn dispatch(command: Command) -> anyhow::Result<ExitCode> {
    match command {
        Command::Launch { launch } => return Launch::run(&launch),
        Command::Vacate { user } => end_all_of(user)?,
        Command::Run(options) => {
            start_log();
            // Keys and credentials of dedicated pods pass through buffers of HTTP and gRPC, which nobody else wipes.
            wipe_blocks_of_this_thread();
            runtime()?.block_on(app::run(*options))?;
        }
        Command::Mux { socket, guest, host_port } => {
            start_log();
            runtime()?.block_on(Mux { socket, guest, host_ports: host_port }.run())?;
        }
        Command::Conform(options) => return runtime()?.block_on(conform::run(&options)),
        Command::Check { placements } => return check(&placements),
        Command::Status { json, agent } => status(&agent.run_dir, json)?,
        Command::Wait { phase, pod, timeout, agent } => {
            let phase = serde_json::from_value(phase.clone().into()).with_context(|| format!("no phase {phase}"))?;
            let timeout_ms = timeout.saturating_mul(1000);
            ask(&agent.run_dir, &Request::Wait { phase, pod_uid: pod, timeout_ms })?;
        }
        Command::Drain { pod_uid, agent } => tell(&agent.run_dir, &Request::Drain { pod_uid }, "drained")?,
        Command::Restart { pod_uid, agent } => tell(&agent.run_dir, &Request::Restart { pod_uid }, "restarted")?,
        Command::Sandbox { pod_uid, sandbox, agent } => {
            tell(&agent.run_dir, &Request::Sandbox { pod_uid, sandbox }, "may start its containers")?;
        }
        Command::Stop { agent } => tell(&agent.run_dir, &Request::Stop, "stopped")?,
    }
    Ok(ExitCode::SUCCESS)
}

/// One thread: the children's lives are tied to the thread that starts them, and this one lives as long as we do.
fn runtime() -> anyhow::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_current_thread().enable_all().build().context("cannot start")
}

fn start_log() {
    let filter = tracing_subscriber::EnvFilter::try_from_default_env().unwrap_or_else(|_| "info".into());
    let colours = stderr().is_terminal();
    let log = tracing_subscriber::fmt().with_env_filter(filter).with_writer(stderr);
    log.with_ansi(colours).with_target(false).init();
}

fn check(placements: &Path) -> anyhow::Result<ExitCode> {
    match load::load(placements, None, None) {
        Ok(placed) => {
            print(&format!("{} placements, no mistakes\n", placed.len()))?;
            Ok(ExitCode::SUCCESS)
        }
        Err(mistakes) => {
            let _ = writeln!(stderr(), "{}", mistakes.join("\n"));
            Ok(ExitCode::FAILURE)
        }
    }
}

fn status(run_dir: &Path, json: bool) -> anyhow::Result<()> {
    let Some(status) = ask(run_dir, &Request::Status)?.status else { return Ok(()) };
    let text = if json { serde_json::to_string(&status)? } else { show::text(&status) };
    print(&(text + "\n"))?;
    Ok(())
}

fn tell(run_dir: &Path, request: &Request, done: &str) -> anyhow::Result<()> {
    let text = match ask(run_dir, request)?.pod {
        Some(pod) => format!("{} {done}, generation {}\n", pod.pod_uid, pod.generation),
        None => format!("{done}\n"),
    };
    print(&text)?;
    Ok(())
}
