//! `cargo xtask lint`: static checks, which `cargo xtask test --ci` also runs.

use std::collections::BTreeSet;
use std::process::{Command, ExitCode};

use anyhow::{Context, ensure};

use crate::pinned::DENY;
use crate::{paths, report};

/// The feature set that CI both lints and tests.
pub(crate) const WASM: &str = "--features=nova-supervisor/wasm,nova-policy/wasm";

type Check = fn() -> anyhow::Result<()>;

pub(crate) const CHECKS: [(&str, Check); 5] = [
    ("rustfmt", rustfmt),
    ("clippy", clippy),
    ("rustdoc", rustdoc),
    ("cargo-deny", deny),
    ("CSI driver dependencies", csi_dependencies),
];

/// Crates that may be linked into `nova-uds-csi`, which runs as root on every node.
const CSI_DEPENDENCIES: [&str; 8] = [
    // Workspace crates.
    "nova-alloc nova-daemon nova-proto nova-uds-csi",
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
    // Logging.
    "lazy_static log matchers nu-ansi-term once_cell regex-automata regex-syntax sharded-slab smallvec thread_local tracing \
     tracing-core tracing-log tracing-serde tracing-subscriber",
    // Metrics encoding.
    "dtoa lock_api parking_lot parking_lot_core prometheus-client scopeguard",
    // Shared by all of the project's daemons.
    "arc-swap cfg-if humantime ipnet memchr serde serde_core serde_json serde_spanned spiffe subtle thiserror toml \
     toml_datetime toml_parser toml_writer winnow zeroize zmij",
];

pub(crate) fn run() -> anyhow::Result<ExitCode> {
    CHECKS.iter().try_for_each(|(name, check)| check().context(*name))?;
    Ok(ExitCode::SUCCESS)
}

fn rustfmt() -> anyhow::Result<()> {
    execute(paths::cargo().args(["fmt", "--all", "--check"])).context("run `cargo fmt --all`")
}

/// Also type-checks the fuzz targets.
fn clippy() -> anyhow::Result<()> {
    let args = ["clippy", "--workspace", "--all-targets", WASM, "--features=nova-fuzz/targets", "--", "-D", "warnings"];
    execute(paths::cargo().args(args))?;
    // The default build has no wasm engine. Only nova-policy has code that depends on the feature.
    execute(paths::cargo().args(["clippy", "--workspace", "--bin=nova-policy", "--", "-D", "warnings"]))
}

fn rustdoc() -> anyhow::Result<()> {
    let args = ["doc", "--workspace", "--no-deps", "--lib", "--document-private-items", WASM];
    execute(paths::cargo().args(args).env("RUSTDOCFLAGS", "-D warnings"))
}

fn deny() -> anyhow::Result<()> {
    let program = DENY.program()?;
    let deny = |args: &[&str]| {
        let mut command = Command::new(&program);
        command.current_dir(paths::root()).args(["--log-level", "error"]).args(args);
        command
    };
    let online = report::quiet(&mut deny(&["fetch", "db"])).is_ok();
    if !online {
        eprintln!("warning: advisories are not checked, because their database is unreachable");
    }
    execute(deny(&["check", "bans", "licenses", "sources"]).args(online.then_some("advisories")))
}

fn csi_dependencies() -> anyhow::Result<()> {
    let args = ["tree", "--locked", "--package=nova-uds-csi", "--edges=normal,no-proc-macro", "--prefix=none"];
    let tree = report::quiet(paths::cargo().args(args))?;
    let linked: BTreeSet<&str> = tree.lines().filter_map(|line| line.split(' ').next()).collect();
    ensure!(linked.contains("tonic"), "unexpected output from cargo tree:\n{tree}");
    let allowed = CSI_DEPENDENCIES.iter().flat_map(|names| names.split_whitespace()).collect();
    let extra: Vec<_> = linked.difference(&allowed).collect();
    ensure!(extra.is_empty(), "{extra:?} not allowed; see `cargo tree --package nova-uds-csi --invert NAME`");
    Ok(())
}

fn execute(command: &mut Command) -> anyhow::Result<()> {
    let status = command.stdout(std::io::stderr()).status()?;
    ensure!(status.success(), "{status}");
    Ok(())
}
