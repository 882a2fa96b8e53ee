//! `cargo xtask book`: renders `docs` with mdBook, together with the generated pages.
//!
//! The generated text goes into a copy of `docs`. No committed page links to it, so the Markdown files are also
//! readable by themselves.

mod commands;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use anyhow::{Context, ensure};

use crate::claims::{self, Topic};
use crate::layout::Contents;
use crate::tools::pinned::MDBOOK;
use crate::{debug_build, layout, paths, report};

/// The end of the entry in `SUMMARY.md` below which the programs' pages are listed.
const COMMANDS_ENTRY: &str = "(reference/cli.md)\n";
const INVARIANTS_PAGE: &str = "contributing/invariants.md";

/// Arguments of `cargo xtask book`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Document the programs in this directory instead of building them
    #[arg(long, value_name = "DIR")]
    programs: Option<PathBuf>,
}

pub(crate) fn run(args: &Args) -> anyhow::Result<ExitCode> {
    let mdbook = MDBOOK.program()?;
    let programs = if let Some(dir) = &args.programs {
        dir.clone()
    } else {
        debug_build::run(Contents::Platform.own_programs(), &[])?;
        paths::profile_dir("dev")?
    };

    let source = tempfile::tempdir()?;
    write_source(&programs, source.path())?;

    let output = paths::target_dir()?.join("book");
    let mut build = Command::new(mdbook);
    build.arg("build").arg(source.path()).arg("--dest-dir").arg(&output);
    report::command("rendering the book", &mut build)?;

    println!("{}", output.join("index.html").display());
    Ok(ExitCode::SUCCESS)
}

/// Copies `docs` to `source`, and adds the generated text.
fn write_source(programs: &Path, source: &Path) -> anyhow::Result<()> {
    layout::copy_dir(&paths::root().join("docs"), source)?;
    add_commands(programs, source)?;

    let path = source.join(INVARIANTS_PAGE);
    let mut page = fs::read_to_string(&path).context(INVARIANTS_PAGE)?;
    page.extend(claims::topics()?.iter().map(topic_section));
    fs::write(path, page).context(INVARIANTS_PAGE)
}

fn add_commands(programs: &Path, source: &Path) -> anyhow::Result<()> {
    let mut names: Vec<_> = Contents::Platform.commands().collect();
    names.sort_unstable();

    let mut entries = COMMANDS_ENTRY.to_owned();
    for name in names {
        let path = format!("reference/{name}.md");
        fs::write(source.join(&path), commands::describe(programs, name, &[])?)?;
        entries += &format!("  - [{name}]({path})\n");
    }

    let path = source.join("SUMMARY.md");
    let summary = fs::read_to_string(&path)?;
    ensure!(summary.contains(COMMANDS_ENTRY), "docs/SUMMARY.md has no entry that ends in {COMMANDS_ENTRY:?}");
    Ok(fs::write(path, summary.replace(COMMANDS_ENTRY, &entries))?)
}

fn topic_section(topic: &Topic) -> String {
    let mut section = format!("\n## {}\n", topic.title);
    for invariant in &topic.invariants {
        section += &format!("\n- {}\\\n  Tests: `{}`\n", invariant.what, invariant.tests.join("`, `"));
    }
    section
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn adds_generated_pages() -> anyhow::Result<()> {
        let programs = tempfile::tempdir()?;
        for name in Contents::Platform.commands() {
            std::os::unix::fs::symlink("/bin/bash", programs.path().join(name))?;
        }

        let source = tempfile::tempdir()?;
        write_source(programs.path(), source.path())?;

        for (page, expected) in [
            ("SUMMARY.md", "(reference/cli.md)\n  - [nova](reference/nova.md)\n"),
            ("reference/nova.md", "--noprofile"),
            (INVARIANTS_PAGE, "`only_authz_calls_the_engine`"),
        ] {
            assert!(fs::read_to_string(source.path().join(page))?.contains(expected), "{page}");
        }
        Ok(())
    }
}
