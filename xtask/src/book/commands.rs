//! Generates the command reference from the programs' `--help`.

use std::path::Path;
use std::process::Command;

use crate::report;

/// Returns a Markdown section with the help of a command, followed by those of its subcommands.
pub(super) fn describe(dir: &Path, program: &str, subcommand: &[&str]) -> anyhow::Result<String> {
    let mut command = Command::new(dir.join(program));
    command.args(subcommand).arg("--help").env_remove("COLUMNS");
    let help = report::quiet(&mut command)?;

    let level = "#".repeat(subcommand.len() + 1);
    let title = [&[program], subcommand].concat().join(" ");
    let mut page = format!("{level} {title}\n\n```text\n{}\n```\n\n", help.trim_end());

    for child in subcommands(&help) {
        page += &describe(dir, program, &[subcommand, &[child]].concat())?;
    }
    Ok(page)
}

fn subcommands(help: &str) -> impl Iterator<Item = &str> {
    let sections = help.split("\n\n").filter_map(|section| section.split_once('\n'));
    let groups = sections.filter(|(heading, _)| *heading == "Commands:" || heading.ends_with(" commands:"));
    let list = groups.flat_map(|(_, entries)| entries.lines());

    // A wrapped description is indented further, so its first word is empty.
    let names = list.filter_map(|line| line.strip_prefix("  ")?.split([' ', ',']).next());
    names.filter(|name| !["", "help"].contains(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_grouped_subcommands() {
        let help = "Common commands:\n  run  Run\n\nImage commands:\n  pull, load  Pull\n\nOptions:\n  -h  Help\n";
        assert_eq!(Vec::from_iter(subcommands(help)), ["run", "pull"]);
    }

    #[test]
    fn lists_only_subcommands() {
        let run = clap::Command::new("run").about("word ".repeat(40));
        let mut command = clap::Command::new("nova").term_width(80).subcommands([run, clap::Command::new("stop")]);

        let help = command.render_long_help().to_string();
        assert_eq!(Vec::from_iter(subcommands(&help)), ["run", "stop"]);
    }
}
