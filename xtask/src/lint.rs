//! `cargo xtask lint`: static checks, which `cargo xtask test` also runs with `--ci` or `--all`.

use std::collections::BTreeSet;
use std::process::{Command, ExitCode};

use anyhow::{Context, ensure};
use serde::Deserialize;

use self::Verdict::{NotRun, Passed};
use crate::layout::WASM;
use crate::tools::pinned::{ACTIONLINT, BUNDLED, DENY};
use crate::{layout, paths, report};

/// Compiles the workspace's crates with `clippy-driver`, so that one build yields both the tests and the lints.
/// `cargo clippy` shares no library with a build, and would analyze every crate and dependency a second time.
pub(crate) const WITH_CLIPPY: &str = r#"--config=build.rustc-workspace-wrapper="clippy-driver""#;

/// The result of a check that did not fail.
#[must_use]
pub(crate) enum Verdict {
    Passed,
    /// The check could not run, for this reason.
    NotRun(&'static str),
}

/// One static check.
pub(crate) struct Check {
    pub(crate) name: &'static str,
    pub(crate) run: fn() -> anyhow::Result<Verdict>,
}

/// A line of Cargo's `--message-format=json`.
#[derive(Deserialize)]
#[serde(tag = "reason", rename_all = "kebab-case")]
enum CargoMessage {
    CompilerMessage {
        message: Diagnostic,
    },
    #[serde(other)]
    Other,
}

#[derive(Deserialize)]
struct Diagnostic {
    rendered: String,
}

/// The checks that `--ci` runs before it builds. The first failure ends a run.
pub(crate) const CHECKS: &[Check] = &[
    Check { name: "rustfmt", run: rustfmt },
    Check { name: "actionlint", run: actionlint },
    Check { name: "CSI driver dependencies", run: csi_dependencies },
    Check { name: "cargo-deny", run: dependency_policy },
    Check { name: "advisories", run: advisories },
];

/// Further passes over the same code, which `--ci` leaves to `--all`.
pub(crate) const EXTRA_CHECKS: &[Check] = &[
    Check { name: "clippy with fuzz targets", run: clippy },
    Check { name: "clippy without wasm", run: clippy_without_wasm },
    Check { name: "rustdoc", run: rustdoc },
];

/// Crates that may be linked into `nova-uds-csi`, which runs as root on every node.
const CSI_DEPENDENCIES: [&str; 9] = [
    // Workspace crates.
    "nova-alloc nova-daemon nova-linux nova-proto nova-uds-csi",
    // Syscalls.
    "bitflags errno libc linux-raw-sys memoffset nix rustix socket2",
    // Async runtime.
    "atomic-waker bytes futures-channel futures-core futures-sink futures-task futures-util mio pin-project pin-project-lite \
     signal-hook-registry slab tokio tokio-stream tokio-util",
    // gRPC, server side only.
    "base64 equivalent fnv h2 hashbrown http http-body http-body-util httparse httpdate hyper hyper-util indexmap itoa \
     percent-encoding prost sync_wrapper tonic tonic-prost tower tower-layer tower-service",
    // Command line and table output.
    "anstream anstyle anstyle-parse anstyle-query clap clap_builder clap_lex colorchoice comfy-table is_terminal_polyfill \
     strsim terminal_size unicode-segmentation unicode-width utf8parse",
    // Metrics.
    "foldhash",
    // Logging.
    "lazy_static log matchers nu-ansi-term once_cell regex-automata regex-syntax sharded-slab smallvec thread_local tracing \
     tracing-core tracing-log tracing-serde tracing-subscriber",
    // Metrics encoding.
    "dtoa lock_api parking_lot parking_lot_core prometheus-client scopeguard",
    // Shared by all of the project's daemons.
    "arc-swap cfg-if humantime ipnet memchr serde serde_core serde_json serde_spanned spiffe strum subtle thiserror \
     toml toml_datetime toml_parser toml_writer winnow zeroize zmij",
];

pub(crate) fn run() -> anyhow::Result<ExitCode> {
    for check in CHECKS.iter().chain(EXTRA_CHECKS) {
        let verdict = (check.run)().context(check.name)?;
        if let NotRun(reason) = verdict {
            println!("{}: not run: {reason}", check.name);
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn rustfmt() -> anyhow::Result<Verdict> {
    execute(paths::cargo().args(["fmt", "--all", "--check"])).context("run `cargo fmt --all`")
}

fn actionlint() -> anyhow::Result<Verdict> {
    let dir = paths::root().join(".github/workflows");
    execute(Command::new(ACTIONLINT.program()?).args(layout::files(&dir)?).current_dir(dir))
}

/// Fails if the build with `cargo_args`, which include [`WITH_CLIPPY`], has any warning.
pub(crate) fn build_warnings(cargo_args: &[&str]) -> anyhow::Result<Verdict> {
    let mut cargo = paths::cargo();
    cargo.args(["build", "--lib", "--bins", "--tests", "--examples"]).args(cargo_args);
    report::build("building the other programs", &mut cargo)?;

    // Cargo replays the diagnostics of crates that are up to date.
    let messages = report::quiet(cargo.arg("--message-format=json"))?;
    deny_diagnostics(&messages)
}

fn deny_diagnostics(messages: &str) -> anyhow::Result<Verdict> {
    // A library and its unit tests report the same warnings.
    let mut diagnostics = BTreeSet::new();
    for line in messages.lines() {
        if let CargoMessage::CompilerMessage { message } = serde_json::from_str(line)? {
            diagnostics.insert(message.rendered);
        }
    }

    ensure!(diagnostics.is_empty(), "warnings are denied:\n{}", String::from_iter(diagnostics));
    Ok(Passed)
}

/// Also covers the fuzz targets, which an ordinary build cannot link.
fn clippy() -> anyhow::Result<Verdict> {
    let args = ["clippy", "--workspace", "--all-targets", WASM, "--features=nova-fuzz/targets", "--", "-D", "warnings"];
    report::build("clippy", paths::cargo().args(args))?;
    Ok(Passed)
}

/// Checks nova-policy and its dependencies, which contain all product code that depends on the feature.
fn clippy_without_wasm() -> anyhow::Result<Verdict> {
    let args = ["clippy", "--workspace", "--bin=nova-policy", "--", "-D", "warnings"];
    report::build("clippy without wasm", paths::cargo().args(args))?;
    Ok(Passed)
}

fn rustdoc() -> anyhow::Result<Verdict> {
    let args = ["doc", "--workspace", "--keep-going", "--no-deps", "--lib", "--document-private-items", WASM];
    report::build("rustdoc", paths::cargo().args(args).env("RUSTDOCFLAGS", "-D warnings"))?;
    Ok(Passed)
}

fn dependency_policy() -> anyhow::Result<Verdict> {
    execute(deny()?.args(["check", "bans", "licenses", "sources"]))
}

/// Checks the lock files of the workspace and of the bundled programs against a fresh copy of the RustSec database.
pub(crate) fn advisories() -> anyhow::Result<Verdict> {
    if report::quiet(deny()?.args(["fetch", "db"])).is_err() {
        return Ok(NotRun("`cargo deny fetch db` failed to fetch the database"));
    }

    for tool in BUNDLED {
        let mut command = deny()?;
        command.args(["--locked", "--exclude-dev", "--manifest-path"]).arg(tool.crate_source()?.join("Cargo.toml"));
        command.args(["check", "--disable-fetch", "--config"]).arg(paths::root().join("xtask/deny-bundled.toml"));
        report::quiet(command.arg("advisories")).context(tool.name)?;
    }

    execute(deny()?.args(["check", "advisories"]))
}

fn deny() -> anyhow::Result<Command> {
    let mut command = Command::new(DENY.program()?);
    command.current_dir(paths::root()).args(["--log-level", "error"]);
    Ok(command)
}

fn csi_dependencies() -> anyhow::Result<Verdict> {
    let args = ["tree", "--locked", "--package=nova-uds-csi", "--edges=normal,no-proc-macro", "--prefix=none"];
    let tree = report::quiet(paths::cargo().args(args))?;
    let linked: BTreeSet<&str> = tree.lines().filter_map(|line| line.split(' ').next()).collect();
    ensure!(linked.contains("tonic"), "unexpected output from cargo tree:\n{tree}");

    let allowed = CSI_DEPENDENCIES.iter().flat_map(|names| names.split_whitespace()).collect();
    let extra: Vec<_> = linked.difference(&allowed).collect();
    ensure!(extra.is_empty(), "{extra:?} not allowed; see `cargo tree --package nova-uds-csi --invert NAME`");
    Ok(Passed)
}

fn execute(command: &mut Command) -> anyhow::Result<Verdict> {
    let status = command.stdout(std::io::stderr()).status()?;
    ensure!(status.success(), "{status}");
    Ok(Passed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn denies_build_with_warning() {
        let finished = r#"{"reason":"build-finished","success":true}"#;
        assert!(deny_diagnostics(finished).is_ok());

        let warning = r#"{"reason":"compiler-message","message":{"rendered":"warning: unused"}}"#;
        let error = deny_diagnostics(&[warning, warning, finished].join("\n")).err().unwrap();
        assert_eq!(error.to_string(), "warnings are denied:\nwarning: unused");
    }
}
