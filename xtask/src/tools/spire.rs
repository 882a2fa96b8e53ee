//! Builds the SPIRE server and agent for tests and the demo.
//!
//! They are built from source once and cached. Unused plugins are removed first, since the cloud plugins account for
//! most of the code and build time.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::ensure;
use serde::Deserialize;

use crate::{paths, report};

pub(crate) const VERSION: &str = "1.15.3";
/// Go module checksum of the SPIRE sources. Their `go.sum` pins all dependencies.
const MODULE_SUM: &str = "h1:z1h9DOYWtPdPQiKL2F+BShzfTq0k235tdROg0WRo8S8=";
pub(crate) const PROGRAMS: [&str; 2] = ["spire-server", "spire-agent"];
/// Plugins used by the test configurations.
const PLUGINS: [&str; 4] = ["disk", "jointoken", "memory", "unix"];

/// Output of `go mod download -json`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct GoModule {
    dir: PathBuf,
    sum: String,
}

/// Builds the server and the agent into `dir/bin`.
pub(crate) fn build(version: &str, dir: &Path) -> anyhow::Result<()> {
    let source = dir.join("source");
    let bin = dir.join("bin");
    fs::create_dir_all(&bin)?;
    unpack(&source)?;

    for component in ["server", "agent"] {
        prune_catalog(&source.join("pkg").join(component).join("catalog"))?;
    }

    let mut build = paths::go("build")?;
    build.args(["-mod=readonly", "-o"]).arg(bin);
    build.args(PROGRAMS.map(|program| format!("./cmd/{program}"))).current_dir(&source);
    report::command(&format!("building spire {version} (a few minutes)"), &mut build)?;
    Ok(fs::remove_dir_all(source)?)
}

/// Downloads and verifies the sources, and copies them to a writable directory.
fn unpack(source: &Path) -> anyhow::Result<()> {
    let mut download = paths::go("mod")?;
    download.args(["download", "-json", &format!("github.com/spiffe/spire@v{VERSION}")]);
    let module: GoModule = serde_json::from_str(&report::quiet(&mut download)?)?;
    ensure!(module.sum == MODULE_SUM, "SPIRE source checksum mismatch: got {}, expected {MODULE_SUM}", module.sum);
    report::quiet(Command::new("cp").args(["-r", "--no-preserve=mode"]).arg(module.dir).arg(source)).map(drop)
}

/// Removes unused plugins from the Go files in a catalog directory.
fn prune_catalog(catalog_dir: &Path) -> anyhow::Result<()> {
    for file in fs::read_dir(catalog_dir)? {
        let path = file?.path();
        let text = fs::read_to_string(&path)?;
        fs::write(&path, remove_unused_plugins(&text))?;
    }
    Ok(())
}

/// Removes the imports and `BuiltIn()` entries of unused plugins from Go source.
fn remove_unused_plugins(source: &str) -> String {
    let builtin_name = |line| str::trim(line).strip_suffix(".BuiltIn(),");
    let unused: Vec<&str> = source.lines().filter_map(builtin_name).filter(|name| !PLUGINS.contains(name)).collect();
    let is_unused =
        |line| builtin_name(line).or_else(|| imported_plugin(line)).is_some_and(|name| unused.contains(&name));
    source.lines().filter(|line| !is_unused(line)).flat_map(|line| [line, "\n"]).collect()
}

/// Returns the name that a plugin import binds: its alias, or `disk` for `"…/plugin/keymanager/disk"`.
fn imported_plugin(line: &str) -> Option<&str> {
    let (alias, path) = line.trim().strip_suffix('"')?.split_once('"')?;
    let (_, kind_and_name) = path.split_once("/plugin/")?;
    let (_, name) = kind_and_name.split_once('/')?;
    Some(if alias.is_empty() { name } else { alias.trim() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removes_only_unused_plugins() {
        let source = r#"import (
	"example.org/pkg/server/plugin/keymanager"
	"example.org/pkg/server/plugin/keymanager/cloud"
	"example.org/pkg/server/plugin/keymanager/disk"
	renamed "example.org/pkg/server/plugin/keymanager/other"
	"example.org/pkg/server/plugin/keymanager/special"
)
var special = special.New()
var list = []BuiltIn{
	cloud.BuiltIn(),
	disk.BuiltIn(),
	renamed.BuiltIn(),
}
"#;

        let expected = r#"import (
	"example.org/pkg/server/plugin/keymanager"
	"example.org/pkg/server/plugin/keymanager/disk"
	"example.org/pkg/server/plugin/keymanager/special"
)
var special = special.New()
var list = []BuiltIn{
	disk.BuiltIn(),
}
"#;
        assert_eq!(remove_unused_plugins(source), expected);
    }
}
