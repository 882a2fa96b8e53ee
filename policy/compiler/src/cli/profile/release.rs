//! From a profile that somebody looked at to the file that nodes take.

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
    /// The profile
    file: PathBuf,
    /// In which role
    #[arg(long, value_enum)]
    role: RoleArg,
    /// Your PKCS#8 PEM key, mode 0600
    #[arg(long)]
    key: PathBuf,
    /// Its id in the file of approvers
    #[arg(long)]
    key_id: String,
    /// Where to write the approval; - is standard output
    #[arg(short, long)]
    output: PathBuf,
}

#[derive(Clone, Copy, ValueEnum)]
enum RoleArg {
    /// You answer for the app
    Owner,
    /// You answer for security
    Security,
}

#[derive(Args)]
pub(in crate::cli) struct SignArgs {
    /// The profile
    file: PathBuf,
    /// The signed profile that it replaces: what that one allows needs no approval again
    #[arg(long, requires = "keys")]
    from: Option<PathBuf>,
    /// Keys that may have signed --from: {kid: [algorithm, PEM]}
    #[arg(long)]
    keys: Option<PathBuf>,
    /// Hash of a profile that was revoked: --from may not build on it; may be repeated
    #[arg(long, value_name = "SHA256", value_parser = parse_sha256)]
    revoked: Vec<String>,
    /// What `approve` wrote; may be repeated
    #[arg(long)]
    approval: Vec<PathBuf>,
    /// Keys of owners: {kid: [algorithm, PEM]}
    #[arg(long)]
    owners: Option<PathBuf>,
    /// Keys of those who answer for security: {kid: [algorithm, PEM]}
    #[arg(long)]
    security: Option<PathBuf>,
    /// The release's PKCS#8 PEM key, mode 0600
    #[arg(long)]
    key: PathBuf,
    /// Its id in the keys of nodes
    #[arg(long)]
    key_id: String,
    /// Where to write the signed profile; - is standard output
    #[arg(short, long)]
    output: PathBuf,
}

/// A hash in another form would be that of no profile, and so revoke nothing.
fn parse_sha256(text: &str) -> Result<String, String> {
    let remedy = "write the hash that `nova-policy profile verify` prints, 64 of 0-9 and a-f";
    if is_sha256(text) { Ok(text.to_owned()) } else { Err(remedy.to_owned()) }
}

pub(super) fn approve(approve: &ApproveArgs) -> anyhow::Result<ExitCode> {
    let profile = read_profile(&approve.file)?;
    let role = match approve.role {
        RoleArg::Owner => Role::Owner,
        RoleArg::Security => Role::Security,
    };
    let approval = nova_profile::approve(&profile, role, &SigningKey::from_file(&approve.key)?, &approve.key_id)?;
    files::write(&approve.output, serde_json::to_string_pretty(&approval)?.as_bytes())?;
    Ok(ExitCode::SUCCESS)
}

pub(super) fn sign(sign: &SignArgs) -> anyhow::Result<ExitCode> {
    let profile = read_profile(&sign.file)?;
    let live = match &sign.from {
        Some(from) => Some(nova_profile::verify(&files::read(from)?, &read_keys(sign.keys.as_deref())?)?),
        None => None,
    };
    check_not_revoked(live.as_ref(), &sign.revoked)?;
    let approvals: Vec<Approval> = sign.approval.iter().map(|path| read_approval(path)).collect::<anyhow::Result<_>>()?;
    let (owners, security) = (read_keys(sign.owners.as_deref())?, read_keys(sign.security.as_deref())?);
    let approvers = ApproverKeys { owners: &owners, security: &security };
    let key = SigningKey::from_file(&sign.key)?;
    let file = nova_profile::sign(&profile, live.as_ref(), &approvals, approvers, &key, &sign.key_id)?;
    files::write(&sign.output, file.as_bytes())?;
    Ok(ExitCode::SUCCESS)
}

/// What was approved for a revoked profile must be approved again.
fn check_not_revoked(live: Option<&VerifiedProfile>, revoked: &[String]) -> Result<(), ProfileError> {
    let derives_from = |hash: &&String| live.is_some_and(|live| live.sha256 == **hash || live.ancestors.contains(*hash));
    revoked.iter().find(derives_from).map_or(Ok(()), |hash| {
        let remedy = "sign without --from, with approvals for everything";
        Err(ProfileError::Mismatch(format!("--from is revoked, or builds on what is ({hash}): {remedy}")))
    })
}

pub(super) fn verify(file: &Path, keys: &Path) -> anyhow::Result<ExitCode> {
    let VerifiedProfile { profile, sha256, approvals, ancestors } =
        nova_profile::verify(&files::read(file)?, &self::read_keys(Some(keys))?)?;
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

/// No file: nobody.
fn read_keys(path: Option<&Path>) -> anyhow::Result<VerifyKeys> {
    path.map_or_else(|| Ok(VerifyKeys::default()), |path| Ok(VerifyKeys::from_json(&files::read_text(path)?)?))
}
