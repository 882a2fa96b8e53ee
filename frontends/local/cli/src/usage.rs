//! The list of commands in `nova --help`, and the alternatives to the Docker commands that nova lacks.

use clap::error::ContextKind;

use crate::output;

/// The sections of the help. The generator of the command reference finds them by their last word.
const GROUPS: &[(&str, &[&str])] = &[
    ("Common commands", &["run", "ps", "logs", "attach", "exec", "fetch", "cp", "port-forward"]),
    ("Lifecycle commands", &["stop", "start", "restart", "kill", "wait", "events", "rm"]),
    ("Access commands", &["top", "observe", "why", "allow", "revoke", "grants", "suggest", "export", "profile"]),
    ("Image and volume commands", &["pull", "images", "rmi", "volume"]),
    ("Host commands", &["node", "doctor", "completions"]),
];
/// The column at which the description of a command starts.
const DESCRIPTION_COLUMN: usize = 16;

/// Docker's commands with their remedy. Each message fits one line.
const REMEDIES: &[(&str, &str)] = &[
    ("build", "build with another tool, then use `nova load`"),
    ("buildx", "build with another tool, then use `nova load`"),
    ("compose", "use `nova run --network` for each service"),
    ("create", "`nova run` creates and starts a workload"),
    ("image", "use `nova images`, `pull`, `load` or `rmi`"),
    ("inspect", "use `nova ps --json` or `nova images --json`"),
    ("network", "`nova run --network NAME` needs no creation"),
    ("stats", "`nova top` shows traffic, but not CPU or memory"),
    ("system", "use `nova node status` or `nova doctor`"),
    ("tag", "name the image before you save and load it"),
];

/// Lists the commands of `cli` in groups. clap has only one heading for all of them.
pub(crate) fn group_commands(cli: clap::Command) -> clap::Command {
    let style = cli.get_styles().get_header();
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();

    for (heading, names) in GROUPS {
        template += &format!("\n{style}{heading}:{style:#}\n");
        template.extend(names.iter().filter_map(|name| cli.find_subcommand(name)).map(describe));
    }

    template += &format!("\n{style}Options:{style:#}\n{{options}}\n\nFor details, run `nova help COMMAND`.");
    cli.help_template(template)
}

fn describe(command: &clap::Command) -> String {
    let names = format!("  {}", command.get_name_and_visible_aliases().join(", "));
    let about = command.get_about().unwrap_or_default();
    let line = format!("{names:DESCRIPTION_COLUMN$}{about}");

    let indent = " ".repeat(DESCRIPTION_COLUMN);
    textwrap::fill(&line, output::wrap_options().subsequent_indent(&indent)) + "\n"
}

/// Prints a usage error, or the help that was requested, and exits.
pub(crate) fn exit(mut error: clap::Error) -> ! {
    let command = std::env::args_os().nth(1).unwrap_or_default();
    if let Some((name, remedy)) = REMEDIES.iter().find(|(name, _)| command == *name) {
        output::note(&format!("nova: {name} is not supported: {remedy}"));
        std::process::exit(error.exit_code());
    }

    // The tip to put `--` before an unknown flag would make it the name of the image.
    error.remove(ContextKind::Suggested);
    error.exit()
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::Cli;

    #[test]
    fn help_lists_every_command() {
        let mut cli = group_commands(Cli::command());
        let visible = cli.get_subcommands().filter(|command| !command.is_hide_set());
        let entries: Vec<_> = visible.map(describe).collect();
        let help = cli.render_help().to_string();

        for entry in entries {
            assert_eq!(help.matches(&entry).count(), 1, "{entry}");
        }
        assert!(help.lines().all(|line| line.len() <= output::MIN_WIDTH), "{help}");
    }

    #[test]
    fn remedies_name_missing_commands() {
        let cli = Cli::command();
        for (name, _) in REMEDIES {
            assert!(cli.find_subcommand(name).is_none(), "{name}");
        }
    }

    #[test]
    fn messages_fit_one_line() {
        for (name, remedy) in REMEDIES {
            assert!(format!("nova: {name} is not supported: {remedy}").len() <= output::MIN_WIDTH, "{name}");
        }
    }
}
