//! The steps that have passed on the current commit, so that an interrupted or sharded run can resume.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use nova_e2e::lab::spawn::stdout;
use nova_testkit::workspace_root;

/// A file with a heading that names the commit and the Kata installation, and then a line for each step.
pub(crate) struct Progress {
    path: PathBuf,
}

impl Progress {
    /// Returns `None` if there are uncommitted changes, because results then belong to no commit.
    pub(super) fn open(installation: &Path) -> anyhow::Result<Option<Self>> {
        let git = |args: &[&str]| stdout(Command::new("git").current_dir(workspace_root()).args(args));
        if !git(&["status", "--porcelain"])?.is_empty() {
            return Ok(None);
        }

        let heading = format!("{} with {}\n", git(&["rev-parse", "HEAD"])?.trim(), installation.display());
        let path = Path::new(env!("CARGO_TARGET_TMPDIR")).join("kata-steps");
        if !fs::read_to_string(&path).is_ok_and(|text| text.starts_with(&heading)) {
            fs::write(&path, heading)?;
        }
        Ok(Some(Self { path }))
    }

    /// Returns the line of `step`, if its last run has passed.
    pub(crate) fn passed(&self, step: &str) -> anyhow::Result<Option<String>> {
        let text = fs::read_to_string(&self.path)?;
        let last = text.lines().rfind(|line| line.starts_with(&format!("{step}: ")));
        Ok(last.filter(|line| line.contains(": passed")).map(str::to_owned))
    }

    pub(crate) fn record(&self, step: &str, has_passed: bool, duration: Duration) -> anyhow::Result<()> {
        let outcome = if has_passed { "passed" } else { "FAILED" };
        let mut file = File::options().append(true).open(&self.path)?;
        Ok(writeln!(file, "{step}: {outcome} in {} s", duration.as_secs())?)
    }

    /// Makes the next run start from the beginning.
    pub(crate) fn clear(&self) -> anyhow::Result<()> {
        Ok(fs::remove_file(&self.path)?)
    }
}
