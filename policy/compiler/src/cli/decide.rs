//! The `decide` and `explain` commands.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context;
use clap::Args;
use nova_engine::engine::{Evaluator, Policy};
use nova_engine::input::Input;
use nova_engine::method_guard;
use nova_engine::query::Query;
use nova_model::DEV_TRUST_DOMAIN;

use super::{EXIT_REJECTED, files};

/// Arguments of `decide` and `explain`.
#[derive(Args)]
pub(super) struct DecideArgs {
    /// Bundle to evaluate; its signature is not verified
    #[arg(long)]
    bundle: PathBuf,
    /// Decision input: inline JSON, a file path, or - for standard input
    #[arg(long, required_unless_present = "pair", conflicts_with = "pair")]
    input: Option<String>,
    /// Query to evaluate instead of --input
    ///
    /// For example "x -> service-a GET /v1/orders" or "x -> GET https://api.example.com/v1". Use x@ADDRESS if rules
    /// depend on the source address.
    #[arg(long)]
    pair: Option<String>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

impl DecideArgs {
    fn load(&self) -> anyhow::Result<(Policy, Vec<Input>)> {
        let bundle = nova_engine::dangerous_unverified(&files::read(&self.bundle)?)?;
        let policy = Policy::load(bundle.clone())?;
        if let Some(pair) = &self.pair {
            let inputs = pair.parse::<Query>()?.inputs(&policy, &|_| Vec::new())?;
            return Ok((policy, inputs));
        }

        let input = read_input(self.input.as_deref().context("specify --input or --pair")?)?;
        let policy = match input.local_trust_domain() {
            // A bundle without a trust domain adopts that of the node, which the input reveals.
            Some(domain) if policy.data().trust_domain == DEV_TRUST_DOMAIN => {
                Policy::load_for_trust_domain(bundle, domain)?
            }
            _ => policy,
        };
        Ok((policy, vec![input]))
    }
}

fn read_input(text: &str) -> anyhow::Result<Input> {
    let text = if text.trim_start().starts_with('{') { text.to_owned() } else { files::read_text(Path::new(text))? };
    let input: Input = serde_json::from_str(&text).context("invalid decision input")?;
    method_guard::check(input.method().unwrap_or_default(), None)?;
    Ok(input)
}

pub(super) fn decide(args: &DecideArgs) -> anyhow::Result<ExitCode> {
    let (policy, inputs) = args.load()?;
    let mut evaluator = Evaluator::new();
    let decisions: Vec<_> = inputs.iter().map(|input| evaluator.decide(&policy, input)).collect();
    match decisions.as_slice() {
        // With `--json`, print a single document, as `explain` does.
        several @ [_, _, ..] if args.json => println!("{}", serde_json::to_string(several)?),
        decisions => {
            for decision in decisions {
                println!("{}", serde_json::to_string(decision)?);
            }
        }
    }

    Ok(exit_code(decisions.iter().all(|decision| decision.allow)))
}

/// Explains a query at each of its ends that the bundle covers. It is allowed only if every end allows it.
pub(super) fn explain(args: &DecideArgs) -> anyhow::Result<ExitCode> {
    let (policy, inputs) = args.load()?;
    let explanations: Vec<_> = inputs.iter().map(|input| nova_engine::explain::explain(&policy, input)).collect();
    match explanations.as_slice() {
        [only] if args.json => println!("{}", serde_json::to_string_pretty(only)?),
        explanations if args.json => println!("{}", serde_json::to_string_pretty(explanations)?),
        explanations => {
            for explanation in explanations {
                if args.pair.is_some() {
                    println!("input: {}", serde_json::to_string(&explanation.input)?);
                }
                print!("{explanation}");
            }
        }
    }

    Ok(exit_code(explanations.iter().all(|explanation| explanation.decision.allow)))
}

fn exit_code(allow: bool) -> ExitCode {
    if allow { ExitCode::SUCCESS } else { ExitCode::from(EXIT_REJECTED) }
}
