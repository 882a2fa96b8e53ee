//! The `nova-policy` command line.

mod bundle;
mod controller;
mod decide;
mod explain;
mod files;
mod import;
mod keys;
mod profile;
mod review;
mod simulate;
mod sources;
mod time;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Parser, Subcommand};
use nova_engine::method_guard;
use nova_engine::path::CanonicalPath;
use nova_policy::controller::NodeId;

/// Exit code for validation errors in the input files.
const EXIT_INVALID: u8 = 3;
/// Exit code for a change that requires approval.
const EXIT_HELD: u8 = 3;
/// Exit code for a denied request or rejected input.
const EXIT_REJECTED: u8 = 2;

#[derive(Parser)]
#[command(name = "nova-policy", version, max_term_width = 80)]
#[command(about = "Compile, sign, review and evaluate nova-runtime policy")]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Check a rules file against a workload table and report all errors
    Lint {
        #[command(flatten)]
        sources: sources::SourceArgs,
        /// Print diagnostics as JSON
        #[arg(long)]
        json: bool,
    },
    /// Print the JSON Schema of rules files, for editors
    Schema,
    /// Convert a map of allowed callers into rules
    Import(import::ImportArgs),
    /// Compile rules into the policy data of one node
    Compile {
        #[command(flatten)]
        sources: sources::SourceArgs,
        /// ID of the node to compile for
        #[arg(long)]
        node: NodeId,
        /// Write to this file instead of standard output
        #[arg(short, long)]
        output: Option<PathBuf>,
    },
    /// Build, sign, verify and inspect bundles
    #[command(subcommand)]
    Bundle(bundle::BundleCommand),
    /// Keep a directory of signed bundles in line with rules and workloads
    ///
    /// With --once, exits with 3 if an object is held or invalid, and with 1 if a bundle could not be published.
    Controller(controller::ControllerArgs),
    /// Generate a signing key
    Keygen(keys::KeygenArgs),
    /// Evaluate an input and print the decision
    Decide(decide::DecideArgs),
    /// Print the decision for a call and why each rule did not match
    ///
    /// With --rules and --workloads, it checks both ends of the call, and one end may be `*`: "* -> shop/orders" lists
    /// the callers of a workload, and "shop/web -> *" its destinations.
    Explain(explain::ExplainArgs),
    /// List the calls in audit logs that other rules would deny or allow
    ///
    /// Also lists the calls and the last use of each rule.
    /// Exits with 0 if no decision changes, 2 if a call would be newly denied, and 4 if calls would only be newly
    /// allowed.
    Simulate(simulate::SimulateArgs),
    /// Compare two sets of rules and list the changes that need approval
    ///
    /// Exits with 0 if the rules may be published, 3 if a change is held for approval, and 2 if they are invalid.
    Review(review::ReviewArgs),
    /// Approve the changes held by a review or by the controller
    ///
    /// The approval must be signed with a different key than the bundle.
    Approve(review::ApproveArgs),
    /// Create, compare, approve, sign and verify syscall profiles
    #[command(subcommand)]
    Profile(profile::ProfileCommand),
    /// Print the canonical form of a request target, or why it is invalid
    Path {
        /// Request target in origin form, as in an HTTP request line
        target: String,
    },
}

/// Runs the command and returns its exit code.
pub(crate) fn run() -> anyhow::Result<ExitCode> {
    let cli = match Cli::try_parse() {
        Ok(cli) => cli,
        Err(error) => {
            // clap would exit with 2, which this tool uses for rejections.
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
        Command::Compile { sources, node, output } => sources::compile(&sources, node.as_str(), output.as_deref()),
        Command::Bundle(command) => bundle::run(command),
        Command::Controller(args) => controller::run(args),
        Command::Keygen(keygen) => keys::run(&keygen),
        Command::Decide(args) => decide::decide(&args),
        Command::Explain(args) => explain::run(&args),
        Command::Simulate(args) => simulate::run(&args),
        Command::Review(review) => review::review(&review),
        Command::Approve(approve) => review::approve(&approve),
        Command::Profile(command) => profile::run(command),
        Command::Path { target } => canonicalize_path(&target),
    }
}

fn canonicalize_path(target: &str) -> anyhow::Result<ExitCode> {
    if let Err(error) = method_guard::check("GET", target.split_once('?').map(|(_, query)| query)) {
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

/// Prints a rejection as JSON and returns the matching exit code.
fn print_rejection(reason: &str, error: &dyn std::fmt::Display) -> ExitCode {
    println!("{}", serde_json::json!({ "accepted": false, "reason": reason, "message": error.to_string() }));
    ExitCode::from(EXIT_REJECTED)
}
