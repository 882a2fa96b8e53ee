//! `cargo xtask policy-wasm`: compiles the Rego policy with OPA into the committed `policy.wasm`.
//!
//! The output is reproducible for a given OPA version, so `--check` is a byte comparison. A `sha256sum` file records
//! the source, which lets a test detect a stale module without OPA.

use std::path::Path;
use std::process::{Command, ExitCode};

use anyhow::{Context, bail};

use crate::tools::pinned::OPA;
use crate::{paths, report};

const REGO_DIR: &str = "policy/rego";
const REGO_FILE: &str = "authz.rego";
const WASM_FILE: &str = "policy.wasm";
const CHECKSUM_FILE: &str = "policy.wasm.sha256";
const ENTRY_POINT: &str = "nova/authz/decision";

/// Arguments of `cargo xtask policy-wasm`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Fail if the committed module is out of date, without changing it
    #[arg(long)]
    check: bool,
}

pub(crate) fn run(args: &Args) -> anyhow::Result<ExitCode> {
    let opa = OPA.program()?;
    let version = report::quiet(Command::new(&opa).arg("version"))?;
    if !version.lines().any(|line| line == format!("Version: {}", OPA.version)) {
        bail!("{} is not OPA {}; install that version, or micromamba", opa.display(), OPA.version);
    }

    let dir = paths::root().join(REGO_DIR);
    let built = build(&opa, &dir)?;
    let path = dir.join(WASM_FILE);
    if args.check {
        if std::fs::read(&path).with_context(|| path.display().to_string())? != built {
            bail!(
                "{REGO_DIR}/{WASM_FILE} differs from the output of OPA {} for {REGO_FILE}; run: cargo xtask \
                 policy-wasm",
                OPA.version
            );
        }
    } else {
        std::fs::write(&path, &built)?;
        let sums = report::quiet(Command::new("sha256sum").args([REGO_FILE, WASM_FILE]).current_dir(&dir))?;
        std::fs::write(dir.join(CHECKSUM_FILE), sums)?;
        eprintln!("wrote {REGO_DIR}/{WASM_FILE}: {} bytes", built.len());
    }

    Ok(ExitCode::SUCCESS)
}

/// Builds in a separate directory with a relative source path, because OPA embeds paths in its output.
fn build(opa: &Path, dir: &Path) -> anyhow::Result<Vec<u8>> {
    let work = paths::work_dir("policy-wasm")?;
    std::fs::copy(dir.join(REGO_FILE), work.join(REGO_FILE))?;
    let mut build = Command::new(opa);
    build.args(["build", "-t", "wasm", "-e", ENTRY_POINT, "-o", "bundle.tar.gz", REGO_FILE]).current_dir(&work);
    report::command("compiling the Rego with OPA", &mut build)?;

    // OPA's archive entries have a leading slash.
    report::quiet(Command::new("tar").args(["-xzf", "bundle.tar.gz", "/policy.wasm"]).current_dir(&work))?;
    Ok(std::fs::read(work.join(WASM_FILE))?)
}
