//! The `review` and `approve` commands.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context;
use clap::Args;
use nova_bundle::{SigningKey, VerifiedBundle, VerifyKeys, VerifyOptions};
use nova_engine::verify;
use nova_policy::review::{self, Approval, Comparison, InUse};

use super::{EXIT_HELD, files, print_rejection, time};

/// The two bundles to compare.
#[derive(Args)]
struct ChangeArgs {
    /// Bundle that is currently active
    #[arg(long)]
    live: PathBuf,
    /// Bundle that will replace it
    #[arg(long)]
    next: PathBuf,
    /// File of verification keys: {kid: [algorithm, PEM]}
    ///
    /// If omitted, signatures are not checked and approvals cannot be used.
    #[arg(long)]
    keys: Option<PathBuf>,
    /// Traffic in use, as an audit log excerpt or a list of pairs
    ///
    /// If omitted, every rule counts as used.
    #[arg(long)]
    in_use: Option<PathBuf>,
}

#[derive(Args)]
pub(super) struct ReviewArgs {
    #[command(flatten)]
    change: ChangeArgs,
    /// Require both bundles to be signed by this key
    ///
    /// If omitted, each bundle's token selects its key.
    #[arg(long, requires = "keys")]
    key_id: Option<String>,
    /// Approval file written by `approve`
    #[arg(long, requires = "approvers")]
    approval: Option<PathBuf>,
    /// File of approver keys: {kid: [algorithm, PEM]}
    #[arg(long, requires = "approval")]
    approvers: Option<PathBuf>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Args)]
pub(super) struct ApproveArgs {
    #[command(flatten)]
    change: ChangeArgs,
    /// Approver's private key file (PKCS#8 PEM, mode 0600)
    ///
    /// Must differ from the key that signed the next bundle.
    #[arg(long)]
    key: PathBuf,
    /// ID of the key in the approvers file
    #[arg(long)]
    key_id: String,
    /// File to write the approval to, or - for standard output
    #[arg(short, long)]
    output: PathBuf,
}

