//! The `keygen` command.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Args, ValueEnum};
use nova_bundle::{KeyPair, VerifyKeys};

use super::files;

/// Arguments of `keygen`.
#[derive(Args)]
pub(super) struct KeygenArgs {
    /// File to write the private key to (mode 0600)
    #[arg(short, long)]
    output: PathBuf,
    /// File of verification keys to add the public key to
    #[arg(long)]
    public: PathBuf,
    /// ID of the new key
    #[arg(long, value_parser = parse_key_id)]
    key_id: String,
    /// Signature algorithm
    #[arg(long, value_enum, default_value = "es256")]
    algorithm: Algorithm,
    /// Overwrite an existing private key, or a public key with this ID
    #[arg(long)]
    force: bool,
}

#[derive(Clone, Copy, ValueEnum)]
enum Algorithm {
    Es256,
    Eddsa,
}

/// Validates a key ID, which must be usable in bundles, configuration files and command lines.
fn parse_key_id(text: &str) -> Result<String, String> {
    let is_valid = (1..=128).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_graphic());
    let remedy = "key ID must be 1 to 128 visible ASCII characters, such as --key-id k1";
    if is_valid { Ok(text.to_owned()) } else { Err(remedy.to_owned()) }
}

pub(super) fn run(args: &KeygenArgs) -> anyhow::Result<ExitCode> {
    anyhow::ensure!(
        args.force || !args.output.exists(),
        "{} exists: bundles signed with it would become unverifiable (use --force to replace it)",
        args.output.display()
    );

    anyhow::ensure!(
        !same_file(&args.output, &args.public),
        "{} cannot hold both keys: the public key would overwrite the private key; pass a different file to --public",
        args.output.display()
    );

    let mut keys = if args.public.exists() { files::read_keys(&args.public)? } else { VerifyKeys::default() };
    anyhow::ensure!(
        args.force || !keys.contains(&args.key_id),
        "{} already has a key {:?}: bundles signed with it would become unverifiable (choose another \
         --key-id, or --force)",
        args.public.display(),
        args.key_id
    );

    let pair = match args.algorithm {
        Algorithm::Es256 => KeyPair::es256()?,
        Algorithm::Eddsa => KeyPair::eddsa()?,
    };

    keys.insert(&args.key_id, pair.algorithm, &pair.public_pem);
    files::write_secret(&args.output, pair.private_pem.as_bytes())?;
    files::write(&args.public, keys.to_json().as_bytes())?;
    println!("{} key {} in {}", pair.algorithm, args.key_id, args.output.display());
    Ok(ExitCode::SUCCESS)
}

/// Returns `true` if both paths refer to the same file, following symlinks. The file does not have to exist.
fn same_file(a: &Path, b: &Path) -> bool {
    let resolve = |path: &Path| {
        let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
        path.canonicalize().ok().or_else(|| Some(dir.canonicalize().ok()?.join(path.file_name()?)))
    };
    a == b || resolve(a).is_some_and(|a| resolve(b) == Some(a))
}
