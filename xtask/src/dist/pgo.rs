//! Profile-guided optimization of the supervisor, with the benchmarks as the training load.
//!
//! See <https://doc.rust-lang.org/rustc/profile-guided-optimization.html>.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context;

use crate::tools::{ToolSet, llvm};
use crate::{bench, paths, report, setup};

const SUPERVISOR: &str = "nova-supervisor";
/// The supervisors of the package and of the node image. Each is also the name of its Cargo package.
const SUPERVISORS: [&str; 2] = [SUPERVISOR, "nova-kube-supervisor"];
/// A jailed supervisor cannot write a profile when it exits. In LLVM's continuous mode (`%c`), it maps its counters to
/// the file when it starts. With `%m`, all processes add to one file.
const RAW_PROFILE: &str = "%m%c.profraw";
const CONTINUOUS_MODE: &str = "-Cllvm-args=-runtime-counter-relocation";
/// Continuous mode records no value profiles, so neither build may expect them.
const NO_VALUE_PROFILES: &str = "-Cllvm-args=-disable-vp";
const TRAINING_CASES: &str = "app-http,app-http-full,app-grpc,app-connection,app-tcp,app-megabyte,keep-alive,grpc,\
                              new-connection,token,unique-path,plain,credential,intercepted,events,new-tunnel,\
                              download,upload";
const TRAINING_ROWS: [&str; 6] = ["nova", "nova, no relay", "token", "new ID", "uncached", "credential"];

/// The supervisors, built with profile-guided optimization.
pub(crate) struct OptimizedSupervisors {
    dir: PathBuf,
}

impl OptimizedSupervisors {
    /// Builds an instrumented supervisor with the Cargo profile `profile`, trains it, and builds again.
    pub(super) fn build(profile: &str) -> anyhow::Result<Self> {
        let profdata = llvm::find("llvm-profdata")?;
        setup::install(&[ToolSet::Namespaces, ToolSet::Lab, ToolSet::Bench])?;

        // With an explicit target, the flags do not apply to build scripts and macros.
        let target = rustc_print("host-tuple")?;
        let dir = paths::target_dir()?.join(&target).join(paths::profile_dir_name(profile));

        let mut instrumented = cargo_build(profile, &target, &["-Cprofile-generate", CONTINUOUS_MODE]);
        report::build("building an instrumented supervisor", instrumented.args(["--bin", SUPERVISOR]))?;

        let counts = train(&dir.join(SUPERVISOR), &profdata)?;

        let mut optimized = cargo_build(profile, &target, &[&format!("-Cprofile-use={}", counts.display())]);
        report::build("building the optimized supervisors", &mut optimized)?;
        Ok(Self { dir })
    }

    /// Replaces the supervisors among the programs of `profile`, until Cargo next builds them.
    pub(super) fn install(&self, profile: &str) -> anyhow::Result<()> {
        for name in SUPERVISORS {
            // The old file is a hard link into Cargo's cache, so it must not be written to.
            let destination = paths::profile_dir(profile)?.join(name);
            let temporary = destination.with_extension("pgo");
            fs::copy(self.dir.join(name), &temporary).with_context(|| format!("failed to copy {name}"))?;
            fs::rename(temporary, destination)?;
        }

        Ok(())
    }
}

/// Both builds select the same packages and features, because those are part of the symbol names in the counts.
fn cargo_build(profile: &str, target: &str, rustflags: &[&str]) -> Command {
    let mut cargo = paths::cargo();
    cargo.args(["build", "--locked", "--profile", profile, "--target", target, "--features=nova-supervisor/wasm"]);
    cargo.args(SUPERVISORS.iter().flat_map(|package| ["--package", package]));

    let inherited = std::env::var("RUSTFLAGS").unwrap_or_default();
    let mut flags: Vec<_> = inherited.split_whitespace().collect();
    flags.extend(rustflags);
    flags.push(NO_VALUE_PROFILES);
    cargo.env("CARGO_ENCODED_RUSTFLAGS", flags.join("\x1f"));
    cargo
}

/// Runs the benchmarks against an instrumented supervisor, and returns the file with its execution counts.
fn train(supervisor: &Path, profdata: &Path) -> anyhow::Result<PathBuf> {
    let work = paths::work_dir("pgo")?;
    let raw = work.join("raw");
    if raw.exists() {
        fs::remove_dir_all(&raw)?;
    }

    let mut bench = bench::lab_command()?;
    bench.arg("--supervisor").arg(supervisor);
    bench.args(["--rounds=1", "--seconds=2", "--case", TRAINING_CASES]);
    bench.args(TRAINING_ROWS.map(|row| format!("--row={row}")));
    report::command("training the supervisor", bench.env("LLVM_PROFILE_FILE", raw.join(RAW_PROFILE)))?;

    let counts = work.join("supervisor.profdata");
    report::quiet(Command::new(profdata).args(["merge", "--output"]).arg(&counts).arg(raw))?;
    Ok(counts)
}

fn rustc_print(name: &str) -> anyhow::Result<String> {
    let output = report::quiet(Command::new("rustc").args(["--print", name]))?;
    Ok(output.trim().to_owned())
}