/// A comparison and the bytes of the next bundle, or the reason code and message of a rejection.
type ComparisonOutcome = Result<(Comparison, Vec<u8>), (&'static str, String)>;

pub(super) fn review(args: &ReviewArgs) -> anyhow::Result<ExitCode> {
    if args.approval.is_some() {
        args.change.require_keys()?;
    }
    let (comparison, next) = match args.change.compare(args.key_id.as_deref())? {
        Ok(outcome) => outcome,
        Err((reason, message)) => return Ok(print_rejection(reason, &message)),
    };
    let approved = match (&args.approval, &args.approvers) {
        (Some(approval), Some(approvers)) if comparison.needs_approval() => {
            let approvers = files::read_keys(approvers)?;
            let approval: Result<Approval, _> = serde_json::from_str(&files::read_text(approval)?);
            Some(approval.map_err(|error| ("bad_form", format!("not an approval: {error}"))).and_then(|approval| {
                let checked = review::check(&approval, &comparison, &next, &approvers);
                checked.map_err(|error| (error.reason(), error.to_string()))
            }))
        }
        _ => None,
    };
    let approver = match &approved {
        Some(Ok(approver)) => Some(approver.as_str()),
        // A change without risks needs no approver.
        None if !comparison.needs_approval() => Some("auto"),
        _ => None,
    };
    if args.json {
        let approval_error = approved.as_ref().and_then(|approved| approved.as_ref().err());
        let approval_error =
            approval_error.map(|(reason, message)| serde_json::json!({ "reason": reason, "message": message }));
        let verdict = if approver.is_some() { "publish" } else { "held" };
        let verified = args.change.keys.is_some();
        let report = serde_json::json!({
            "verdict": verdict, "approved_by": approver, "approval_refused": approval_error, "verified": verified,
            "node": comparison.node, "live": comparison.live, "next": comparison.next,
            "risks": comparison.risks, "risks_sha256": comparison.risks_sha256(),
        });
        println!("{}", serde_json::to_string_pretty(&report)?);
    } else {
        print_risks(&comparison, approver);
        if let Some(Err((reason, message))) = &approved {
            println!("approval rejected ({reason}): {message}");
        }
    }
    Ok(if approver.is_some() { ExitCode::SUCCESS } else { ExitCode::from(EXIT_HELD) })
}

fn print_risks(comparison: &Comparison, approver: Option<&str>) {
    let Comparison { live, next, risks, .. } = comparison;
    let verdict = match approver {
        Some("auto") => "PUBLISH".to_owned(),
        Some(approver) => format!("PUBLISH, approved by {approver}"),
        None => "HELD".to_owned(),
    };
    println!("{verdict}: {} -> {}, {} risk(s)", live.revision, next.revision, risks.len());
    for risk in risks {
        let rule = if risk.rule.is_empty() { String::new() } else { format!("  rule {}", risk.rule) };
        println!("{:<24} {}{rule}", risk.kind, risk.pair);
        println!("    before: {}\n    after:  {}", risk.before, risk.after);
    }
    if approver.is_none() {
        println!(
            "approval by someone other than the author is required:\n  nova-policy approve --live A --next B \
             --keys KEYS --key K --key-id ID -o F"
        );
    }
}

pub(super) fn approve(args: &ApproveArgs) -> anyhow::Result<ExitCode> {
    args.change.require_keys()?;
    let (comparison, next) = match args.change.compare(None)? {
        Ok(outcome) => outcome,
        Err((reason, message)) => return Ok(print_rejection(reason, &message)),
    };
    let id = args.key_id.as_str();
    let key = SigningKey::from_file(&args.key)?;
    match review::approve(&comparison, &next, &key, id) {
        Ok(approval) => {
            files::write(&args.output, serde_json::to_string_pretty(&approval)?.as_bytes())?;
            if !files::is_stdio(&args.output) {
                print_risks(&comparison, Some(id));
            }
            Ok(ExitCode::SUCCESS)
        }
        Err(error) => Ok(print_rejection(error.reason(), &error)),
    }
}

impl ChangeArgs {
    /// Requires `--keys`, since approving unauthenticated bundles would be meaningless.
    fn require_keys(&self) -> anyhow::Result<()> {
        anyhow::ensure!(
            self.keys.is_some(),
            "approvals require verified bundles: add --keys FILE with the keys that may sign bundles, {{kid: \
             [algorithm, PEM]}}"
        );
        Ok(())
    }

    fn compare(&self, key_id: Option<&str>) -> anyhow::Result<ComparisonOutcome> {
        let keys = self.keys.as_deref().map(files::read_keys).transpose()?;
        if keys.is_none() {
            eprintln!("nova-policy: no signature was checked: specify --keys");
        }
        let in_use = self.in_use.as_deref().map(read_in_use).transpose()?;
        let (live, next) = (files::read(&self.live)?, files::read(&self.next)?);
        let load = |bytes: &[u8], grace, path: &Path| {
            let bundle = load_bundle(bytes, keys.as_ref(), key_id, grace);
            bundle.map_err(|error| (error.reason(), format!("{}: {error}", path.display())))
        };
        // Accept an expired live bundle: it is still the one in force, or the last that was.
        let bundles = load(&live, u64::MAX, &self.live).and_then(|live| Ok((live, load(&next, 0, &self.next)?)));
        let comparison = bundles.and_then(|(live, next)| {
            review::compare(&live, &next, in_use.as_ref()).map_err(|error| (error.reason(), error.to_string()))
        });
        Ok(comparison.map(|comparison| (comparison, next)))
    }
}

/// Verifies a bundle against its own scope, since a review may be for any node. Skips verification if `keys` is `None`.
fn load_bundle(
    bytes: &[u8],
    keys: Option<&VerifyKeys>,
    key_id: Option<&str>,
    stale_grace: u64,
) -> Result<VerifiedBundle, nova_bundle::BundleError> {
    let Some(keys) = keys else { return nova_engine::dangerous_unverified(bytes) };
    let scope = nova_bundle::inspect(bytes)?.scope.unwrap_or_default();
    let options = VerifyOptions { keys, key_id, scope: &scope, now: time::now(), stale_grace, newer_than: None };
    verify(bytes, &options)
}

/// Reads the `--in-use` file. An empty file is rejected: it is usually a rotated log, and would make every grant look
/// unused and safe to remove.
fn read_in_use(path: &Path) -> anyhow::Result<InUse> {
    let (text, name) = (files::read_text(path)?, path.display());
    anyhow::ensure!(
        !text.trim().is_empty(),
        "{name} is empty, so no grant would count as in use: pass an audit log excerpt, or omit --in-use"
    );
    let in_use = InUse::parse(&text).with_context(|| name.to_string())?;
    if in_use.truncated_lines() > 0 {
        eprintln!("nova-policy: warning: ignored {} truncated line(s) in {name}", in_use.truncated_lines());
    }
    Ok(in_use)
}
