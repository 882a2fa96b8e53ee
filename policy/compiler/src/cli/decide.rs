//! The `decide` command, and the loading of a bundle and an input that `explain` shares.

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

#[derive(Args)]
pub(super) struct DecideArgs {
    /// Bundle to evaluate; its signature is not verified
    #[arg(long)]
    bundle: PathBuf,
    #[command(flatten)]
    call: CallArgs,
}

/// The call to evaluate, and the format of the result.
#[derive(Args)]
pub(super) struct CallArgs {
    /// Decision input: inline JSON, a file path, or - for standard input
    #[arg(long, required_unless_present = "pair", conflicts_with = "pair")]
    input: Option<String>,
    /// Query to evaluate instead of --input
    ///
    /// For example "x -> service-a GET /v1/orders" or "x -> GET https://api.example.com/v1". Use x@ADDRESS if rules
    /// depend on the source address.
    #[arg(long)]
    pub(super) pair: Option<String>,
    /// Print JSON
    #[arg(long)]
    pub(super) json: bool,
}

impl CallArgs {
    pub(super) fn load(&self, bundle: &Path) -> anyhow::Result<(Policy, Vec<Input>)> {
        let bundle = nova_engine::dangerous_unverified(&files::read(bundle)?)?;
        let policy = Policy::load(bundle.clone())?;
        if let Some(pair) = &self.pair {
            let inputs = pair.parse::<Query>()?.inputs(&policy, &|_| Vec::new())?;
            return Ok((policy, inputs));
        }

        let input = self.read_input()?;
        let policy = match input.local_trust_domain() {
            // A bundle without a trust domain adopts that of the node, which the input reveals.
            Some(domain) if policy.data().trust_domain == DEV_TRUST_DOMAIN => {
                Policy::load_for_trust_domain(bundle, domain)?
            }
            _ => policy,
        };
        Ok((policy, vec![input]))
    }

    pub(super) fn read_input(&self) -> anyhow::Result<Input> {
        let text = self.input.as_deref().context("specify --input or --pair")?;
        let text =
            if text.trim_start().starts_with('{') { text.to_owned() } else { files::read_text(Path::new(text))? };
        let input: Input = serde_json::from_str(&text).context("invalid decision input")?;
        method_guard::check(input.method().unwrap_or_default(), None)?;
        Ok(input)
    }
}

pub(super) fn decide(args: &DecideArgs) -> anyhow::Result<ExitCode> {
    let (policy, inputs) = args.call.load(&args.bundle)?;
    let mut evaluator = Evaluator::new();
    let decisions: Vec<_> = inputs.iter().map(|input| evaluator.decide(&policy, input)).collect();
    match decisions.as_slice() {
        // With `--json`, print a single document, as `explain` does.
        several @ [_, _, ..] if args.call.json => println!("{}", serde_json::to_string(several)?),
        decisions => {
            for decision in decisions {
                println!("{}", serde_json::to_string(decision)?);
            }
        }
    }

    Ok(exit_code(decisions.iter().all(|decision| decision.allow)))
}

pub(super) fn exit_code(allow: bool) -> ExitCode {
    if allow { ExitCode::SUCCESS } else { ExitCode::from(EXIT_REJECTED) }
}
