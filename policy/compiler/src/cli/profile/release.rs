//! From a profile that somebody looked at to the file that nodes take.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context;
use clap::{Args, ValueEnum};
use nova_bundle::{SigningKey, VerifyKeys};
use nova_profile::{Approval, Approvers, ProfileError, Role, Verified};
use nova_proto::ids::is_sha256;

use super::read;
use crate::cli::files;

#[derive(Args)]
pub(in crate::cli) struct Approve {
    /// The profile
    file: PathBuf,
    /// In which role
    #[arg(long, value_enum)]
    role: As,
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
enum As {
    /// You answer for the app
    Owner,
    /// You answer for security
    Security,
}

#[derive(Args)]
pub(in crate::cli) struct Sign {
    /// The profile
    file: PathBuf,
    /// The signed profile that it replaces: what that one allows needs no approval again
    #[arg(long, requires = "keys")]
    from: Option<PathBuf>,
    /// Keys that may have signed --from: {kid: [algorithm, PEM]}
    #[arg(long)]
    keys: Option<PathBuf>,
    /// Hash of a profile that was revoked: --from may not build on it; may be repeated
    #[arg(long, value_name = "SHA256", value_parser = hash)]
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
fn hash(text: &str) -> Result<String, String> {
    let what_to_do = "write the hash that `nova-policy profile verify` prints, 64 of 0-9 and a-f";
    if is_sha256(text) { Ok(text.to_owned()) } else { Err(what_to_do.to_owned()) }
}

pub(super) fn approve(approve: &Approve) -> anyhow::Result<ExitCode> {
    let profile = read(&approve.file)?;
    let role = match approve.role {
        As::Owner => Role::Owner,
        As::Security => Role::Security,
    };
    let approval = nova_profile::approve(&profile, role, &SigningKey::from_file(&approve.key)?, &approve.key_id)?;
    files::write(&approve.output, serde_json::to_string_pretty(&approval)?.as_bytes())?;
    Ok(ExitCode::SUCCESS)
}

pub(super) fn sign(sign: &Sign) -> anyhow::Result<ExitCode> {
    let profile = read(&sign.file)?;
    let live = match &sign.from {
        Some(from) => Some(nova_profile::verify(&files::read(from)?, &keys(sign.keys.as_deref())?)?),
        None => None,
    };
    not_revoked(live.as_ref(), &sign.revoked)?;
    let approvals: Vec<Approval> = sign.approval.iter().map(|path| approval(path)).collect::<anyhow::Result<_>>()?;
    let (owners, security) = (keys(sign.owners.as_deref())?, keys(sign.security.as_deref())?);
    let approvers = Approvers { owners: &owners, security: &security };
    let key = SigningKey::from_file(&sign.key)?;
    let file = nova_profile::sign(&profile, live.as_ref(), &approvals, approvers, &key, &sign.key_id)?;
    files::write(&sign.output, file.as_bytes())?;
    Ok(ExitCode::SUCCESS)
}

/// What was approved for a revoked profile must be approved again.
fn not_revoked(live: Option<&Verified>, revoked: &[String]) -> Result<(), ProfileError> {
    let builds_on = |hash: &&String| live.is_some_and(|live| live.sha256 == **hash || live.from.contains(*hash));
    revoked.iter().find(builds_on).map_or(Ok(()), |hash| {
        let remedy = "sign without --from, with approvals for everything";
        Err(ProfileError::Mismatch(format!("--from is revoked, or builds on what is ({hash}): {remedy}")))
    })
}

pub(super) fn verify(file: &Path, keys: &Path) -> anyhow::Result<ExitCode> {
    let Verified { profile, sha256, approvals, from } =
        nova_profile::verify(&files::read(file)?, &self::keys(Some(keys))?)?;
    let report = serde_json::json!({
        "accepted": true, "sha256": sha256, "tenant": profile.tenant, "workload": profile.workload,
        "image": profile.image, "serial": profile.serial, "approvals": approvals, "from": from,
    });
    println!("{report}");
    Ok(ExitCode::SUCCESS)
}

fn approval(path: &Path) -> anyhow::Result<Approval> {
    let what_to_do = || format!("{} is not an approval: write one with `nova-policy profile approve`", path.display());
    serde_json::from_str(&files::read_text(path)?).with_context(what_to_do)
}

/// No file: nobody.
fn keys(path: Option<&Path>) -> anyhow::Result<VerifyKeys> {
    path.map_or_else(|| Ok(VerifyKeys::default()), |path| Ok(VerifyKeys::from_json(&files::read_text(path)?)?))
}
