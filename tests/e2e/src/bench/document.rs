//! `docs/benchmarks.md`: one section per bench, of which each run writes its own and leaves the others alone.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use super::Suite;

const SECTIONS: [Suite; 3] = [Suite::Ingress, Suite::Egress, Suite::Syscalls];

/// Puts `section` in the place of what the file says about `what`.
pub(super) fn write_section(file: &Path, suite: Suite, section: &str) -> anyhow::Result<()> {
    let old = match fs::read_to_string(file) {
        Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
        read => read?,
    };
    Ok(fs::write(file, replace_section(&old, suite, section))?)
}

fn replace_section(old: &str, suite: Suite, section: &str) -> String {
    let mut text =
        "# Benchmarks\n\nEach section is written by its command; run it on your machine rather than believe these.\n"
            .to_owned();
    for candidate in SECTIONS {
        let body = if candidate == suite { Some(section) } else { section_body(old, candidate) };
        if let Some(body) = body {
            text.push_str(&format!("\n{}\n\n{}\n", heading(candidate), body.trim()));
        }
    }
    text
}

fn heading(suite: Suite) -> &'static str {
    match suite {
        Suite::Ingress => "## `cargo xtask bench ingress`",
        Suite::Egress => "## `cargo xtask bench egress`",
        Suite::Syscalls => "## `cargo xtask bench syscalls`",
    }
}

/// What stands under the heading, up to the next one of its kind.
fn section_body(text: &str, suite: Suite) -> Option<&str> {
    let (_, rest) = text.split_once(&format!("{}\n", heading(suite)))?;
    Some(rest.split_once("\n## ").map_or(rest, |(body, _)| body))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replaces_only_own_section() {
        let first = replace_section("", Suite::Egress, "- egress 1\n\n### table\n");
        let both = replace_section(&first, Suite::Ingress, "- ingress 1\n");
        assert!(both.find("- ingress 1") < both.find("- egress 1\n\n### table"), "{both}");
        let updated = replace_section(&both, Suite::Egress, "- egress 2\n");
        assert!(
            updated.contains("- ingress 1\n") && updated.contains("- egress 2\n") && !updated.contains("egress 1"),
            "{updated}"
        );
        assert_eq!(replace_section(&updated, Suite::Egress, "- egress 2\n"), updated);
    }
}
