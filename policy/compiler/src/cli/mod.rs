//! The command line.

mod ask;
mod bundle;
mod files;
mod import;
mod keys;
mod profile;
mod review;
mod sources;
mod time;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Parser, Subcommand};
use nova_engine::never;
use nova_engine::path::CanonicalPath;

/// Mistakes in the files.
const EXIT_INVALID: u8 = 3;
/// A change that somebody must approve.
const EXIT_HELD: u8 = 3;
/// Refused.
const EXIT_REJECTED: u8 = 2;

#[derive(Parser)]
#[command(name = "nova-policy", version, about = "Rules, signed bundles and decisions of nova-runtime")]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Check a rules file against a workload table and report every mistake
    Lint {
        #[command(flatten)]
        sources: sources::SourceArgs,
        /// Print the mistakes as JSON
        #[arg(long)]
        json: bool,
    },
    /// Print the JSON schema of rules files, for editors
    Schema,
    /// Turn a map of allowed callers into rules
    Import(import::ImportArgs),
    /// Compile rules to the data of one node
    Compile {
        #[command(flatten)]
        sources: sources::SourceArgs,
        /// Node id
        #[arg(long, value_parser = sources::parse_node_id)]
        node: String,
        /// Where to write; standard output when absent
        #[arg(short, long)]
        output: Option<PathBuf>,
    },
    /// Build, sign, verify and inspect bundles
    #[command(subcommand)]
    Bundle(bundle::BundleCommand),
    /// Make a signing key
    Keygen(keys::KeygenArgs),
    /// Print the decision on an input
    #[command(visible_alias = "eval")]
    Decide(ask::DecideArgs),
    /// Print the decision on an input, and for every rule which test failed
    Explain(ask::DecideArgs),
    /// Compare a bundle with the live one and list what somebody must approve: exit 0 publish, 3 held, 2 refused
    Review(review::ReviewArgs),
    /// Sign what a review holds, with a key other than that of the bundle
    Approve(review::ApproveArgs),
    /// Make, compare, approve, sign and verify profiles of system calls
    #[command(subcommand)]
    Profile(profile::ProfileCommand),
    /// Print the canonical form of a request target, or why it is refused
    Path {
        /// Target in origin form, as it stands in a request line
        target: String,
    },
}

/// Runs the command and returns its exit code.
pub(crate) fn run() -> anyhow::Result<ExitCode> {
    let cli = match Cli::try_parse() {
        Ok(cli) => cli,
        Err(error) => {
            // clap would exit with 2, which means "refused" here.
            error.print()?;
            return Ok(if error.use_stderr() { ExitCode::FAILURE } else { ExitCode::SUCCESS });
        }
    };
    match cli.command {
        Command::Lint { sources, json } => sources::lint(&sources, json),
        Command::Schema => {
            println!("{:#}", nova_policy::rules::schema()?);
            Ok(ExitCode::SUCCESS)
        }
        Command::Import(import) => import::run(&import),
        Command::Compile { sources, node, output } => sources::compile(&sources, &node, output.as_deref()),
        Command::Bundle(command) => bundle::run(command),
        Command::Keygen(keygen) => keys::run(&keygen),
        Command::Decide(args) => ask::decide(&args),
        Command::Explain(args) => ask::explain(&args),
        Command::Review(review) => review::review(&review),
        Command::Approve(approve) => review::approve(&approve),
        Command::Profile(command) => profile::run(command),
        Command::Path { target } => canonicalize_path(&target),
    }
}

fn canonicalize_path(target: &str) -> anyhow::Result<ExitCode> {
    if let Err(error) = never::check("GET", target.split_once('?').map(|(_, query)| query)) {
        return Ok(print_rejection(error.code(), &error));
    }
    match CanonicalPath::parse(target.as_bytes()) {
        Ok(path) => {
            println!("{}", path.path_and_query());
            Ok(ExitCode::SUCCESS)
        }
        Err(error) => Ok(print_rejection(error.code(), &error.describe_with_position(target.as_bytes()))),
    }
}

fn print_rejection(reason: &str, error: &dyn std::fmt::Display) -> ExitCode {
    println!("{}", serde_json::json!({ "accepted": false, "reason": reason, "message": error.to_string() }));
    ExitCode::from(EXIT_REJECTED)
}
