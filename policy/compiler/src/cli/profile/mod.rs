//! The `profile` command: turns an app's recorded syscalls and programs into a signed profile.

mod release;
mod sources;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Subcommand;
use nova_profile::{Change, ProfileError, Role};
use textwrap::core::Word;
use textwrap::wrap_algorithms::wrap_first_fit;

use super::{EXIT_HELD, files, print_rejection};

#[derive(Subcommand)]
pub(super) enum ProfileCommand {
    /// Propose a profile from an app's audit log
    Propose(sources::ProposeArgs),
    /// Import an OCI, Docker or Security Profiles Operator profile
    Import(sources::ImportArgs),
    /// Export a profile for container runtimes or Kubernetes
    Export(sources::ExportArgs),
    /// List changes from the live profile and their required approvers
    ///
    /// Exits with 0 if no approval is needed, and with 3 otherwise.
    Diff {
        /// Path of the new profile
        file: PathBuf,
        /// Live profile, signed or not; if omitted, everything counts as new
        #[arg(long)]
        from: Option<PathBuf>,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Approve a profile with your key
    Approve(release::ApproveArgs),
    /// Sign an approved profile for deployment to nodes
    Sign(release::SignArgs),
    /// Verify a signed profile as a node would; exits with 2 if rejected
    Verify {
        /// Path of the signed profile
        file: PathBuf,
        /// File of trusted signing keys: {kid: [algorithm, PEM]}
        #[arg(long)]
        keys: PathBuf,
    },
    /// Print the JSON Schema of profiles, for editors
    Schema,
}

/// Runs a subcommand. A [`ProfileError`] is printed as JSON and results in exit code 2.
pub(super) fn run(command: ProfileCommand) -> anyhow::Result<ExitCode> {
    // The standard output of these commands is usually redirected to a file, where an error would go unnoticed.
    let prints_profile =
        matches!(command, ProfileCommand::Propose(_) | ProfileCommand::Import(_) | ProfileCommand::Export(_));
    let result = match command {
        ProfileCommand::Propose(propose) => sources::propose(propose),
        ProfileCommand::Import(import) => sources::import(import),
        ProfileCommand::Export(export) => sources::export(&export),
        ProfileCommand::Diff { file, from, json } => diff(&file, from.as_deref(), json),
        ProfileCommand::Approve(approve) => release::approve(&approve),
        ProfileCommand::Sign(sign) => release::sign(&sign),
        ProfileCommand::Verify { file, keys } => release::verify(&file, &keys),
        ProfileCommand::Schema => {
            println!("{:#}", nova_profile::schema()?);
            Ok(ExitCode::SUCCESS)
        }
    };

    result.or_else(|error| match error.downcast::<ProfileError>() {
        Ok(rejection) => {
            if prints_profile {
                eprintln!("nova-policy: {rejection}");
            }
            Ok(print_rejection(rejection.reason(), &rejection))
        }
        Err(error) => Err(error),
    })
}

fn diff(file: &Path, from: Option<&Path>, json: bool) -> anyhow::Result<ExitCode> {
    let next = read_profile(file)?;
    let live = from.map(read_profile).transpose()?;
    let changes = nova_profile::compare(live.as_ref(), &next);
    let held = changes.iter().any(|change| change.role().is_some());
    if json {
        let rows = changes.iter().map(|change| {
            let mut row = serde_json::json!(change);
            row["approver"] = change.role().map(Role::as_str).into();
            row
        });

        let verdict = if held { "held" } else { "sign" };
        let rows: Vec<_> = rows.collect();
        let report = serde_json::json!({ "verdict": verdict, "sha256": next.sha256(), "changes": rows });
        println!("{report:#}");
    } else {
        print_changes(&next, &changes);
    }

    Ok(if held { ExitCode::from(EXIT_HELD) } else { ExitCode::SUCCESS })
}

/// Prints risky additions with their reasons first, then other additions, then removals.
fn print_changes(next: &nova_profile::Profile, changes: &[Change]) {
    let with_role = |role| changes.iter().filter(move |change| change.role() == role);
    println!("{} of tenant {}, {}, serial {}", next.workload, next.tenant, next.image, next.serial);

    for (role, title) in [
        (Some(Role::Security), "risky additions: security must approve"),
        (Some(Role::Owner), "additions: the app's owner must approve"),
        (None, "no longer allowed"),
    ] {
        if with_role(role).next().is_some() {
            println!("\n{title}");
        }

        let calls: Vec<&str> =
            with_role(role).filter(|change| is_plain_call(change)).map(|change| change.description.as_str()).collect();
        print_wrapped(&calls);

        for change in with_role(role).filter(|change| !is_plain_call(change)) {
            println!("  {:<8} {}", change.kind.as_str(), change.description);
            if change.added && !change.risk.is_empty() {
                println!("           {}", change.risk);
            }
        }
    }

    if changes.iter().all(|change| change.role().is_none()) {
        println!("\nno additions: the profile can be signed without approval");
    }
}

/// Returns `true` for syscall changes that have no risk to explain and are printed as a compact list.
fn is_plain_call(change: &Change) -> bool {
    change.kind == nova_profile::ChangeKind::Call && (change.risk.is_empty() || !change.added)
}

fn print_wrapped(names: &[&str]) {
    const WIDTH: f64 = 100.0;

    if names.is_empty() {
        return;
    }

    // A call with conditions contains spaces, but must stay on one line.
    let spaced: Vec<String> = names.iter().map(|name| format!("{name} ")).collect();
    let words: Vec<Word<'_>> = spaced.iter().map(|name| Word::from(name.as_str())).collect();

    for (index, line) in wrap_first_fit(&words, &[WIDTH]).into_iter().enumerate() {
        let label = if index == 0 { "calls" } else { "" };
        let calls: Vec<&str> = line.iter().map(|call| call.word).collect();
        println!("  {label:<8} {}", calls.join(" "));
    }
}

/// Reads a profile from a plain or signed file, without verifying any signature.
fn read_profile(path: &Path) -> anyhow::Result<nova_profile::Profile> {
    let text = files::read(path)?;
    let inner = serde_json::from_slice::<serde_json::Value>(&text).ok();
    let inner = inner.and_then(|file| file.get("jws").and(file.get("profile")).map(ToString::to_string));
    Ok(nova_profile::Profile::parse(inner.as_deref().map_or(text.as_slice(), str::as_bytes))?)
}
