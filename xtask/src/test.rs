//! `cargo xtask test`: every suite of the workspace, added up into one line.

use std::io::{BufRead, BufReader};
use std::process::{ExitCode, Stdio};
use std::time::Instant;

use anyhow::Context;

use crate::stage::{self, Guest};
use crate::tools::Need;
use crate::{places, setup};

/// Arguments of `cargo xtask test`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Highest tier to run: 0 Rust and a C compiler are enough, and nothing is installed; 1 rootless guests, 2 namespaces as root,
    /// 3 microVMs, 4 a node in a virtual machine, which takes minutes
    #[arg(long, default_value_t = 3)]
    tier: u8,
    /// Passed on to the test binaries, for instance a part of a test's name
    filter: Option<String>,
}

/// How a line of a test starts that says why the test could not run here.
const SKIPPED: &str = "SKIPPED:";

/// What is tested, as arguments of `cargo test`: everything, and then the engine that only some builds have.
const SUITES: [&[&str]; 3] = [
    &["--workspace"],
    &["-p", "nova-policy", "--features", "wasm", "--test", "opa"],
    &["-p", "nova-policy", "--features", "wasm", "--lib", "wasm"],
];

/// What the suites counted.
#[derive(Debug, Default, PartialEq, Eq, Clone, Copy)]
struct Count {
    passed: i32,
    failed: i32,
    skipped: i32,
}

pub(crate) fn run(args: &Args) -> anyhow::Result<ExitCode> {
    let start = Instant::now();
    let needs = needs(args.tier, nix::unistd::geteuid().is_root());
    let missing = install(&needs);
    if args.tier >= 1 {
        // Built here and once, so that no suite waits for it in silence.
        let microvms = needs.contains(&Need::Microvm) && setup::has(Need::Microvm);
        stage::build(if microvms { Guest::Microvm } else { Guest::Process })?;
    }
    let mut count = Count::default();
    for suite in SUITES {
        cargo_test(args, suite, &mut count)?;
    }
    if std::env::var_os("NOVA_CI").is_some() {
        count.failed += missing;
    }
    eprintln!("all suites: {:.0} s", start.elapsed().as_secs_f64());
    println!("{} passed, {} failed, {} skipped", count.passed, count.failed, count.skipped);
    Ok(if count.failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// What the tools of these tests are for. Virtual machines and Kubernetes nodes need root.
fn needs(tier: u8, root: bool) -> Vec<Need> {
    if tier == 0 {
        return Vec::new();
    }
    let mut needs = vec![Need::Lab, Need::Tests, Need::Spire, Need::Upgrade, Need::Switch];
    needs.extend((tier >= 2 && root).then_some(Need::Kubernetes));
    needs.extend((tier >= 3 && root).then_some(Need::Microvm));
    needs
}

/// Installs and builds what is missing, and says what cannot be had. Returns how many that are.
fn install(needs: &[Need]) -> i32 {
    let failures = setup::provide(needs);
    for failure in &failures {
        eprintln!("{failure:#}");
    }
    if !failures.is_empty() {
        eprintln!("tests that need what is missing are skipped and named; where NOVA_CI is set they fail");
    }
    i32::try_from(failures.len()).unwrap_or(i32::MAX)
}

/// Runs a suite and adds what it counts.
fn cargo_test(args: &Args, suite: &[&str], count: &mut Count) -> anyhow::Result<()> {
    let mut cargo = places::cargo();
    cargo.arg("test").args(suite).arg("--no-fail-fast").env("NOVA_TIER", args.tier.to_string());
    if std::env::var_os("RUST_TEST_THREADS").is_none() {
        // Most tests wait for something most of the time.
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        cargo.env("RUST_TEST_THREADS", (3 * cores).to_string());
    }
    if let Some(filter) = &args.filter {
        cargo.arg(filter);
    }
    // The output of tests that passed is where a test says that it was skipped.
    cargo.args(["--", "--show-output"]);
    let mut child = cargo.stdout(Stdio::piped()).spawn().context("cargo test")?;
    let failed = count.failed;
    let mut quiet = false;
    for line in BufReader::new(child.stdout.take().context("cargo's output")?).lines() {
        let line = line?;
        quiet = match line.as_str() {
            "successes:" => true,
            "failures:" => false,
            other => quiet && !other.starts_with("test result: "),
        };
        if !quiet || line.starts_with(SKIPPED) {
            println!("{line}");
        }
        add(count, &line);
    }
    if !child.wait()?.success() && count.failed == failed {
        // Something ended without a count: a suite that does not compile or was killed.
        count.failed += 1;
    }
    Ok(())
}

/// Adds a line like `test result: ok. 5 passed; 0 failed; 1 ignored; ...`, or one that says that a test, which libtest then
/// counts as passed, could not run here.
fn add(count: &mut Count, line: &str) {
    if line.starts_with(SKIPPED) {
        count.skipped += 1;
        // Below zero until the line with its suite's result comes.
        count.passed -= 1;
    }
    let Some((_, numbers)) = line.strip_prefix("test result: ").and_then(|rest| rest.split_once(". ")) else { return };
    for part in numbers.split("; ") {
        match part.split_once(' ') {
            Some((number, "passed")) => count.passed += number.parse().unwrap_or(0),
            Some((number, "failed")) => count.failed += number.parse().unwrap_or(0),
            Some((number, "ignored")) => count.skipped += number.parse().unwrap_or(0),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tools::TOOLS;

    #[test]
    fn everything_that_a_test_may_look_for_is_installed_before() {
        assert!(needs(0, true).is_empty(), "what is there is used, and nothing installed");
        let of_users = [Need::Lab, Need::Tests, Need::Spire, Need::Upgrade, Need::Switch];
        assert!(needs(3, false) == of_users, "users have no virtual machines");
        assert!(needs(3, true) == [of_users.as_slice(), &[Need::Kubernetes, Need::Microvm]].concat());
        let only_measured = TOOLS.iter().filter(|(need, _)| !needs(3, true).contains(need));
        assert!(only_measured.clone().all(|(need, _)| *need == Need::Bench));
    }

    #[test]
    fn results_of_all_suites_are_added_and_other_lines_are_not() {
        let mut count = Count::default();
        for line in [
            "SKIPPED: no kernel",
            "test result: ok. 5 passed; 0 failed; 1 ignored; 0 measured; 0 filtered out; finished in 0.01s",
            "test a ... ok",
            "SKIPPED: no qemu",
            "test result: FAILED. 2 passed; 3 failed; 0 ignored; 0 measured; 0 filtered out; finished in 1.20s",
        ] {
            add(&mut count, line);
        }
        assert_eq!(count, Count { passed: 5, failed: 3, skipped: 3 });
    }
}
