//! Builds the mutated workspace's test binaries and runs individual tests.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, bail};
use serde_json::Value;

use super::GUARDS_FILE;
use super::copy::{MUTATION_ENV, WorkspaceCopy};

/// Integration test targets to build in addition to the unit tests.
const SUITES: [&str; 3] = ["integration", "parts", "node"];

/// Timeout for one test in seconds, allowing for parallel tests on a loaded machine.
const TEST_TIMEOUT_SECS: &str = "300";

/// All tests in the built binaries.
pub(crate) struct TestBinaries(Vec<Test>);

pub(crate) struct Test {
    binary: PathBuf,
    /// The crate's directory, which cargo also uses as the working directory.
    package: PathBuf,
    /// Full name, including the module path.
    name: String,
}

/// Result of running a test.
pub(crate) enum TestOutcome {
    Passed,
    /// Holds the test's output.
    Failed(String),
}

impl TestBinaries {
    /// Builds the workspace copy and lists its tests.
    pub(crate) fn build(copy: &WorkspaceCopy) -> anyhow::Result<Self> {
        let mut cargo = Command::new(std::env::var("CARGO").as_deref().unwrap_or("cargo"));
        // Building the whole workspace resolves the same dependency features as a normal build, so compiled
        // dependencies are reused.
        cargo.args(["test", "--workspace", "--no-run", "--offline", "--message-format=json", "--lib"]);

        // These have no library, so their unit tests are in the binary.
        cargo.args(["--bin", "nova", "--bin", "nova-kube-agent"]);
        cargo
            .arg("--features=nova-supervisor/wasm,nova-policy/wasm")
            .args(SUITES.iter().flat_map(|suite| ["--test", suite]));
        cargo.current_dir(&copy.root).env("CARGO_TARGET_DIR", &copy.target).env("CARGO_BUILD_BUILD_DIR", &copy.build);
        let output = cargo.stderr(Stdio::piped()).output().context("cargo")?;

        let mut tests = Vec::new();
        let mut errors = String::new();
        for line in String::from_utf8_lossy(&output.stdout).lines() {
            let message: Value = serde_json::from_str(line)?;
            if message["message"]["level"] == "error" {
                errors.push_str(message["message"]["rendered"].as_str().unwrap_or_default());
            }

            let executable = message["executable"].as_str().filter(|_| message["profile"]["test"] == true);
            if let Some((binary, manifest)) = executable.zip(message["manifest_path"].as_str()) {
                let package = Path::new(manifest).parent().context("manifest path has no parent")?;
                tests.extend(list_tests(&link_into_target_dir(Path::new(binary), copy)?, package)?);
            }
        }

        if !errors.is_empty() {
            bail!("the mutated workspace does not compile; fix `guard` or `without` in {GUARDS_FILE}\n{errors}");
        }
        if !output.status.success() {
            bail!("failed to build the mutated workspace:\n{}", String::from_utf8_lossy(&output.stderr));
        }

        Ok(Self(tests))
    }

    /// Returns the only test whose path ends in `name`.
    pub(crate) fn find(&self, name: &str) -> anyhow::Result<&Test> {
        let matches_name = |test: &&Test| {
            test.name.strip_suffix(name).is_some_and(|prefix| prefix.is_empty() || prefix.ends_with("::"))
        };
        let found: Vec<_> = self.0.iter().filter(matches_name).collect();
        match found.as_slice() {
            [test] => Ok(test),
            [] => bail!("no test is named {name}; in {GUARDS_FILE}, name a test that fails without this guard"),
            several => {
                let names: Vec<_> = several.iter().map(|test| test.name.as_str()).collect();
                bail!("several tests are named {name}; use one of these in {GUARDS_FILE}: {}", names.join(", "))
            }
        }
    }
}

impl Test {
    /// Runs the test, with the guard of `mutation` disabled if one is given.
    pub(crate) fn run(&self, mutation: Option<&str>) -> anyhow::Result<TestOutcome> {
        let mut command = Command::new("timeout");
        command
            .arg(TEST_TIMEOUT_SECS)
            .arg(&self.binary)
            .args(["--include-ignored", "--exact", &self.name])
            .current_dir(&self.package);

        // Always set, so that a test cannot fail only because it sees the variable.
        command.env(MUTATION_ENV, mutation.unwrap_or("none"));
        let output = command.output().context("timeout")?;
        let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
        match output.status.code() {
            Some(0) if stdout.contains("1 passed") => Ok(TestOutcome::Passed),
            Some(0) => bail!("{} did not run:\n{stdout}", self.name),
            Some(124) => bail!("{} timed out after {TEST_TIMEOUT_SECS} s", self.name),
            _ if stdout.contains(" 1 failed") => Ok(TestOutcome::Failed(stdout)),
            _ => bail!("{} exited with {} and no test result:\n{stdout}", self.name, output.status),
        }
    }
}

/// Hard-links `binary` into the copy's target directory. Tests locate workspace programs relative to their own
/// executable, and must find the mutated ones.
fn link_into_target_dir(binary: &Path, copy: &WorkspaceCopy) -> anyhow::Result<PathBuf> {
    let dir = copy.target.join("debug/deps");
    std::fs::create_dir_all(&dir)?;

    let linked = dir.join(binary.file_name().context("binary path has no file name")?);
    if linked != binary {
        let _ = std::fs::remove_file(&linked);
        std::fs::hard_link(binary, &linked)?;
    }

    Ok(linked)
}

fn list_tests(binary: &Path, package: &Path) -> anyhow::Result<Vec<Test>> {
    let output = Command::new(binary).args(["--list", "--format", "terse"]).output()?;
    let list = String::from_utf8_lossy(&output.stdout).into_owned();
    let names = list.lines().filter_map(|line| line.strip_suffix(": test"));
    let test = |name: &str| Test { binary: binary.to_owned(), package: package.to_owned(), name: name.to_owned() };
    Ok(names.map(test).collect())
}
