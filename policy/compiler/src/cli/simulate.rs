//! `simulate`: replays audit logs against proposed rules.

use std::cmp::Reverse;
use std::fmt::Write;
use std::io::{self, BufRead, BufReader, Read};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context;
use clap::Args;
use flate2::bufread::MultiGzDecoder;
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use nova_engine::site::SitePolicy;
use nova_policy::simulate::{Call, Changes, Outcome, RuleUsage, Simulation, Tally, Usage};

use super::sources::{self, SourceArgs};
use super::{EXIT_REJECTED, files};

/// Exit code if some calls would be newly allowed, and none newly denied.
const EXIT_WIDENED: u8 = 4;
/// Maximum line length in bytes, far above that of any audit record.
const MAX_LINE_BYTES: u64 = 1 << 20;
/// The first byte of a gzip file (RFC 1952).
const GZIP_ID1: u8 = 0x1f;
/// Number of groups of each kind in the text report.
const MAX_SHOWN_GROUPS: usize = 50;
const WIDTH: usize = 80;
/// Width of the column of counts.
const INDENT: usize = 11;

#[derive(Args)]
pub(super) struct SimulateArgs {
    #[command(flatten)]
    sources: SourceArgs,
    /// Print the full result as JSON
    #[arg(long)]
    json: bool,
    /// Audit logs of any nodes, plain or gzipped (- reads standard input)
    #[arg(required = true, value_name = "AUDIT_LOG")]
    logs: Vec<PathBuf>,
}

pub(super) fn run(args: &SimulateArgs) -> anyhow::Result<ExitCode> {
    let (rules, table, mut report) = args.sources.parse()?;
    let site = args.sources.site_modules(&mut report)?;
    let table = match table {
        Some(table) if report.is_empty() => table,
        _ => return Ok(sources::print_diagnostics(&report)),
    };

    let (mut simulation, mismatches) = Simulation::new(&rules, table, SitePolicy::new(&site)?);
    for mismatch in &mismatches.problems {
        eprintln!("warning: {mismatch}");
    }

    let progress = progress_bar(&args.logs)?;
    for path in &args.logs {
        replay_log(&mut simulation, path, &progress).with_context(|| format!("cannot read {}", path.display()))?;
    }

    drop(progress);
    let outcome = simulation.finish();
    let report = if args.json { serde_json::to_string_pretty(&outcome)? + "\n" } else { render(&outcome)? };
    files::write(Path::new("-"), report.as_bytes())?;

    Ok(match (outcome.newly_denied.count, outcome.newly_allowed.count, outcome.unchanged) {
        (1.., _, _) => ExitCode::from(EXIT_REJECTED),
        (0, 1.., _) => ExitCode::from(EXIT_WIDENED),
        (0, 0, 1..) => ExitCode::SUCCESS,
        (0, 0, 0) => anyhow::bail!("no call could be judged: check the logs and --workloads"),
    })
}

/// Returns a progress bar, which is hidden unless stderr is a terminal.
fn progress_bar(logs: &[PathBuf]) -> anyhow::Result<ProgressBar> {
    let size = |path: &PathBuf| if files::is_stdio(path) { None } else { Some(path.metadata().ok()?.len()) };
    let (bar, template) = match logs.iter().map(size).sum() {
        Some(total) => (ProgressBar::new(total), "Replaying [{bar:30}] {decimal_bytes}/{decimal_total_bytes} {eta}"),
        None => (ProgressBar::no_length(), "Replaying {spinner} {decimal_bytes}"),
    };

    Ok(bar
        .with_style(ProgressStyle::with_template(template)?.progress_chars("=> "))
        .with_finish(ProgressFinish::AndClear))
}

fn replay_log(simulation: &mut Simulation, path: &Path, progress: &ProgressBar) -> anyhow::Result<()> {
    let source: Box<dyn Read> =
        if files::is_stdio(path) { Box::new(io::stdin()) } else { Box::new(nova_daemon::files::open(path)?) };
    let mut source = BufReader::new(progress.wrap_read(source));
    let is_gzip = source.fill_buf()?.first() == Some(&GZIP_ID1);
    let mut log: Box<dyn BufRead> =
        if is_gzip { Box::new(BufReader::new(MultiGzDecoder::new(source))) } else { Box::new(source) };
    let mut line = Vec::new();

    while log.by_ref().take(MAX_LINE_BYTES).read_until(b'\n', &mut line)? > 0 {
        if !line.ends_with(b"\n") {
            log.skip_until(b'\n')?;
        }
        simulation.replay(&line);
        line.clear();
    }

    Ok(())
}

