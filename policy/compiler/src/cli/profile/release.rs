//! The `profile approve`, `profile sign` and `profile verify` commands.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context;
use clap::{Args, ValueEnum};
use nova_bundle::{SigningKey, VerifyKeys};
use nova_profile::{Approval, ApproverKeys, ProfileError, Role, VerifiedProfile};
use nova_proto::ids::is_sha256;

use super::read_profile;
use crate::cli::files;

#[derive(Args)]
pub(in crate::cli) struct ApproveArgs {
    /// Path of the profile
    file: PathBuf,
    /// Role in which to approve
    #[arg(long, value_enum)]
    role: RoleArg,
    /// Your private key file (PKCS#8 PEM, mode 0600)
    #[arg(long)]
    key: PathBuf,
    /// ID of your key in the approvers file
    #[arg(long)]
    key_id: String,
    /// File to write the approval to, or - for standard output
    #[arg(short, long)]
    output: PathBuf,
}

#[derive(Clone, Copy, ValueEnum)]
enum RoleArg {
    /// Approve as the app's owner
    Owner,
    /// Approve as the security reviewer
    Security,
}

#[derive(Args)]
pub(in crate::cli) struct SignArgs {
    /// Path of the profile
    file: PathBuf,
    /// Signed profile being replaced; its grants need no new approval
    #[arg(long, requires = "keys")]
    from: Option<PathBuf>,
    /// Keys trusted to have signed --from: {kid: [algorithm, PEM]}
    #[arg(long)]
    keys: Option<PathBuf>,
    /// Hash of a revoked profile; may be repeated
    ///
    /// Signing fails if --from is that profile or derives from it.
    #[arg(long, value_name = "SHA256", value_parser = parse_sha256)]
    revoked: Vec<String>,
    /// Approval file written by `approve`; may be repeated
    #[arg(long)]
    approval: Vec<PathBuf>,
    /// Keys of app owners: {kid: [algorithm, PEM]}
    #[arg(long)]
    owners: Option<PathBuf>,
    /// Keys of security reviewers: {kid: [algorithm, PEM]}
    #[arg(long)]
    security: Option<PathBuf>,
    /// Release signing key file (PKCS#8 PEM, mode 0600)
    #[arg(long)]
    key: PathBuf,
    /// ID of the release key in the nodes' keys file
    #[arg(long)]
    key_id: String,
    /// File to write the signed profile to, or - for standard output
    #[arg(short, long)]
    output: PathBuf,
}

/// Requires a canonical SHA-256. Any other form would match no profile and silently revoke nothing.
fn parse_sha256(text: &str) -> Result<String, String> {
    let remedy = "use the hash that `nova-policy profile verify` prints, 64 of 0-9 and a-f";
    if is_sha256(text) { Ok(text.to_owned()) } else { Err(remedy.to_owned()) }
}

pub(super) fn approve(args: &ApproveArgs) -> anyhow::Result<ExitCode> {
    let profile = read_profile(&args.file)?;
    let role = match args.role {
        RoleArg::Owner => Role::Owner,
        RoleArg::Security => Role::Security,
    };

    let approval = nova_profile::approve(&profile, role, &SigningKey::from_file(&args.key)?, &args.key_id)?;
    files::write(&args.output, serde_json::to_string_pretty(&approval)?.as_bytes())?;
    Ok(ExitCode::SUCCESS)
}

pub(super) fn sign(args: &SignArgs) -> anyhow::Result<ExitCode> {
    let profile = read_profile(&args.file)?;
    let live = match &args.from {
        Some(from) => Some(nova_profile::verify(&files::read(from)?, &read_keys(args.keys.as_deref())?)?),
        None => None,
    };

    check_not_revoked(live.as_ref(), &args.revoked)?;
    let approvals: Vec<Approval> =
        args.approval.iter().map(|path| read_approval(path)).collect::<anyhow::Result<_>>()?;
    let owners = read_keys(args.owners.as_deref())?;
    let security = read_keys(args.security.as_deref())?;
    let approvers = ApproverKeys { owners: &owners, security: &security };
    let key = SigningKey::from_file(&args.key)?;
    let file = nova_profile::sign(&profile, live.as_ref(), &approvals, approvers, &key, &args.key_id)?;
    files::write(&args.output, file.as_bytes())?;
    Ok(ExitCode::SUCCESS)
}

/// Fails if `live` is revoked or derives from a revoked profile, whose grants must be approved again.
fn check_not_revoked(live: Option<&VerifiedProfile>, revoked: &[String]) -> Result<(), ProfileError> {
    let derives_from =
        |hash: &&String| live.is_some_and(|live| live.sha256 == **hash || live.ancestors.contains(*hash));
    revoked.iter().find(derives_from).map_or(Ok(()), |hash| {
        let remedy = "sign without --from, with approvals for everything";
        Err(ProfileError::Mismatch(format!("--from is revoked or derives from a revoked profile ({hash}): {remedy}")))
    })
}

pub(super) fn verify(file: &Path, keys: &Path) -> anyhow::Result<ExitCode> {
    let VerifiedProfile { profile, sha256, approvals, ancestors } =
        nova_profile::verify(&files::read(file)?, &files::read_keys(keys)?)?;
    let report = serde_json::json!({
        "accepted": true, "sha256": sha256, "tenant": profile.tenant, "workload": profile.workload,
        "image": profile.image, "serial": profile.serial, "approvals": approvals, "from": ancestors,
    });

    println!("{report}");
    Ok(ExitCode::SUCCESS)
}

fn read_approval(path: &Path) -> anyhow::Result<Approval> {
    let remedy = || format!("{} is not an approval: write one with `nova-policy profile approve`", path.display());
    serde_json::from_str(&files::read_text(path)?).with_context(remedy)
}

/// Reads a keys file. Without one, no key is trusted.
fn read_keys(path: Option<&Path>) -> anyhow::Result<VerifyKeys> {
    path.map_or_else(|| Ok(VerifyKeys::default()), files::read_keys)
}
