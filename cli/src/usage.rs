//! Tells Docker's users what to use instead of the flags and commands that nova lacks.

use clap::error::ContextKind;

use crate::output;

/// Flags and commands with their remedy. Each message fits one line.
const REMEDIES: &[(&[&str], &str)] = &[
    (&["--label"], "remove it; workloads have only a --name"),
    (&["compose"], "use `nova up` and `nova down`"),
    (&["buildx"], "use `nova build`"),
    (&["inspect"], "use `nova ps --json` or `nova images --json`"),
    (&["kill"], "use `nova stop` or `nova rm --force`"),
    (&["volume create"], "`nova run -v NAME:TARGET` creates it"),
];

/// Prints a usage error, or the help that was requested, and exits.
pub(crate) fn exit(mut error: clap::Error) -> ! {
    let unknown = error.get(ContextKind::InvalidSubcommand).or(error.get(ContextKind::InvalidArg));
    let name = match (std::env::args_os().nth(1), unknown) {
        (Some(command), Some(unknown)) if command == "volume" => format!("volume {unknown}"),
        (_, unknown) => unknown.map(ToString::to_string).unwrap_or_default(),
    };

    if let Some((_, remedy)) = REMEDIES.iter().find(|(names, _)| names.contains(&name.as_str())) {
        output::note(&format!("nova: {name} is not supported: {remedy}"));
        std::process::exit(error.exit_code());
    }

    // The tip to put `--` before an unknown flag would make it the name of the image.
    error.remove(ContextKind::Suggested);
    error.exit()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_fit_one_line() {
        for (name, remedy) in REMEDIES.iter().flat_map(|(names, remedy)| names.iter().map(move |name| (name, remedy))) {
            assert!(format!("nova: {name} is not supported: {remedy}").len() <= output::MIN_WIDTH, "{name}");
        }
    }
}
