//! `nova-policy keygen`

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Args, ValueEnum};
use nova_bundle::{KeyPair, VerifyKeys};

use super::files;

/// What to make and where to put it.
#[derive(Args)]
pub(super) struct KeygenArgs {
    /// Where to write the private key (mode 0600)
    #[arg(short, long)]
    output: PathBuf,
    /// Verification keys: the public key is added to what is there
    #[arg(long)]
    public: PathBuf,
    /// Id of the key
    #[arg(long, value_parser = parse_key_id)]
    key_id: String,
    /// Kind of key
    #[arg(long, value_enum, default_value = "es256")]
    algorithm: Algorithm,
    /// Replace an existing private key, or the public key of this id
    #[arg(long)]
    force: bool,
}

#[derive(Clone, Copy, ValueEnum)]
enum Algorithm {
    Es256,
    Eddsa,
}

/// Bundles, configurations and people must all be able to write it.
fn parse_key_id(text: &str) -> Result<String, String> {
    let is_valid = (1..=128).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_graphic());
    let remedy = "the key needs a name that bundles can carry, 1 to 128 visible ASCII characters: --key-id k1";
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
        "{} cannot hold both keys: the public one would replace the private one; give --public another file",
        args.output.display()
    );
    let mut keys = if args.public.exists() {
        VerifyKeys::from_json(&files::read_text(&args.public)?)?
    } else {
        VerifyKeys::default()
    };
    anyhow::ensure!(
        args.force || !keys.contains(&args.key_id),
        "{} has a key {:?}: bundles signed with it would become unverifiable (choose another --key-id, or --force)",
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

/// Whether two paths name one file, also through links and before it exists.
fn same_file(a: &Path, b: &Path) -> bool {
    let resolve = |path: &Path| {
        let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
        path.canonicalize().ok().or_else(|| Some(dir.canonicalize().ok()?.join(path.file_name()?)))
    };
    a == b || resolve(a).is_some_and(|a| resolve(b) == Some(a))
}
