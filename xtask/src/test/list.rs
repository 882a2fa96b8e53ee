//! Builds the test binaries and lists their tests with their groups.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, ensure};
use serde_json::Value;

use super::group::Group;
use crate::{paths, report};

/// One test of one binary.
pub(super) struct Test {
    pub(super) binary: PathBuf,
    /// Directory of its package, which is its working directory.
    pub(super) package: PathBuf,
    pub(super) name: String,
    pub(super) group: &'static Group,
}

/// Compiles the workspace and returns every test, ordered by binary.
pub(super) fn build(cargo_args: &[&str]) -> anyhow::Result<Vec<Test>> {
    let mut cargo = paths::cargo();
    cargo.args(["test", "--no-run", "--message-format=json-render-diagnostics"]).args(cargo_args);
    let output = cargo.stderr(Stdio::inherit()).output().context("failed to run cargo")?;
    ensure!(output.status.success(), "failed to compile the tests");

    let mut tests = Vec::new();
    for line in String::from_utf8_lossy(&output.stdout).lines().filter(|line| line.starts_with('{')) {
        let message: Value = serde_json::from_str(line)?;
        let Some(binary) = message["executable"].as_str().filter(|_| message["profile"]["test"] == true) else {
            continue;
        };
        let package = message["manifest_path"].as_str().and_then(|path| Path::new(path).parent());
        let default = if message["target"]["kind"][0] == "test" { "integration" } else { "unit" };
        tests.extend(list_tests(Path::new(binary), package.context("artifact without a manifest")?, default)?);
    }

    Ok(tests)
}

fn list_tests(binary: &Path, package: &Path, default_group: &str) -> anyhow::Result<Vec<Test>> {
    let list = |args: &[&str]| -> anyhow::Result<Vec<String>> {
        let text = report::quiet(Command::new(binary).args(["--list", "--format", "terse"]).args(args))?;
        Ok(text.lines().filter_map(|line| line.strip_suffix(": test")).map(str::to_owned).collect())
    };

    let all = list(&[])?;
    let ignored = list(&["--ignored"])?;

    // Stable libtest prints ignore reasons only in a run, so start one in which every test is skipped or ignored.
    let skips = all.iter().filter(|name| !ignored.contains(name)).flat_map(|name| ["--skip", name]);
    let reasons = report::quiet(Command::new(binary).arg("--exact").args(skips))?;
    let test = |name: String| {
        let group = if ignored.contains(&name) { ignored_group(&name, &reasons) } else { Group::named(default_group) };
        let group = group.with_context(|| format!("test {name}"))?;
        Ok(Test { binary: binary.to_owned(), package: package.to_owned(), name, group })
    };
    all.into_iter().map(test).collect()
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
