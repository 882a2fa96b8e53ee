//! The `bundle` command.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context;
use clap::{Args, Subcommand};
use nova_bundle::{BundleError, Claims, SigningKey, VerifyOptions};
use nova_engine::engine::{Policy, restricted_to_other};
use nova_engine::verify;
use nova_model::{DEV_TRUST_DOMAIN, WorkloadRef};
use nova_policy::controller::NodeId;
use nova_policy::publish::{EngineKind, MAX_SERIAL, PublishOptions, build_tested_bundle, is_bundle_file};
use nova_policy::renewal::next_serial;

use super::{files, print_rejection, sources, time};

#[derive(Subcommand)]
pub(super) enum BundleCommand {
    /// Compile rules and write a signed bundle for one node
    Build(BuildArgs),
    /// Sign a directory as a bundle, such as unpacked `opa build` output
    Sign(SignArgs),
    /// Verify, load and test a bundle as a node does, and print the result as JSON
    ///
    /// Exits with 0 if the bundle is accepted, or with 2 and a reason code if it is rejected.
    Verify(VerifyArgs),
    /// Show a bundle's metadata without verifying it
    Inspect {
        /// Path of the bundle
        file: PathBuf,
    },
}

/// Signing and output options.
#[derive(Args)]
pub(super) struct SignerArgs {
    /// Private key file (PKCS#8 PEM, mode 0600)
    #[arg(long)]
    key: PathBuf,
    /// Key ID under which verifiers know the public key
    #[arg(long)]
    key_id: String,
    /// Validity period, such as 90s, 15m, 24h or 7d
    #[arg(long, default_value = "24h", value_parser = time::parse_duration)]
    expires: u64,
    /// Output file, or - for standard output
    #[arg(short, long)]
    output: PathBuf,
}

impl SignerArgs {
    /// Prints a summary of the output. Uses stderr if the bundle itself goes to stdout.
    fn print_summary(&self, summary: &str) {
        if files::is_stdio(&self.output) {
            eprintln!("{summary}");
        } else {
            println!("{summary} in {}", self.output.display());
        }
    }
}

#[derive(Args)]
pub(super) struct BuildArgs {
    #[command(flatten)]
    sources: sources::SourceArgs,
    /// ID of the node; also the scope of the signature
    #[arg(long)]
    node: NodeId,
    /// Include only the rules for this workload's dedicated supervisor (NAME or TENANT/NAME)
    #[arg(long, value_name = "WORKLOAD")]
    only: Option<WorkloadRef>,
    /// Serial number, or `auto`
    ///
    /// `auto` uses the current time in milliseconds, but always exceeds the serial of the bundle being replaced.
    #[arg(long, default_value = "auto")]
    serial: String,
    /// Policy engine that the node evaluates the bundle with
    #[arg(long, value_enum, default_value = "rego")]
    engine: EngineKind,
    #[command(flatten)]
    signer: SignerArgs,
}

#[derive(Args)]
pub(super) struct SignArgs {
    /// Directory with .manifest, data.json and Rego
    dir: PathBuf,
    /// Scope of the signature (the node ID)
    #[arg(long, default_value = "")]
    scope: String,
    #[command(flatten)]
    signer: SignerArgs,
}

#[derive(Args)]
pub(super) struct VerifyArgs {
    /// Path of the bundle
    file: PathBuf,
    /// File of verification keys: {kid: [algorithm, PEM]}
    #[arg(long)]
    keys: PathBuf,
    /// Require a signature by this key
    ///
    /// If omitted or empty, the bundle's token selects the key.
    #[arg(long)]
    key_id: Option<String>,
    /// Expected scope of the signature; for a nova bundle, the node ID
    #[arg(long, default_value = "")]
    scope: String,
    /// Time to verify at: Unix seconds or 2026-11-30T12:00:00Z
    #[arg(long, value_parser = time::parse_timestamp)]
    now: Option<u64>,
    /// Require a serial greater than this one
    #[arg(long)]
    newer_than: Option<u64>,
    /// Trust domain of the node; by default, any is accepted
    #[arg(long, value_name = "DOMAIN")]
    trust_domain: Option<String>,
    /// Verify for this workload's dedicated supervisor (NAME or TENANT/NAME)
    #[arg(long, value_name = "WORKLOAD")]
    only: Option<WorkloadRef>,
}

pub(super) fn run(command: BundleCommand) -> anyhow::Result<ExitCode> {
    match command {
        BundleCommand::Build(args) => build(&args),
        BundleCommand::Sign(args) => sign(&args),
        BundleCommand::Verify(args) => run_verify(&args),
        BundleCommand::Inspect { file } => {
            println!("{}", serde_json::to_string_pretty(&nova_bundle::inspect(&files::read(&file)?)?)?);
            Ok(ExitCode::SUCCESS)
        }
    }
}

fn build(args: &BuildArgs) -> anyhow::Result<ExitCode> {
    let signer = &args.signer;
    let data = match args.sources.compile_for(args.node.as_str())? {
        Ok(data) => data,
        Err(report) => return Ok(sources::print_diagnostics(&report)),
    };

    let data = match args.only.as_ref().map(ToString::to_string) {
        Some(workload) if data.find(&workload).is_none() => anyhow::bail!(
            "workload {workload} is not placed on node {}, or several tenants have it there: check --node, and \
             write --only TENANT/NAME",
            args.node
        ),
        Some(workload) => data.restrict_to(&workload),
        None => data,
    };

    let key = SigningKey::from_file(&signer.key)?;
    let options = PublishOptions {
        key: &key,
        key_id: &signer.key_id,
        serial: resolve_serial(&args.serial, &signer.output)?,
        now: time::now(),
        expires_in: signer.expires,
    };

    let bytes = build_tested_bundle(&data, args.engine, &options)?;
    files::write(&signer.output, &bytes)?;
    signer.print_summary(&format!("{}@{}: {} bytes", args.node, options.serial, bytes.len()));
    Ok(ExitCode::SUCCESS)
}

