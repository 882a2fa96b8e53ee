//! `cargo xtask fuzz --long`: fuzzes the most exposed parsers, measures their coverage, and saves the results.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, ensure};
use serde::Deserialize;

use super::{BuildKind, Coverage, FuzzResult};
use crate::saved::{Provenance, Saved};
use crate::tools::llvm;
use crate::{paths, report};

const SECONDS: u64 = 20 * 60;
/// A minimized corpus is saved if its archive has at most this many bytes.
const MAX_ARCHIVE_LEN: usize = 256 * 1024;

/// A target, and the source of the parser that it tests.
struct Subject {
    target: &'static str,
    /// Files and directories, relative to the workspace.
    sources: &'static [&'static str],
}

/// The parsers that the bytes of a workload or a network client reach before a policy decision. The hello, the record
/// header and SOCKS5 come earlier, but are so small that a short run covers them.
const SUBJECTS: [Subject; 6] = [
    Subject { target: "http1_paths", sources: &["supervisor/framing/src/direct"] },
    Subject {
        target: "http1_request",
        sources: &[
            "supervisor/framing/src/chunk.rs",
            "supervisor/framing/src/fields.rs",
            "supervisor/framing/src/head.rs",
            "supervisor/framing/src/line.rs",
            "supervisor/framing/src/target.rs",
            "supervisor/framing/src/tracker.rs",
        ],
    },
    Subject { target: "h2_frames", sources: &["supervisor/framing/src/frames"] },
    Subject { target: "hello_tracker", sources: &["supervisor/src/protocol/client_hello"] },
    Subject { target: "path", sources: &["policy/engine/src/path/mod.rs", "policy/engine/src/path/ambiguity.rs"] },
    Subject { target: "headers", sources: &["supervisor/src/protocol/headers"] },
];

/// The parts of the output of `llvm-cov export` that are used.
#[derive(Deserialize)]
struct Export {
    data: [ExportData; 1],
}

#[derive(Deserialize)]
struct ExportData {
    totals: Totals,
}

#[derive(Deserialize)]
struct Totals {
    lines: LineCounts,
}

#[derive(Deserialize)]
struct LineCounts {
    count: u64,
    covered: u64,
}

/// Returns the saved result of every subject, or none if one is missing.
pub(crate) fn load() -> anyhow::Result<Vec<Saved<FuzzResult>>> {
    let mut results = Vec::new();

    for subject in &SUBJECTS {
        let Some(saved) = Saved::load(&subject.result_name())? else { return Ok(Vec::new()) };
        results.push(saved);
    }
    Ok(results)
}

/// Returns the targets of the subjects.
pub(super) fn targets() -> Vec<String> {
    SUBJECTS.iter().map(|subject| subject.target.to_owned()).collect()
}

/// Fuzzes the subjects in `selected`, then minimizes each corpus and measures the coverage of that. Without `seconds`,
/// it saves the results and the corpora.
pub(super) fn run(selected: &[String], seconds: Option<u64>) -> anyhow::Result<Vec<FuzzResult>> {
    let provenance = Provenance::now()?;

    let subjects: Vec<_> =
        SUBJECTS.iter().filter(|subject| selected.iter().any(|name| name == subject.target)).collect();
    let targets: Vec<_> = subjects.iter().map(|subject| subject.target.to_owned()).collect();

    // Both builds and the tools come first, so that none can fail after an hour.
    let llvm_cov = llvm::find("llvm-cov")?;
    let llvm_profdata = llvm::find("llvm-profdata")?;
    let counting_bins = super::build(&targets, BuildKind::LineCounts)?;
    let bins = super::build(&targets, BuildKind::Fuzzing)?;

    let mut results = super::fuzz_all(&bins, &targets, seconds.unwrap_or(SECONDS))?;

    for (subject, result) in subjects.iter().zip(&mut results).filter(|(_, result)| result.finding.is_none()) {
        let corpus = minimize(&bins, subject.target)?;
        result.corpus = super::list_files(&corpus)?.len();

        let program = counting_bins.join(subject.target);
        let counts = count_lines(&program, &corpus, &llvm_profdata)?;
        result.coverage = Some(subject.coverage(&program, &counts, &llvm_cov)?);

        if seconds.is_none() {
            save_corpus(subject.target, &corpus)?;
        }
    }

    if seconds.is_none() {
        for (subject, result) in subjects.iter().zip(&results) {
            Saved { provenance: provenance.clone(), result: result.clone() }.save(&subject.result_name())?;
        }
    }
    Ok(results)
}