fn render(outcome: &Outcome) -> Result<String, std::fmt::Error> {
    let Outcome { records, unchanged, newly_denied, newly_allowed, unjudged, usage } = outcome;
    let mut text = String::new();
    render_usage(&mut text, usage)?;
    render_changes(&mut text, "Newly denied", newly_denied, |rule, reason| format!("was {rule}, now {reason}"))?;
    render_changes(&mut text, "Newly allowed", newly_allowed, |rule, reason| format!("was {reason}, now {rule}"))?;

    if !unjudged.is_empty() {
        text += "Not judged:\n";
        for (cause, tally) in unjudged {
            render_group(&mut text, &[cause.description().to_owned()], tally)?;
        }
        text += "\n";
    }

    let denied = newly_denied.count;
    let allowed = newly_allowed.count;
    writeln!(text, "{records} records: {denied} newly denied, {allowed} newly allowed, {unchanged} unchanged")?;
    Ok(text)
}

/// Lists the unused rules, and then the others from the least recently used.
fn render_usage(text: &mut String, usage: &Usage) -> std::fmt::Result {
    let Some((first, last)) = usage.first_call.zip(usage.last_call).filter(|_| !usage.rules.is_empty()) else {
        return Ok(());
    };

    let mut rules: Vec<_> = usage.rules.iter().collect();
    rules.sort_by_key(|(_, usage)| usage.last_used);

    writeln!(text, "Use of the rules from {first} to {last}:")?;
    writeln!(text, "{:>9} {:>9}  {:20}  rule", "egress", "ingress", "last used")?;
    for (id, RuleUsage { egress, ingress, last_used }) in rules.iter().take(MAX_SHOWN_GROUPS) {
        let last_used = last_used.map_or_else(|| "never".to_owned(), |time| time.to_string());
        writeln!(text, "{egress:>9} {ingress:>9}  {last_used:20}  {id}")?;
    }

    if rules.len() > MAX_SHOWN_GROUPS {
        let rest = &rules[MAX_SHOWN_GROUPS..];
        let unused = rest.iter().filter(|(_, usage)| usage.last_used.is_none()).count();
        writeln!(text, "{:>9}  more rules, of which {unused} are unused; --json lists all", rest.len())?;
    }

    writeln!(text)
}

/// Lists the largest groups. `describe` words the change, given the rule and the reason for the denial.
fn render_changes(
    text: &mut String,
    title: &str,
    changes: &Changes,
    describe: fn(&str, &str) -> String,
) -> std::fmt::Result {
    if changes.count == 0 {
        return Ok(());
    }

    writeln!(text, "{title}:")?;
    let mut groups: Vec<_> = changes.groups.iter().collect();
    groups.sort_by_key(|(_, tally)| Reverse(tally.count));

    let mut remaining = changes.count;
    for (Call { from, to, direction, operation, reason, rule }, tally) in groups.into_iter().take(MAX_SHOWN_GROUPS) {
        let rule = if rule.is_empty() { "allowed".to_owned() } else { format!("rule {rule}") };
        let lines = [format!("{from} -> {to}"), format!("{direction} {operation}: {}", describe(&rule, reason))];
        render_group(text, &lines, tally)?;
        remaining -= tally.count;
    }

    if remaining > 0 {
        writeln!(text, "{remaining:>9}  in other groups; --json lists more")?;
    }

    writeln!(text)
}

/// Writes a count beside its description and examples. Long lines are wrapped, which is safe for ASCII.
fn render_group(text: &mut String, description: &[String], tally: &Tally) -> std::fmt::Result {
    let paths = tally.example_paths.iter().map(|path| format!("path {path}"));
    let id = (!tally.example_id.is_empty()).then(|| format!("example {}", tally.example_id));
    let mut count = format!("{}  ", tally.count);
    for line in description.iter().cloned().chain(paths).chain(id) {
        for part in line.as_bytes().chunks(WIDTH - INDENT) {
            writeln!(text, "{:>INDENT$}{}", std::mem::take(&mut count), String::from_utf8_lossy(part))?;
        }
    }

    Ok(())
}
