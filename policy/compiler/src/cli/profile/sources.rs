//! The `profile propose`, `profile import` and `profile export` commands.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Args, ValueEnum};
use nova_profile::{ImportedSeccomp, NovaExtension, Profile, Proposal, ProposalOptions, VERSION};
use nova_proto::ids::{ImageDigest, TenantId, WorkloadId};

use super::read_profile;
use crate::cli::files;

#[derive(Args)]
pub(in crate::cli) struct ProposeArgs {
    /// Audit log of the syscall supervisor, or an excerpt of it
    #[arg(long)]
    log: PathBuf,
    /// Tenant of the app
    ///
    /// Required if the log contains the workload in several tenants.
    #[arg(long)]
    tenant: Option<TenantId>,
    /// Workload ID of the app
    #[arg(long)]
    workload: WorkloadId,
    /// Image digest (sha256:...); defaults to the one in the log
    #[arg(long)]
    image: Option<ImageDigest>,
    /// Profile to extend, signed or not; by default, starts a new one
    #[arg(long)]
    from: Option<PathBuf>,
    /// Serial of the proposal; defaults to the next one
    ///
    /// Set this if nodes have seen a higher serial than that of --from.
    #[arg(long)]
    serial: Option<u64>,
    /// File to write the proposal to, or - for standard output
    #[arg(short, long, default_value = "-")]
    output: PathBuf,
}

#[derive(Args)]
pub(in crate::cli) struct ImportArgs {
    /// Profile to import, as JSON or YAML
    file: PathBuf,
    /// Profile to select from a YAML file that contains several
    #[arg(long)]
    name: Option<String>,
    /// Tenant of the app
    #[arg(long)]
    tenant: TenantId,
    /// Workload ID of the app
    #[arg(long)]
    workload: WorkloadId,
    /// Digest of the app's image (sha256:...)
    #[arg(long)]
    image: ImageDigest,
    /// File to write the profile to, or - for standard output
    #[arg(short, long, default_value = "-")]
    output: PathBuf,
}

#[derive(Args)]
pub(in crate::cli) struct ExportArgs {
    /// Path of the profile, signed or not
    file: PathBuf,
    /// Output format
    #[arg(long, value_enum, default_value = "oci")]
    format: ExportFormat,
    /// With --format kubernetes: the pod's image, as NAME@sha256:...
    #[arg(long, value_parser = parse_pinned_image, required_if_eq("format", "kubernetes"))]
    image: Option<ImageDigest>,
    /// With --format kubernetes: the pod's ServiceAccount
    #[arg(long, value_name = "NAME", default_value = "default", requires = "image")]
    service_account: String,
    /// Output file, or - for standard output
    #[arg(short, long, default_value = "-")]
    output: PathBuf,
}

#[derive(Clone, Copy, ValueEnum)]
enum ExportFormat {
    /// `linux.seccomp` of a container
    Oci,
    /// `docker run --security-opt seccomp=FILE`
    Docker,
    /// `SeccompProfile` resource of the Security Profiles Operator
    Spo,
    /// `SyscallProfile` resource, for `kubectl apply`
    Kubernetes,
}

pub(super) fn propose(args: ProposeArgs) -> anyhow::Result<ExitCode> {
    let from = args.from.as_deref().map(read_profile).transpose()?;
    let options = ProposalOptions { tenant: args.tenant, workload: args.workload, image: args.image, from };
    let Proposal { mut profile, skipped, warnings } = nova_profile::propose(&files::read_text(&args.log)?, options)?;
    profile.serial = args.serial.unwrap_or(profile.serial);

    for warning in warnings {
        eprintln!("nova-policy: warning: {}", warning.replace('\n', "\n  "));
    }

    write_profile(&args.output, &profile, &skipped)
}

pub(super) fn import(args: ImportArgs) -> anyhow::Result<ExitCode> {
    let name = args.file.display().to_string();
    let ImportedSeccomp { seccomp, skipped } =
        nova_profile::import(&name, &files::read_text(&args.file)?, args.name.as_deref())?;
    let ImportArgs { tenant, workload, image, .. } = args;

    let nova = NovaExtension::default();
    let profile = Profile { version: VERSION, tenant, workload, image, serial: 1, seccomp, nova };
    eprintln!(
        "nova-policy: the profile allows no programs yet: record the app, then add them with `profile \
         propose --from`"
    );

    write_profile(&args.output, &profile, &skipped)
}

pub(super) fn export(args: &ExportArgs) -> anyhow::Result<ExitCode> {
    let profile = read_profile(&args.file)?;
    let text = match (args.format, args.image.clone()) {
        (ExportFormat::Oci | ExportFormat::Docker, None) => nova_profile::export_oci(&profile)?,
        (ExportFormat::Spo, None) => nova_profile::export_spo(&profile)?,
        (ExportFormat::Kubernetes, Some(image)) => {
            nova_profile::export_kubernetes(&Profile { image, ..profile }, &args.service_account)?
        }
        _ => anyhow::bail!("--image applies only to --format kubernetes"),
    };

    if args.image.is_none() {
        // Without no-new-privileges, runtimes install the filter early and then make syscalls that the profile does not
        // allow.
        eprintln!("nova-policy: run the container with no-new-privileges, or it will fail to start under this profile");
    }

    files::write(&args.output, text.as_bytes())?;
    Ok(ExitCode::SUCCESS)
}

/// Parses an image reference that ends in a digest, or a bare digest.
fn parse_pinned_image(reference: &str) -> Result<ImageDigest, String> {
    let digest = reference.rsplit('@').next().unwrap_or_default();
    ImageDigest::new(digest).map_err(|_| "pin the image by its digest, as in nginx@sha256:...".to_owned())
}

/// Writes the profile and lists skipped entries on stderr. Their names are untrusted, so unprintable characters are
/// replaced.
fn write_profile(output: &Path, profile: &Profile, skipped: &BTreeSet<String>) -> anyhow::Result<ExitCode> {
    for entry in skipped {
        let sanitized = entry.replace(|c: char| !nova_profile::is_printable_char(c), "?");
        eprintln!("nova-policy: skipped: {sanitized}");
    }
    files::write(output, profile.to_json().as_bytes())?;
    Ok(ExitCode::SUCCESS)
}