/// Copies the fewest inputs that keep libFuzzer's coverage to a new directory, and returns that.
fn minimize(bins: &Path, target: &str) -> anyhow::Result<PathBuf> {
    let minimized = paths::work_dir("minimized")?.join(target);
    if minimized.exists() {
        fs::remove_dir_all(&minimized)?;
    }
    fs::create_dir(&minimized)?;

    let mut merge = Command::new(bins.join(target));
    merge.arg("-set_cover_merge=1").arg(&minimized).args(super::corpus_dirs(target)?);
    report::command(&format!("minimizing the corpus of {target}"), &mut merge)?;
    Ok(minimized)
}

/// Runs each input of `corpus` once, and returns the file with the execution counts.
fn count_lines(program: &Path, corpus: &Path, llvm_profdata: &Path) -> anyhow::Result<PathBuf> {
    let raw = program.with_extension("profraw");
    let counts = program.with_extension("profdata");

    let mut replay = Command::new(program);
    replay.args(super::list_files(corpus)?).env("LLVM_PROFILE_FILE", &raw);
    report::command("measuring its coverage", &mut replay)?;

    report::quiet(Command::new(llvm_profdata).args(["merge", "--sparse", "--output"]).arg(&counts).arg(raw))?;
    Ok(counts)
}

/// Archives `corpus` in the repository, unless it is large.
fn save_corpus(target: &str, corpus: &Path) -> anyhow::Result<()> {
    let mut tar = Command::new("tar");
    tar.args(["--create", "--gzip", "--sort=name", "--mtime=@0", "--owner=0", "--group=0", "--numeric-owner"]);

    let output = tar.arg("--directory").arg(corpus).arg(".").output().context("failed to run tar")?;
    ensure!(output.status.success(), "tar failed: {}", String::from_utf8_lossy(&output.stderr));

    if output.stdout.len() > MAX_ARCHIVE_LEN {
        eprintln!("the corpus of {target} is too large to save; it is in {}", corpus.display());
        return Ok(());
    }

    let archive = super::corpus_archive(target);
    fs::create_dir_all(archive.parent().context("the archive has no directory")?)?;
    fs::write(archive, output.stdout).context("failed to save the corpus")
}

impl Subject {
    fn result_name(&self) -> String {
        format!("fuzz-{}", self.target)
    }

    fn coverage(&self, program: &Path, counts: &Path, llvm_cov: &Path) -> anyhow::Result<Coverage> {
        let mut export = Command::new(llvm_cov);
        export.args(["export", "--summary-only", "--instr-profile"]).arg(counts).arg(program);
        export.args(self.sources.iter().map(|source| paths::root().join(source)));

        let Export { data: [data] } = serde_json::from_str(&report::quiet(&mut export)?)?;
        let LineCounts { count, covered } = data.totals.lines;

        let sources = self.sources.iter().map(|source| (*source).to_owned()).collect();
        Ok(Coverage { sources, lines: count, covered_lines: covered })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `llvm-cov` would ignore a missing source, or report on the whole program.
    #[test]
    fn subjects_exist() -> anyhow::Result<()> {
        let targets = super::super::targets()?;

        for Subject { target, sources } in SUBJECTS {
            assert!(targets.iter().any(|name| name == target), "{target}");
            assert!(sources.iter().all(|source| paths::root().join(source).exists()), "{sources:?}");
        }
        Ok(())
    }
}
