//! `nova-kube-agent audit --complete`: prints all network records of a namespace, for `nova suggest`.
//!
//! Three kinds of record report gaps: `torn`, `discarded`, and a `rotated` record whose preceding file is gone.

use std::fs;
use std::io::{self, Write};
use std::path::Path;

use anyhow::{Context, ensure};
use nova_audit::{LogRecord, Record};
use nova_daemon::audit::{LogTail, rotations};

use crate::paths::{self, INSTANCES};

pub(crate) fn print(namespace: &str) -> anyhow::Result<()> {
    let mut stdout = io::BufWriter::new(io::stdout().lock());
    for instance in INSTANCES {
        copy(&paths::instance_state(instance), &mut stdout, |record| record.tenant() == namespace)?;
    }

    let suffix = paths::dedicated_name(namespace, "");
    for entry in fs::read_dir(paths::DEDICATED_STATE).into_iter().flatten() {
        let name = entry?.file_name().to_string_lossy().into_owned();
        let Some(workload) = name.strip_suffix(&suffix) else { continue };

        // A dedicated supervisor is trusted only for its own workload.
        let is_own = |record: &Record| record.tenant() == namespace && record.workload() == workload;
        copy(&paths::dedicated_state(&name), &mut stdout, is_own)?;
    }

    Ok(stdout.flush()?)
}

/// Copies the selected records and the gaps of the log in `dir`, oldest first.
fn copy(dir: &Path, output: &mut impl Write, is_selected: impl Fn(&Record) -> bool) -> anyhow::Result<()> {
    let path = dir.join("audit.jsonl");
    let rotated = rotations(&path);
    let files = LogTail::open_with_rotations(&path, u64::MAX);

    let is_unused = rotated.is_empty() && !path.exists();
    ensure!(is_unused || !files.is_empty(), "failed to open {}", path.display());
    ensure!(rotations(&path) == rotated, "{} was rotated just now; try again", path.display());

    let mut is_first = true;
    let mut written = Ok(());
    for file in files {
        let read = file.for_each_line(|line| {
            let is_copied = match Record::parse(line) {
                Ok(Record::Log(LogRecord::Torn { .. } | LogRecord::Discarded { .. })) => true,
                Ok(Record::Log(LogRecord::Rotated { .. })) => is_first,
                Ok(record) => is_selected(&record),
                Err(_) => false,
            };
            is_first = false;

            if written.is_ok() && is_copied {
                written = output.write_all(&[line.trim_ascii_end(), b"\n"].concat());
            }
        });
        read.with_context(|| format!("failed to read {}", path.display()))?;
    }

    Ok(written?)
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: &str = "{\"tenant\":\"shop\"}\n";
    const OTHER: &str = "{\"tenant\":\"bank\"}\n";
    const ROTATED: &str = "{\"kind\":\"rotated\"}\n";

    #[test]
    fn reports_rotation_only_after_loss() {
        let dir = tempfile::tempdir().unwrap();
        let older = dir.path().join("audit.jsonl.1");
        fs::write(&older, [OWN, OTHER].concat()).unwrap();
        fs::write(dir.path().join("audit.jsonl"), [ROTATED, OWN].concat()).unwrap();

        let copied = || {
            let mut output = Vec::new();
            copy(dir.path(), &mut output, |record| record.tenant() == "shop").unwrap();
            String::from_utf8(output).unwrap()
        };
        assert_eq!(copied(), [OWN, OWN].concat());

        fs::remove_file(older).unwrap();
        assert_eq!(copied(), [ROTATED, OWN].concat());
    }
}
