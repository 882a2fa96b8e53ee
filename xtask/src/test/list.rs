//! Builds the test binaries and lists their tests with their groups.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context;
use serde_json::Value;

use super::group::Group;
use crate::{paths, report};

/// The supervisor's test binary that tests the library in process.
const IN_PROCESS_TARGET: &str = "parts";

/// One test of one binary.
pub(super) struct Test {
    pub(super) binary: PathBuf,
    /// Directory of its package, which is its working directory.
    pub(super) package: PathBuf,
    pub(super) name: String,
    pub(super) group: &'static Group,
    /// Whether it calls a library, as opposed to starting programs.
    pub(super) is_in_process: bool,
}

/// Compiles the workspace and returns every test, ordered by binary.
pub(super) fn build(cargo_args: &[&str]) -> anyhow::Result<Vec<Test>> {
    let mut cargo = paths::cargo();
    cargo.args(["test", "--no-run", "--message-format=json-render-diagnostics"]).args(cargo_args);
    let messages = report::build("building the tests", &mut cargo)?;

    let mut tests = Vec::new();
    for line in messages.lines().filter(|line| line.starts_with('{')) {
        let message: Value = serde_json::from_str(line)?;
        if let Some(binary) = message["executable"].as_str()
            && message["profile"]["test"] == true
        {
            tests.extend(list_tests(Path::new(binary), &message)?);
        }
    }

    Ok(tests)
}

/// Lists the tests of the binary that Cargo's `compiler-artifact` message describes.
fn list_tests(binary: &Path, artifact: &Value) -> anyhow::Result<Vec<Test>> {
    let manifest = artifact["manifest_path"].as_str().context("artifact without a manifest")?;
    let package = Path::new(manifest).parent().context("manifest without a directory")?;

    let is_unit = artifact["target"]["kind"][0] != "test";
    let is_in_process = is_unit || artifact["target"]["name"] == IN_PROCESS_TARGET;
    let default_group = Group::named(if is_unit { "unit" } else { "integration" })?;

    let all = list_names(binary, &[])?;
    let ignored = list_names(binary, &["--ignored"])?;

    // Stable libtest prints ignore reasons only in a run, so start one in which every test is skipped or ignored.
    let skips = all.iter().filter(|name| !ignored.contains(name)).flat_map(|name| ["--skip", name]);
    let reasons = report::quiet(Command::new(binary).arg("--exact").args(skips))?;

    let mut tests = Vec::new();
    for name in all {
        let group = if ignored.contains(&name) {
            ignored_group(&name, &reasons).with_context(|| format!("test {name}"))?
        } else {
            default_group
        };
        tests.push(Test { binary: binary.to_owned(), package: package.to_owned(), name, group, is_in_process });
    }

    Ok(tests)
}

fn list_names(binary: &Path, args: &[&str]) -> anyhow::Result<Vec<String>> {
    let text = report::quiet(Command::new(binary).args(["--list", "--format", "terse"]).args(args))?;
    Ok(text.lines().filter_map(|line| line.strip_suffix(": test")).map(str::to_owned).collect())
}

/// Finds the group in libtest's `output`. libtest-mimic has no ignore reasons, so its tests are named `[REASON] NAME`.
fn ignored_group(name: &str, output: &str) -> anyhow::Result<&'static Group> {
    let prefix = format!("test {name} ");
    let reason = || Some(output.lines().find_map(|line| line.strip_prefix(&prefix))?.split_once("... ignored, ")?.1);
    let reason = name.strip_prefix('[').or_else(reason).and_then(|reason| reason.split_once(':'));
    Group::named(reason.context(r#"ignored without a group; write #[ignore = "GROUP: needs ..."]"#)?.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    const OUTPUT: &str = "test a::bc ... ignored, root: needs root\ntest a::b ... ignored, interop: needs curl\n\
                          test bare ... ignored\ntest typo ... ignored, rot: needs root\n";

    #[test]
    fn reads_group_from_ignore_reason() -> anyhow::Result<()> {
        assert_eq!(ignored_group("a::b", OUTPUT)?.name, "interop");
        assert_eq!(ignored_group("[long: takes minutes] nginx", "")?.name, "long");
        Ok(())
    }

    #[test]
    fn rejects_ignored_test_without_group() {
        assert!(ignored_group("bare", OUTPUT).is_err());
        assert!(ignored_group("typo", OUTPUT).is_err());
    }
}
