//! The `review` and `approve` commands.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context;
use clap::Args;
use nova_bundle::{SigningKey, VerifyKeys};
use nova_model::{DEV_TRUST_DOMAIN, Table};
use nova_policy::review::{Approval, Approvals, BundleSigner, Gate, Held, Review};
use serde::Deserialize;
use serde_json::json;

use super::{EXIT_HELD, EXIT_REJECTED, files, print_rejection, sources};

/// Width of the text output.
const COLUMNS: usize = 80;

#[derive(Args)]
pub(super) struct ReviewArgs {
    /// Rules file or directory that is currently published
    #[arg(long)]
    live: PathBuf,
    /// Rules file or directory that will replace it
    #[arg(long)]
    next: PathBuf,
    /// Current workload table, to review ports and tenant settings
    #[arg(long, requires = "next_workloads")]
    live_workloads: Option<PathBuf>,
    /// Workload table that will replace it
    #[arg(long, requires = "live_workloads")]
    next_workloads: Option<PathBuf>,
    /// Site module that is currently published (repeatable)
    #[arg(long, value_name = "FILE")]
    live_site_rego: Vec<PathBuf>,
    /// Site module that will be published, matched by file name (repeatable)
    #[arg(long, value_name = "FILE")]
    next_site_rego: Vec<PathBuf>,
    /// Unique ID of this change, such as the number of its pull request
    ///
    /// Approvals are valid only for the same ID, so they cannot be used again for a later change.
    #[arg(long, value_name = "ID", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    change: Option<String>,
    /// Approval file written by `approve`; may be repeated
    #[arg(long, requires_all = ["approvers", "keys", "change"])]
    approval: Vec<PathBuf>,
    /// File of approver keys: {kid: [algorithm, PEM]}
    #[arg(long)]
    approvers: Option<PathBuf>,
    /// File of the keys that sign bundles, which may not approve
    #[arg(long)]
    keys: Option<PathBuf>,
    /// Lab mode: allow loopback destinations
    #[arg(long)]
    lab: bool,
    /// Print JSON, which `approve` reads
    #[arg(long)]
    json: bool,
}

#[derive(Args)]
pub(super) struct ApproveArgs {
    /// Output of `review --json`, the controller's status file, or the status of a Policy
    #[arg(long)]
    held: PathBuf,
    /// Approve only this object, such as rule/TENANT/ID; may be repeated
    #[arg(long)]
    object: Vec<String>,
    /// Approver's private key file (PKCS#8 PEM, mode 0600)
    ///
    /// Must differ from the key that signs bundles.
    #[arg(long)]
    key: PathBuf,
    /// ID of the key in the approvers file
    #[arg(long)]
    key_id: String,
    /// File to write the approvals to, or - for standard output
    #[arg(short, long)]
    output: PathBuf,
    /// Write an Approval resource for `kubectl create`
    #[arg(long)]
    kubernetes: bool,
}

/// The part that the output of `review --json` and the controller's status file have in common.
#[derive(Deserialize)]
struct HeldList {
    held: Vec<Held>,
}

pub(super) fn review(args: &ReviewArgs) -> anyhow::Result<ExitCode> {
    let mut live = sources::read_proposal(&args.live, args.lab)?;
    let mut next = sources::read_proposal(&args.next, args.lab)?;
    let live_site = sources::read_site_modules(&args.live_site_rego, &mut live.report)?;
    let next_site = sources::read_site_modules(&args.next_site_rego, &mut next.report)?;

    // The gate skips an invalid object, but a pipeline publishes files as a whole. An unread live rule could also hide
    // a widening.
    if let Some(report) = [&next.report, &live.report].into_iter().find(|report| !report.is_empty()) {
        eprintln!("{report}\nfailed to review: fix these errors first");
        return Ok(ExitCode::from(EXIT_REJECTED));
    }
    let read_keys = |path: &Option<PathBuf>| path.as_deref().map_or(Ok(VerifyKeys::default()), files::read_keys);
    let approvers = read_keys(&args.approvers)?;
    let keys = read_keys(&args.keys)?;
    let approvals = args.approval.iter().map(|path| read_json(path, "an approval file"));
    let approvals: Vec<Approval> = approvals.collect::<anyhow::Result<Vec<Vec<_>>>>()?.concat();
    let signed = Approvals::Signed { approvals: &approvals, approvers: &approvers, signer: BundleSigner::Keys(&keys) };

    let live_table = read_table(args.live_workloads.as_deref())?;
    let next_table = read_table(args.next_workloads.as_deref())?;

    let mut gate = Gate::new(args.change.as_deref().unwrap_or_default());
    let _ = gate.review_with_site(&live, &live_table, &live_site, Approvals::NotRequired);
    let Review { held, approved, .. } = gate.review_with_site(&next, &next_table, &next_site, signed);
    if args.json {
        let approved: serde_json::Map<_, _> = approved.into_iter().map(|(object, key)| (object, key.into())).collect();
        let verdict = if held.is_empty() { "publish" } else { "held" };
        println!("{:#}", json!({ "verdict": verdict, "held": held, "approved": approved }));
    } else {
        print_review(&held, &approved);
    }
    Ok(if held.is_empty() { ExitCode::SUCCESS } else { ExitCode::from(EXIT_HELD) })
}