fn resolve_serial(text: &str, output: &Path) -> anyhow::Result<u64> {
    if text != "auto" {
        let serial: u64 = text.parse().context("--serial is neither a number nor `auto`")?;
        anyhow::ensure!(
            serial <= MAX_SERIAL,
            "--serial {serial} exceeds the maximum of {MAX_SERIAL}; a node would never accept a lower serial \
             afterwards"
        );
        return Ok(serial);
    }

    let old = Some(output).filter(|output| !files::is_stdio(output)).map(files::read);
    let previous_serial = match old {
        Some(Ok(old)) => nova_bundle::inspect(&old).ok().and_then(|old| old.manifest.serial()).unwrap_or(0),
        // There is no previous bundle to read, for example because the output is a pipe.
        _ => 0,
    };
    Ok(next_serial(previous_serial, time::now_ms()))
}

fn sign(args: &SignArgs) -> anyhow::Result<ExitCode> {
    let signer = &args.signer;
    let mut entries = BTreeMap::new();
    collect_files(&args.dir, "", &mut entries)?;
    entries.remove(".signatures.json");

    anyhow::ensure!(
        entries.contains_key(".manifest"),
        "{} has no .manifest, so it is not a bundle: specify a directory with unpacked `opa build` output",
        args.dir.display()
    );

    let key = SigningKey::from_file(&signer.key)?;
    let now = time::now();
    let expires = Some(now.saturating_add(signer.expires));
    let claims = Claims { key_id: &signer.key_id, scope: &args.scope, issued_at: now, expires };
    let bytes = nova_bundle::build(&entries, &key, &claims)?;

    // Do not write a bundle that every node would reject.
    nova_engine::dangerous_unverified(&bytes).with_context(|| args.dir.display().to_string())?;
    files::write(&signer.output, &bytes)?;
    signer.print_summary(&format!("{} files", entries.len()));
    Ok(ExitCode::SUCCESS)
}

fn collect_files(dir: &Path, prefix: &str, entries: &mut BTreeMap<String, Vec<u8>>) -> anyhow::Result<()> {
    let display_dir = dir.display();
    for entry in std::fs::read_dir(dir).with_context(|| format!("cannot read {display_dir}"))? {
        let entry = entry?;
        let name = entry.file_name().into_string().ok();
        let name = name.with_context(|| format!("a file name in {display_dir} is not UTF-8"))?;
        let path = format!("{prefix}{name}");
        let kind = entry.file_type()?;

        if kind.is_dir() {
            collect_files(&entry.path(), &format!("{path}/"), entries)?;
        } else if kind.is_file() {
            anyhow::ensure!(
                is_bundle_file(&path),
                "{path} is not a bundle file and would be exposed to every reader of the bundle: remove it from \
                 {display_dir}"
            );
            entries.insert(path, files::read(&entry.path())?);
        } else {
            anyhow::bail!("{path} is neither a file nor a directory");
        }

        anyhow::ensure!(entries.len() <= nova_bundle::MAX_ENTRIES, "more than {} files", nova_bundle::MAX_ENTRIES);
    }

    Ok(())
}

fn run_verify(args: &VerifyArgs) -> anyhow::Result<ExitCode> {
    let keys = files::read_keys(&args.keys)?;
    let options = VerifyOptions {
        keys: &keys,
        key_id: args.key_id.as_deref().filter(|id| !id.is_empty()),
        scope: &args.scope,
        now: args.now.unwrap_or_else(time::now),
        stale_grace: 0,
        newer_than: args.newer_than,
    };

    let bundle = match verify(&files::read(&args.file)?, &options) {
        Ok(bundle) => bundle,
        Err(ref error @ BundleError::Scope { ref actual, .. }) if args.scope.is_empty() => {
            let message =
                format!("signed for scope {actual:?}: pass --scope with the ID of the node that will load it");
            return Ok(print_rejection(error.reason(), &message));
        }
        Err(error) => return Ok(print_rejection(error.reason(), &error)),
    };

    let summary = serde_json::json!({
        "accepted": true, "revision": bundle.manifest().revision, "serial": bundle.manifest().serial(),
        "key_id": bundle.key_id(), "expires": bundle.expires(), "sha256": bundle.sha256(),
    });

    if let Some(only) = restricted_to_other(&bundle, args.only.as_ref()) {
        let message = format!("only the dedicated supervisor of {only} loads this bundle: pass --only {only}");
        return Ok(print_rejection("for_one_workload", &message));
    }
    if let Err(error) = Policy::load_tested(bundle, args.trust_domain.as_deref().unwrap_or(DEV_TRUST_DOMAIN)) {
        return Ok(print_rejection(error.reason(), &error));
    }
    if args.scope.is_empty() {
        return Ok(print_rejection("scope_mismatch", &"signed for no node: set the claim `scope` to the node's ID"));
    }

    println!("{summary}");
    Ok(ExitCode::SUCCESS)
}
