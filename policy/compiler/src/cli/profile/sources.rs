//! Where profiles come from, and where else they can go.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Args, ValueEnum};
use nova_profile::{NovaExtension, ImportedSeccomp, Proposal, ProposalOptions, VERSION};
use nova_proto::ids::{ImageDigest, TenantId, WorkloadId};

use super::read_profile;
use crate::cli::files;

#[derive(Args)]
pub(in crate::cli) struct ProposeArgs {
    /// Audit log of the syscall supervisor, or a piece of it
    #[arg(long)]
    log: PathBuf,
    /// Tenant of the app; required if the log has the workload in several tenants
    #[arg(long)]
    tenant: Option<TenantId>,
    /// The app
    #[arg(long)]
    workload: WorkloadId,
    /// Digest of its image, sha256:...; without it the one in the log
    #[arg(long)]
    image: Option<ImageDigest>,
    /// The profile to add to, signed or not; without it a new one is made
    #[arg(long)]
    from: Option<PathBuf>,
    /// Its serial, when nodes have seen a higher one than that of --from; without it the next one
    #[arg(long)]
    serial: Option<u64>,
    /// Where to write the proposal; standard output when absent
    #[arg(short, long, default_value = "-")]
    output: PathBuf,
}

#[derive(Args)]
pub(in crate::cli) struct ImportArgs {
    /// JSON or YAML
    file: PathBuf,
    /// Name of the profile to import from a YAML file with several
    #[arg(long)]
    name: Option<String>,
    /// Tenant of the app
    #[arg(long)]
    tenant: TenantId,
    /// The app
    #[arg(long)]
    workload: WorkloadId,
    /// Digest of its image, sha256:...
    #[arg(long)]
    image: ImageDigest,
    /// Where to write the profile; standard output when absent
    #[arg(short, long, default_value = "-")]
    output: PathBuf,
}

#[derive(Args)]
pub(in crate::cli) struct ExportArgs {
    /// The profile, signed or not
    file: PathBuf,
    /// For whom
    #[arg(long, value_enum, default_value = "oci")]
    format: ExportFormat,
    /// Where to write it; standard output when absent
    #[arg(short, long, default_value = "-")]
    output: PathBuf,
}

#[derive(Clone, Copy, ValueEnum)]
enum ExportFormat {
    /// `linux.seccomp` of a container
    Oci,
    /// `docker run --security-opt seccomp=FILE`
    Docker,
    /// `SeccompProfile` of the Security Profiles Operator
    Spo,
}

pub(super) fn propose(propose: ProposeArgs) -> anyhow::Result<ExitCode> {
    let from = propose.from.as_deref().map(read_profile).transpose()?;
    let options = ProposalOptions { tenant: propose.tenant, workload: propose.workload, image: propose.image, from };
    let Proposal { mut profile, skipped, warnings } =
        nova_profile::propose(&files::read_text(&propose.log)?, options)?;
    profile.serial = propose.serial.unwrap_or(profile.serial);
    for warning in warnings {
        eprintln!("nova-policy: warning: {}", warning.replace('\n', "\n  "));
    }
    write_profile(&propose.output, &profile, &skipped)
}

pub(super) fn import(import: ImportArgs) -> anyhow::Result<ExitCode> {
    let name = import.file.display().to_string();
    let ImportedSeccomp { seccomp, skipped } =
        nova_profile::import(&name, &files::read_text(&import.file)?, import.name.as_deref())?;
    let ImportArgs { tenant, workload, image, .. } = import;
    let nova = NovaExtension::default();
    let profile = nova_profile::Profile { version: VERSION, tenant, workload, image, serial: 1, seccomp, nova };
    eprintln!(
        "nova-policy: no program can start yet: record the app, and add what it starts with `profile propose --from`"
    );
    write_profile(&import.output, &profile, &skipped)
}

pub(super) fn export(export: &ExportArgs) -> anyhow::Result<ExitCode> {
    let profile = read_profile(&export.file)?;
    let text = match export.format {
        ExportFormat::Oci | ExportFormat::Docker => nova_profile::export_oci(&profile)?,
        ExportFormat::Spo => nova_profile::export_spo(&profile)?,
    };
    // Without it runtimes load the filter first, and then make calls that the app does not need.
    eprintln!("nova-policy: start the container with no-new-privileges, or it does not start under this profile");
    files::write(&export.output, text.as_bytes())?;
    Ok(ExitCode::SUCCESS)
}

/// What has no place in the profile is said beside it, so that nobody misses it. Names in it may be anybody's.
fn write_profile(output: &Path, profile: &nova_profile::Profile, skipped: &BTreeSet<String>) -> anyhow::Result<ExitCode> {
    for entry in skipped {
        let sanitized = entry.replace(|c: char| !nova_profile::is_printable_char(c), "?");
        eprintln!("nova-policy: left out: {sanitized}");
    }
    files::write(output, profile.to_json().as_bytes())?;
    Ok(ExitCode::SUCCESS)
}
