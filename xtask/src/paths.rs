//! Locates the workspace, the target directory and host programs.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

use anyhow::Context;

use crate::report;

/// Common to all Go builds, so that they share Go's build cache. The programs are only test peers, so they
/// are built without inlining (`-l`), and SPIRE's SQLite without optimization.
pub(crate) const GO_ENV: [(&str, &str); 2] =
    [("GOFLAGS", "-trimpath -buildvcs=false '-gcflags=all=-l -dwarf=false' -ldflags=-s"), ("CGO_CFLAGS", "-O0")];

/// Selects every package except those of the Helm chart, whose dependencies take minutes to build.
pub(crate) const WITHOUT_KUBERNETES: [&str; 4] =
    ["--workspace", "--exclude=nova-kube-*", "--exclude=nova-controller", "--exclude=nova-probe"];

/// Prepares a `cargo` command that runs in the workspace root.
pub(crate) fn cargo() -> Command {
    let mut command = Command::new(std::env::var("CARGO").as_deref().unwrap_or("cargo"));
    command.current_dir(root());
    command
}

/// Returns the workspace root.
pub(crate) fn root() -> PathBuf {
    let manifest_dir = Path::new(env!("CARGO_MANIFEST_DIR"));
    manifest_dir.parent().unwrap_or(manifest_dir).to_owned()
}

/// Returns Cargo's target directory, honouring the user's configuration.
pub(crate) fn target_dir() -> anyhow::Result<PathBuf> {
    static TARGET_DIR: OnceLock<PathBuf> = OnceLock::new();
    if let Some(cached) = TARGET_DIR.get() {
        return Ok(cached.clone());
    }

    let text = report::quiet(cargo().args(["metadata", "--no-deps", "--format-version", "1", "--offline"]))?;
    let metadata: serde_json::Value = serde_json::from_str(&text)?;
    let dir = metadata["target_directory"].as_str().context("cargo metadata did not report a target directory")?;
    Ok(TARGET_DIR.get_or_init(|| dir.into()).clone())
}

/// Returns the directory of the programs that a Cargo profile builds.
pub(crate) fn profile_dir(profile: &str) -> anyhow::Result<PathBuf> {
    Ok(target_dir()?.join(profile_dir_name(profile)))
}

pub(crate) fn profile_dir_name(profile: &str) -> &str {
    if profile == "dev" { "debug" } else { profile }
}

/// Finds a program in [`search_path`], or checks an absolute path.
pub(crate) fn find(program: &str) -> Option<PathBuf> {
    search_path().into_iter().map(|dir| dir.join(program)).find(|file| file.is_file())
}

/// Returns `PATH` followed by directories that it often lacks.
pub(crate) fn search_path() -> Vec<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).chain(["/usr/sbin", "/sbin", "/usr/local/go/bin"].map(PathBuf::from)).collect()
}

/// Prepares a `go` command.
pub(crate) fn go(subcommand: &str) -> anyhow::Result<Command> {
    let mut go = Command::new(find("go").context("install Go from https://go.dev/dl to build it")?);
    go.arg(subcommand).envs(GO_ENV);
    // The compiler spends much of its time collecting garbage.
    go.env("GOGC", "400");
    Ok(go)
}

/// Creates a directory under `target/` for files that depend on this checkout.
pub(crate) fn work_dir(name: &str) -> anyhow::Result<PathBuf> {
    let dir = target_dir()?.join("xtask").join(name);
    std::fs::create_dir_all(&dir).with_context(|| dir.display().to_string())?;
    Ok(dir)
}

/// Finds the source that cargo has unpacked for `NAME-VERSION`.
pub(crate) fn source_dir(id: &str) -> Option<PathBuf> {
    let home = std::env::var_os("CARGO_HOME").map(PathBuf::from).or_else(|| Some(std::env::home_dir()?.join(".cargo")));
    let registries = std::fs::read_dir(home?.join("registry/src")).ok()?;
    registries.flatten().map(|registry| registry.path().join(id)).find(|dir| dir.is_dir())
}
