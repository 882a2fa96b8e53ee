//! Builds the test binaries and lists their tests with their groups and prerequisites.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context;
use serde_json::Value;

use super::group::{Group, SUITES};
use super::prerequisites::{self, Prerequisite, Tier};
use crate::tools::ToolSet;
use crate::{paths, report};

/// The supervisor's test binary that tests the library in process.
const IN_PROCESS_TARGET: &str = "parts";
/// The modules of the supervisor's tests that run on both of its HTTP/1 paths.
pub(super) const HTTP1_MODULES: &[&str] = &[
    "audit::close_reasons::",
    "audit::in_progress::",
    "credentials::filter::",
    "credentials::secrecy::",
    "egress::denials::",
    "egress::matrix::",
    "egress::paths::",
    "egress::request_targets::",
    "endpoints::drain::",
    "exchanges::",
    "failover::retries::",
    "hostile::",
    "http1::",
    "ingress::",
    "intercept::tunnels::",
    "liveness::idle::",
    "observability::success_rate::",
    "policy::mcp::",
    "responses::",
];

/// One test of one binary.
pub(super) struct Test {
    pub(super) binary: PathBuf,
    /// Directory of its package, which is its working directory.
    pub(super) package: PathBuf,
    pub(super) package_name: String,
    pub(super) name: String,
    pub(super) group: &'static Group,
    pub(super) needs: Vec<&'static Prerequisite>,
    /// Whether it calls a library, as opposed to starting programs.
    pub(super) is_in_process: bool,
}

impl Test {
    /// Returns the lowest tier that runs it.
    pub(super) fn tier(&self) -> Tier {
        self.needs.iter().map(|need| need.tier).fold(Tier::Default, Tier::max)
    }

    pub(super) fn covers_both_paths(&self) -> bool {
        let is_listed = HTTP1_MODULES.iter().any(|module| self.name.starts_with(module));
        is_listed && self.package_name == "nova-supervisor" && !SUITES.contains(self.group)
    }

    pub(super) fn needs_tools(&self, set: ToolSet) -> bool {
        self.needs.iter().any(|need| need.tools.contains(&set))
    }

    /// Applies its `#[ignore]` reason: `SUITE: REMARK`, or a list of prerequisites.
    pub(super) fn with_reason(mut self, reason: &str) -> anyhow::Result<Self> {
        let label = reason.split_once(':').map(|(label, _remark)| label);

        if let Some(suite) = SUITES.iter().find(|suite| Some(suite.name) == label) {
            self.group = suite;
            self.needs = vec![&suite.needs];
        } else {
            self.needs = prerequisites::parse(reason).with_context(|| format!("test {}", self.name))?;
        }
        Ok(self)
    }

    #[cfg(test)]
    pub(super) fn named(name: &str) -> Self {
        Self {
            binary: PathBuf::new(),
            package: PathBuf::new(),
            package_name: String::new(),
            name: name.to_owned(),
            group: Group::subject_of(Path::new(""), name),
            needs: Vec::new(),
            is_in_process: true,
        }
    }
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
    let relative_dir = package.strip_prefix(paths::root()).context("package outside the workspace")?;

    let manifest: toml::Table = std::fs::read_to_string(manifest)?.parse()?;
    let package_name = manifest["package"]["name"].as_str().context("package without a name")?;

    let is_unit = artifact["target"]["kind"][0] != "test";
    let is_in_process = is_unit || artifact["target"]["name"] == IN_PROCESS_TARGET;

    let all = list_names(binary, &[])?;
    let ignored = list_names(binary, &["--ignored"])?;

    // Stable libtest prints ignore reasons only in a run, so start one in which every test is skipped or ignored.
    let skips = all.iter().filter(|name| !ignored.contains(name)).flat_map(|name| ["--skip", name]);
    let reasons = report::quiet(Command::new(binary).arg("--exact").args(skips))?;

    let mut tests = Vec::new();
    for name in all {
        let mut test = Test {
            binary: binary.to_owned(),
            package: package.to_owned(),
            package_name: package_name.to_owned(),
            name: name.clone(),
            group: Group::subject_of(relative_dir, &name),
            needs: Vec::new(),
            is_in_process,
        };

        if ignored.contains(&name) {
            test = test.with_reason(ignore_reason(&name, &reasons).unwrap_or_default())?;
        }
        tests.push(test);
    }

    Ok(tests)
}

fn list_names(binary: &Path, args: &[&str]) -> anyhow::Result<Vec<String>> {
    let text = report::quiet(Command::new(binary).args(["--list", "--format", "terse"]).args(args))?;
    Ok(text.lines().filter_map(|line| line.strip_suffix(": test")).map(str::to_owned).collect())
}

/// Finds the reason in libtest's `output`. libtest-mimic has no ignore reasons, so its tests are named `[REASON] NAME`.
fn ignore_reason<'a>(name: &'a str, output: &'a str) -> Option<&'a str> {
    if let Some(rest) = name.strip_prefix('[') {
        return rest.split(']').next();
    }

    let prefix = format!("test {name} ");
    let result = output.lines().find_map(|line| line.strip_prefix(&prefix))?;
    let (_, reason) = result.split_once("... ignored, ")?;
    Some(reason)
}

#[cfg(test)]
mod tests {
    use super::*;

    const OUTPUT: &str = "test a::bc ... ignored, kvm: needs ssh\n\
                          test a::b ... ignored, needs lab tools, root and QEMU (ports 80 and 443)\n\
                          test bare ... ignored\n\
                          test suite ... ignored, lung: needs root\n\
                          test subject ... ignored, local: needs root\n\
                          test typo ... ignored, needs rot\n";

    fn ignored(name: &str) -> anyhow::Result<Test> {
        Test::named(name).with_reason(ignore_reason(name, OUTPUT).unwrap_or_default())
    }

    #[test]
    fn reads_group_from_ignore_reason() -> anyhow::Result<()> {
        assert_eq!(ignored("a::bc")?.group.name, "kvm");
        assert_eq!(ignored("[long: takes minutes] nginx")?.group.name, "long");
        Ok(())
    }

    #[test]
    fn prerequisites_set_only_tier() -> anyhow::Result<()> {
        let test = ignored("a::b")?;
        assert_eq!(test.group.name, "core");
        assert_eq!(test.needs.len(), 3);
        assert!(test.tier() == Tier::Ci);

        assert!(ignored("[needs lab tools] curl")?.tier() == Tier::Default);
        Ok(())
    }

    #[test]
    fn rejects_unknown_ignore_reason() {
        for name in ["bare", "suite", "subject", "typo"] {
            assert!(ignored(name).is_err(), "{name}");
        }
    }
}
