//! Updates `docs/concepts/benchmarks.md` and `RESULTS.md`. A run replaces only the sections that it measured.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use anyhow::Context;

/// Replaces the text under a second-level heading in `file`, or appends the section.
pub(super) fn write_section(file: &Path, heading: &str, body: &str) -> anyhow::Result<()> {
    let old = match fs::read_to_string(file) {
        Err(error) if error.kind() == ErrorKind::NotFound => "# Benchmarks\n".to_owned(),
        read => read.with_context(|| file.display().to_string())?,
    };
    fs::write(file, replace_section(&old, heading, body)).with_context(|| file.display().to_string())
}

/// Writes a plot to `benchmarks/NAME.svg`, next to `file`.
pub(super) fn write_plot(file: &Path, name: &str, svg: &str) -> anyhow::Result<()> {
    let dir = file.with_file_name("benchmarks");
    fs::create_dir_all(&dir)?;
    fs::write(dir.join(format!("{name}.svg")), svg)?;
    Ok(())
}

fn replace_section(old: &str, heading: &str, body: &str) -> String {
    let heading = format!("\n## {heading}\n");
    let (before, rest) = old.split_once(&heading).unwrap_or((old, ""));
    let after = rest.find("\n## ").map_or("", |next| &rest[next..]);
    format!("{before}{heading}\n{}\n{after}", body.trim())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replaces_only_own_section() {
        let old = "# Title\n\nIntroduction.\n\n## A\n\nold\n\n### Table\n\n## B\n\nkept\n";
        assert_eq!(replace_section(old, "A", "new\n"), old.replace("old\n\n### Table", "new"));
        assert_eq!(replace_section(old, "C", "new\n"), format!("{old}\n## C\n\nnew\n"));
    }
}
