//! The `explain` command.

use std::fmt::Write;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context;
use clap::Args;
use nova_audit::{Direction, Phase};
use nova_daemon::terminal::escape;
use nova_engine::engine::Policy;
use nova_engine::explain::{Explanation, explain};
use nova_engine::input::Input;
use nova_engine::query::Query;
use nova_policy::reach::{End, FleetPolicy, Grant, Pair, Reach};
use nova_proto::admin::supervisor::UncheckedEnd;
use serde::Serialize;

use super::decide::{CallArgs, exit_code};
use super::files;
use super::sources::{self, SourceArgs};

#[derive(Args)]
#[command(mut_arg("rules", |arg| arg.required(false).requires("workloads")))]
#[command(mut_arg("workloads", |arg| arg.required(false).requires("rules")))]
pub(super) struct ExplainArgs {
    /// Bundle of one node to evaluate; its signature is not verified
    #[arg(long, conflicts_with = "SourceArgs", required_unless_present = "rules")]
    bundle: Option<PathBuf>,
    #[command(flatten)]
    sources: Option<SourceArgs>,
    #[command(flatten)]
    call: CallArgs,
}

/// The explanation of one end of a call.
#[derive(Serialize)]
struct ExplainedEnd<'a> {
    #[serde(flatten)]
    explanation: Explanation,
    #[serde(skip_serializing_if = "Option::is_none")]
    unchecked: Option<&'a UncheckedEnd>,
}

pub(super) fn run(args: &ExplainArgs) -> anyhow::Result<ExitCode> {
    let query: Option<Query> = args.call.pair.as_deref().map(str::parse).transpose()?;
    if let Some(sources) = &args.sources {
        return explain_with_rules(sources, query.as_ref(), &args.call);
    }

    let (policy, inputs) = args.call.load(args.bundle.as_deref().context("specify --bundle or --rules")?)?;
    let unchecked = query.and_then(|query| query.unchecked_end(&policy, &inputs));
    print_ends(&policy, &inputs, unchecked.as_ref(), "--rules and --workloads check both ends", &args.call)
}

fn explain_with_rules(sources: &SourceArgs, query: Option<&Query>, call: &CallArgs) -> anyhow::Result<ExitCode> {
    let (rules, table, mut report) = sources.parse()?;
    let site = sources.site_modules(&mut report)?;
    let Some(table) = table.filter(|_| report.is_empty()) else { return Ok(sources::print_diagnostics(&report)) };

    let (fleet, mismatches) = FleetPolicy::new(&rules, table, site)?;
    for mismatch in &mismatches.problems {
        eprintln!("warning: {mismatch}");
    }

    let Some(query) = query else { return print_ends(fleet.policy(), &[call.read_input()?], None, "", call) };
    let query = &fleet.resolve(query);
    let Some(wildcard) = query.wildcard() else {
        let inputs = fleet.inputs(query)?;
        let unchecked = query.unchecked_end(fleet.policy(), &inputs);
        return print_ends(fleet.policy(), &inputs, unchecked.as_ref(), "name a workload of the table", call);
    };

    let reach = fleet.reach(query, wildcard)?;
    let text = if call.json { serde_json::to_string_pretty(&reach)? + "\n" } else { render_reach(&reach, query)? };
    files::write(Path::new("-"), text.as_bytes())?;
    Ok(exit_code(reach.pairs.iter().any(|pair| pair.allow)))
}