pub(super) fn approve(args: &ApproveArgs) -> anyhow::Result<ExitCode> {
    let HeldList { mut held } = read_json(&args.held, "the output of `review --json` or a controller's status file")?;
    held.retain(|held| !held.risks.is_empty() && (args.object.is_empty() || args.object.contains(&held.object)));

    let missing = args.object.iter().find(|object| !held.iter().any(|held| held.object == **object));
    if held.is_empty() || missing.is_some() {
        let message = format!("no change to {} needs approval", missing.map_or("any object", String::as_str));
        return Ok(print_rejection("nothing_held", &message));
    }

    anyhow::ensure!(
        !held.iter().any(|held| held.nonce.starts_with('/')),
        "the review has no change ID, so no approval can match it: run `review --json` again with --change ID"
    );

    let key = SigningKey::from_file(&args.key)?;
    let approvals = match held.iter().map(|held| held.approve(&key, &args.key_id)).collect::<Result<Vec<_>, _>>() {
        Ok(approvals) => approvals,
        Err(error) => return Ok(print_rejection(error.reason(), &error)),
    };

    let text = if args.kubernetes {
        let metadata = json!({ "generateName": "approval-" });
        let spec = json!({ "approvals": approvals });
        format!(
            "{:#}",
            json!({ "apiVersion": "nova.io/v1alpha1", "kind": "Approval", "metadata": metadata, "spec": spec })
        )
    } else {
        serde_json::to_string_pretty(&approvals)?
    };

    files::write(&args.output, text.as_bytes())?;
    if !files::is_stdio(&args.output) {
        for held in &held {
            print_change("APPROVED", held);
        }
    }

    Ok(ExitCode::SUCCESS)
}

fn read_json<T: serde::de::DeserializeOwned>(path: &Path, expected: &str) -> anyhow::Result<T> {
    serde_json::from_slice(&files::read(path)?).with_context(|| format!("{} is not {expected}", path.display()))
}

fn read_table(path: Option<&Path>) -> anyhow::Result<Table> {
    let Some(path) = path else {
        return Ok(Table::new(DEV_TRUST_DOMAIN, Vec::new()));
    };
    let table = nova_model::parse(&path.display().to_string(), &files::read_text(path)?);
    table.map_err(|report| anyhow::anyhow!("invalid workload table:\n{report}"))
}

fn print_review(held: &[Held], approved: &[(String, String)]) {
    for (object, key_id) in approved {
        println!("APPROVED: {object}, by {key_id}");
    }

    for held in held {
        print_change("HELD", held);
        if let Some(reason) = &held.refused {
            print_wrapped(&format!("  approval refused: {reason}"));
        }
    }

    match held.len() {
        0 => println!("PUBLISH: nothing is held"),
        count => println!("{count} held: save the output of --change ID --json, and run `nova-policy approve`"),
    }
}

fn print_change(verdict: &str, held: &Held) {
    print_wrapped(&format!("{verdict}: {}", held.object));
    for risk in &held.risks {
        print_wrapped(&format!("  {}: {}", risk.kind, risk.detail));
    }

    if let Some(object) = &held.waits_for {
        print_wrapped(&format!("  waits for: {object}"));
    }
    print_form("before:", held.before.as_deref().unwrap_or("(none)"));
    print_form("after: ", &held.after);
    for (name, entry) in &held.credentials {
        print_wrapped(&format!("  credential {name}: {}", json!(entry)));
    }
}

/// Prints a form of an object. The lines of a site module get a margin, so that none can pass for other output.
fn print_form(label: &str, text: &str) {
    if !text.contains('\n') {
        return print_wrapped(&format!("  {label} {text}"));
    }

    println!("  {}", label.trim_end());
    for line in text.lines() {
        print_wrapped(&format!("  | {}", line.replace('\t', "    ")));
    }
}

/// Prints one line, continued with an indent. Control characters are replaced, since they could hide text from an
/// approver.
fn print_wrapped(text: &str) {
    let chars: Vec<char> = text.chars().map(|char| if char.is_control() { '?' } else { char }).collect();
    let (first, rest) = chars.split_at(chars.len().min(COLUMNS));
    println!("{}", String::from_iter(first));
    rest.chunks(COLUMNS - 4).for_each(|chunk| println!("    {}", String::from_iter(chunk)));
}
