//! The results of runs that take too long to repeat for each evidence report. They are committed in `xtask/results`.

use std::io::ErrorKind;
use std::path::PathBuf;
use std::process::Command;
use std::{fmt, fs};

use anyhow::Context;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::{paths, report};

const RESULTS_DIR: &str = "xtask/results";
/// The files that the runs themselves write, as pathspecs that exclude them.
const OUTPUTS: [&str; 3] = [":!docs/concepts/evidence*", ":!xtask/results", ":!tests/fuzz/corpora"];

/// The time, source and machine of a run.
#[derive(Clone, Default, Deserialize, Serialize)]
pub(crate) struct Provenance {
    /// Start of the run, in RFC 3339 format.
    pub(crate) date: String,
    pub(crate) commit: String,
    pub(crate) uncommitted_changes: bool,
    pub(crate) kernel: String,
    pub(crate) cores: usize,
}

/// The result of a long run.
#[derive(Deserialize, Serialize)]
pub(crate) struct Saved<T> {
    pub(crate) provenance: Provenance,
    pub(crate) result: T,
}

impl Provenance {
    /// Describes a run that starts now.
    pub(crate) fn now() -> anyhow::Result<Self> {
        let changes = first_line(git().args(["status", "--porcelain", "--"]).args(OUTPUTS))?;

        Ok(Self {
            date: first_line(Command::new("date").args(["--utc", "+%FT%TZ"]))?,
            commit: first_line(git().args(["rev-parse", "--short=12", "HEAD"]))?,
            uncommitted_changes: !changes.is_empty(),
            kernel: first_line(Command::new("uname").arg("-srm"))?,
            cores: std::thread::available_parallelism()?.get(),
        })
    }

    /// Returns the commit in Markdown.
    pub(crate) fn source(&self) -> String {
        let changes = if self.uncommitted_changes { ", with uncommitted changes" } else { "" };
        format!("`{}`{changes}", self.commit)
    }
}

impl<T: DeserializeOwned + Serialize> Saved<T> {
    /// Reads the result of the run `name`, if there is one.
    pub(crate) fn load(name: &str) -> anyhow::Result<Option<Self>> {
        let path = result_path(name);

        let json = match fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            json => json.with_context(|| format!("failed to read {}", path.display()))?,
        };
        serde_json::from_slice(&json).with_context(|| format!("failed to parse {}", path.display()))
    }

    /// Replaces the result of the run `name`.
    pub(crate) fn save(&self, name: &str) -> anyhow::Result<()> {
        let json = serde_json::to_string_pretty(self)? + "\n";

        fs::create_dir_all(paths::root().join(RESULTS_DIR))?;
        fs::write(result_path(name), json).context("failed to save the result")?;

        eprintln!("wrote {RESULTS_DIR}/{name}.json; `cargo xtask evidence` publishes it");
        Ok(())
    }
}

impl fmt::Display for Provenance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}, on {} cores, at commit {}", self.date, self.cores, self.source())
    }
}

/// Runs `command`, and returns the first line of its output.
pub(crate) fn first_line(command: &mut Command) -> anyhow::Result<String> {
    Ok(report::quiet(command)?.lines().next().unwrap_or_default().to_owned())
}

fn git() -> Command {
    let mut git = Command::new("git");
    git.current_dir(paths::root());
    git
}

fn result_path(name: &str) -> PathBuf {
    paths::root().join(RESULTS_DIR).join(name).with_extension("json")
}