/// Explains each input. The call is allowed only if all of them are. `remedy` says how to check an `unchecked` end.
fn print_ends(
    policy: &Policy,
    inputs: &[Input],
    unchecked: Option<&UncheckedEnd>,
    remedy: &str,
    call: &CallArgs,
) -> anyhow::Result<ExitCode> {
    let ends: Vec<_> =
        inputs.iter().map(|input| ExplainedEnd { explanation: explain(policy, input), unchecked }).collect();
    let is_allowed = ends.iter().all(|end| end.explanation.decision.allow);

    match ends.as_slice() {
        [only] if call.json => println!("{}", serde_json::to_string_pretty(only)?),
        ends if call.json => println!("{}", serde_json::to_string_pretty(ends)?),
        ends => {
            for ExplainedEnd { explanation, .. } in ends {
                if ends.len() > 1 {
                    println!("{} {}:", end_name(&explanation.input), explanation.input.subject());
                }
                if call.pair.is_some() {
                    println!("input: {}", serde_json::to_string(&explanation.input)?);
                }
                print!("{explanation}");
            }

            if let Some(unchecked) = unchecked {
                println!("note: {unchecked};\n  {remedy}");
            } else if ends.len() > 1 {
                println!("result: {}", summarize(ends));
            }
        }
    }

    Ok(exit_code(is_allowed))
}

fn end_name(input: &Input) -> &'static str {
    if input.direction() == Direction::Egress { "caller" } else { "callee" }
}

/// States the outcome of several decisions about one call.
fn summarize(ends: &[ExplainedEnd<'_>]) -> String {
    let all = || ends.iter().map(|end| &end.explanation);
    let Some(denied) = all().find(|end| !end.decision.allow) else {
        let is_connection = all().all(|end| end.input.phase() == Phase::Connect);
        return if is_connection {
            "ALLOW the connection; to check a request, add its method and path"
        } else {
            "ALLOW"
        }
        .to_owned();
    };

    let has_allowed_pod = all().any(|end| end.decision.allow && end.input.direction() == denied.input.direction());
    format!("DENY at the {}{}", end_name(&denied.input), if has_allowed_pod { ", for some of its pods" } else { "" })
}

fn render_reach(reach: &Reach, query: &Query) -> Result<String, std::fmt::Error> {
    let mut text = String::new();
    for Pair { from, to, allow, caller, callee } in &reach.pairs {
        writeln!(text, "{}  {} -> {}", if *allow { "ALLOW" } else { "DENY " }, escape(from), escape(to))?;
        match (caller, callee) {
            (Some(caller), Some(callee)) if caller != callee => {
                render_end(&mut text, "caller: ", caller)?;
                render_end(&mut text, "callee: ", callee)?;
            }
            (Some(end), _) | (_, Some(end)) => render_end(&mut text, "", end)?,
            (None, None) => {}
        }
    }

    let allowed = reach.pairs.iter().filter(|pair| pair.allow).count();
    writeln!(text, "{allowed} allowed, {} denied despite a rule", reach.pairs.len() - allowed)?;

    let has_two_sets = |pair: &Pair| {
        pair.allow && pair.caller.as_ref().zip(pair.callee.as_ref()).is_some_and(|(a, b)| a.rules != b.rules)
    };
    if query.is_connection() && reach.pairs.iter().any(has_two_sets) {
        text += "note: ALLOW is for the connection; a request must match a rule at both ends\n";
    }
    if reach.audit_mode {
        text += "note: the tenant is in audit mode, so calls outside nova also pass without a rule\n";
    }
    Ok(text)
}

fn render_end(text: &mut String, label: &str, end: &End) -> std::fmt::Result {
    const INDENT: &str = "       ";

    if !end.allow {
        writeln!(text, "{INDENT}{label}denied with {}", end.reason)?;
    } else if end.rules.is_empty() {
        writeln!(text, "{INDENT}{label}no rule, but audit mode")?;
    }

    if end.some_pods {
        writeln!(text, "{INDENT}{label}only some of the pods")?;
    }

    for (id, Grant { methods, paths, options }) in &end.rules {
        let requests = if methods.is_empty() {
            "any traffic".to_owned()
        } else {
            format!("{} {}", methods.join(", "), paths.join(", "))
        };
        let options = if options.is_empty() { String::new() } else { format!(" ({})", options.join(", ")) };
        writeln!(text, "{INDENT}{label}rule {id}: {}{options}", escape(&requests))?;
    }
    Ok(())
}
