//! The project's own task runner. `cargo xtask demo` is the first thing to try.

mod apt;
mod bench;
mod cache;
mod demo;
mod fuzz;
mod lint;
mod pinned;
mod places;
mod policy_wasm;
mod previous;
mod report;
mod setup;
mod spire;
mod stage;
mod test;
mod tools;
mod transparency;

use std::process::ExitCode;

use clap::{Parser, Subcommand};

#[derive(Parser)]
#[command(name = "cargo xtask", about = "Build, try and check nova-runtime")]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run the whole scenario for real and print it as a table
    Demo(demo::Args),
    /// Run the tests and end with one line: N passed, N failed, N skipped
    Test(test::Args),
    /// Compare what real clients and servers see directly and through the supervisor, and print it as a table
    Transparency(transparency::Args),
    /// Measure against peers and write the section of docs/benchmarks.md about it
    Bench(bench::Args),
    /// Run the fuzz targets for a while each, on the stable compiler
    Fuzz(fuzz::Args),
    /// Install what demo, tests and benches need, and say what
    Setup(setup::Args),
    /// Compile the policy's Rego to WebAssembly with real OPA; the result is committed
    PolicyWasm(policy_wasm::Args),
    /// Run rustfmt, clippy and the dependency checks
    Lint,
}

fn main() -> ExitCode {
    let result = match Cli::parse().command {
        Command::Demo(args) => demo::run(&args),
        Command::Test(args) => test::run(&args),
        Command::Transparency(args) => transparency::run(&args),
        Command::Bench(args) => bench::run(&args),
        Command::Fuzz(args) => fuzz::run(&args),
        Command::Setup(args) => setup::run(&args),
        Command::PolicyWasm(args) => policy_wasm::run(&args),
        Command::Lint => lint::run(),
    };
    match result {
        Ok(code) => code,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn documented_commands_parse() -> anyhow::Result<()> {
        let docs = std::fs::read_dir(places::root().join("docs"))?.flatten().map(|entry| entry.path());
        let mut commands = 0;
        for path in docs.filter(|path| path.is_file()).chain([places::root().join("README.md")]) {
            for line in std::fs::read_to_string(&path)?.lines().filter(|line| line.starts_with("cargo xtask ")) {
                Cli::try_parse_from(line.split_whitespace().skip(1).take_while(|word| *word != "#"))?;
                commands += 1;
            }
        }
        assert!(commands > 5, "found only {commands} commands");
        Ok(())
    }
}
