//! The project's task runner. Start with `cargo xtask demo`.

mod apparmor;
mod arch;
mod bench;
mod book;
mod claims;
mod cross;
mod debug_build;
mod demo;
mod dist;
mod evidence;
mod fuzz;
mod install;
mod lab;
mod layout;
mod lint;
mod paths;
mod policy_wasm;
mod report;
mod saved;
mod setup;
mod soak;
mod stage;
mod sudo;
mod test;
mod tools;
mod transparency;

use std::process::ExitCode;

use clap::{Parser, Subcommand};

#[derive(Parser)]
#[command(max_term_width = 80, name = "cargo xtask", about = "Build, try and check nova-runtime")]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Start a node with two microVMs, and show how it is used
    Demo(demo::Args),
    /// Run the end-to-end scenarios and print the results as a table
    Lab(lab::Args),
    /// Install the nova command with everything that it needs
    Install(install::Args),
    /// Build the container images for Kubernetes
    Images(dist::images::Args),
    /// Build the Debian package, tarball, images, chart and SBOM
    Dist(dist::Args),
    /// Install the Debian package on this machine, and try it with KVM
    Smoke(dist::smoke::Args),
    /// Run the tests and print a one-line summary
    Test(test::Args),
    /// Compare real clients and servers with and without the supervisor
    Transparency(transparency::Args),
    /// Run benchmarks and update their recorded results
    Bench(bench::Args),
    /// Check the security claims and write the evidence report
    Evidence(evidence::Args),
    /// Inject faults under heavy load for two hours, and save the result
    Soak(soak::Args),
    /// Render the documentation into target/book
    Book(book::Args),
    /// Run the fuzz targets on the stable compiler
    Fuzz(fuzz::Args),
    /// Install the tools needed by the demo, tests and benchmarks
    Setup(setup::Args),
    /// Compile the Rego policy to the committed WebAssembly module with OPA
    PolicyWasm(policy_wasm::Args),
    /// Run rustfmt, clippy, rustdoc and the dependency checks
    Lint,
}

fn main() -> ExitCode {
    let command = Cli::parse().command;
    if matches!(
        command,
        Command::Demo(_)
            | Command::Lab(_)
            | Command::Test(_)
            | Command::Transparency(_)
            | Command::Bench(_)
            | Command::Soak(_)
    ) {
        apparmor::exempt_this_run();
    }

    let result = match command {
        Command::Demo(args) => demo::run(&args),
        Command::Lab(args) => lab::run(&args),
        Command::Install(args) => install::run(&args),
        Command::Images(args) => dist::images::run(&args),
        Command::Dist(args) => dist::run(&args),
        Command::Smoke(args) => dist::smoke::run(&args),
        Command::Test(args) => test::run(&args),
        Command::Transparency(args) => transparency::run(&args),
        Command::Bench(args) => bench::run(&args),
        Command::Evidence(args) => evidence::run(&args),
        Command::Soak(args) => soak::run(&args),
        Command::Book(args) => book::run(&args),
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
    fn release_workflow_calls_only_xtask() -> anyhow::Result<()> {
        let workflow = std::fs::read_to_string(paths::root().join(".github/workflows/release.yml"))?;
        let commands: Vec<_> = workflow.lines().filter_map(|line| Some(line.split_once(" run: ")?.1)).collect();
        assert!(!commands.is_empty());

        for command in commands {
            assert!(command.starts_with("cargo xtask "), "{command}");
            let command = command.replace(r#""$GITHUB_REF_NAME""#, concat!("v", env!("CARGO_PKG_VERSION")));
            Cli::try_parse_from(command.split_whitespace().skip(1))?;
        }
        Ok(())
    }

    #[test]
    fn documented_commands_parse() -> anyhow::Result<()> {
        let docs = paths::root().join("docs");
        let pages = layout::files(&docs)?.into_iter().map(|page| docs.join(page));

        let mut commands = 0;
        for path in pages.chain([paths::root().join("README.md")]) {
            for line in std::fs::read_to_string(&path)?.lines().filter(|line| line.starts_with("cargo xtask ")) {
                Cli::try_parse_from(line.split_whitespace().skip(1).take_while(|word| *word != "#"))?;
                commands += 1;
            }
        }

        assert!(commands > 5, "found only {commands} commands");
        Ok(())
    }
}
