//! `cargo xtask test`: builds once, decides which tests can run, installs their tools and runs them.
//!
//! See `docs/contributing/testing.md`.

mod group;
mod list;
mod name_lists;
mod prerequisites;
mod previous;
mod rerun;
mod runner;
mod selection;
mod summary;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::SystemTime;

use anyhow::{anyhow, ensure};

use self::group::Group;
use self::list::Test;
pub(crate) use self::prerequisites::HostRequirement;
use self::prerequisites::Tier;
use self::runner::{Pass, Runner};
use self::selection::{Selection, tier_status};
use self::summary::Summary;
use crate::dist::images;
use crate::stage::Stage;
use crate::tools::ToolSet;
use crate::tools::pinned::NEXTEST;
use crate::{cross, dist, fuzz, layout, lint, paths, report, setup};

/// Duration of each fuzz target in `--all`.
pub(crate) const FUZZ_SECONDS: u64 = 10;
/// Cargo's arguments for `--ci` and `--all`.
const CI_BUILD: &[&str] = &["--workspace", layout::WASM, lint::WITH_CLIPPY];

/// Arguments of `cargo xtask test`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Also run lints and the third-party, stress and VM tests
    #[arg(long)]
    ci: bool,
    /// Everything, including mutations and fuzzing
    #[arg(long)]
    all: bool,
    /// Run only core, agent, kubernetes, local or a slow suite (see docs/contributing/testing.md)
    #[arg(long, value_delimiter = ',', value_parser = Group::named)]
    group: Vec<&'static Group>,
    /// Run the test binaries directly, without timeouts
    #[arg(long)]
    no_nextest: bool,
    /// Print the summary as JSON
    #[arg(long)]
    json: bool,
    /// Run only tests whose name contains one of these strings
    filter: Vec<String>,
}

impl Args {
    fn tier(&self) -> Tier {
        let requested = if self.all {
            Tier::All
        } else if self.ci {
            Tier::Ci
        } else {
            Tier::Default
        };

        self.group.iter().map(|group| group.needs.tier).fold(requested, Tier::max)
    }

    fn is_unfiltered(&self) -> bool {
        self.group.is_empty() && self.filter.is_empty()
    }

    fn matches(&self, test: &Test) -> bool {
        (self.group.is_empty() || self.group.contains(&test.group))
            && (self.filter.is_empty() || self.filter.iter().any(|part| test.name.contains(part)))
    }
}

/// The result of one test.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Passed,
    Failed,
    /// This machine cannot run it, for the given reason.
    Skipped(String),
}

pub(crate) fn run(args: &Args) -> anyhow::Result<ExitCode> {
    let mut summary = Summary::default();
    if let Err(error) = run_phases(args, &mut summary) {
        summary.fail("test run", &error);
    }

    // Last, so that the tests also run offline.
    if args.all {
        summary.require_all_checks();
    }

    println!("{}", if args.json { serde_json::to_string(&summary)? } else { summary.to_string() });
    Ok(if summary.failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Builds as `--ci` does, runs the tests of any tier that match `filter`, and returns their outcomes by name.
pub(crate) fn run_matching(filter: Vec<String>) -> anyhow::Result<Vec<(String, Outcome)>> {
    let cargo_args = CI_BUILD;
    let mut summary = Summary::default();
    let all = summary.phase("build", |_| list::build(cargo_args))?;
    name_lists::check(&all)?;

    if filter.is_empty() {
        return Ok(Vec::new());
    }

    let args = Args { ci: false, all: true, group: Vec::new(), no_nextest: false, json: false, filter };
    let selection = summary.phase("tools", |summary| select(&args, &all, summary));
    let selected = &selection.tests;
    if !selected.is_empty() {
        let env = other_builds(selected, cargo_args)?.env()?;
        let nextest = Some(NEXTEST.program()?);
        let runner = Runner { all: &all, cargo_args, env, nextest, show_output: false };
        run_passes(&runner, selected, &mut summary)?;
    }

    let matching = all.iter().filter(|test| args.matches(test));
    Ok(matching.map(|test| (test.name.clone(), outcome(test, &selection, &summary))).collect())
}

/// A selected test has failed unless it, and each of its namesakes in other binaries, was reported as passed.
fn outcome(test: &Test, selection: &Selection<'_>, summary: &Summary) -> Outcome {
    if let Some(reason) = selection.skip_reason(test) {
        return Outcome::Skipped(reason.to_owned());
    }

    let selected = selection.tests.iter().filter(|other| other.name == test.name).count();
    let passed = summary.successes.iter().filter(|name| **name == test.name).count();
    if passed > 0 && passed == selected { Outcome::Passed } else { Outcome::Failed }
}

fn run_phases(args: &Args, summary: &mut Summary) -> anyhow::Result<()> {
    let tier = args.tier();
    let should_lint = args.is_unfiltered() && tier >= Tier::Ci;
    if should_lint {
        summary.phase("lints", |summary| run_lints(tier, summary));
        if summary.failed > 0 {
            return Ok(());
        }
    }

    setup::install(&[ToolSet::Build])?;
    let cargo_args: &[&str] = if tier >= Tier::Ci { CI_BUILD } else { &["--workspace"] };
    let all = summary.phase("build", |_| list::build(cargo_args))?;
    if should_lint {
        let warnings = summary.phase("clippy", |_| lint::build_warnings(cargo_args));
        summary.check("clippy", warnings);
        summary.check("lists of test names", name_lists::check(&all).map(|()| lint::Verdict::Passed));
        if summary.failed > 0 {
            return Ok(());
        }
    }

    let selected = summary.phase("tools", |summary| select(args, &all, summary)).tests;
    // The summary already says why every requested test was skipped.
    if selected.is_empty() && summary.failed > 0 {
        return Ok(());
    }

    ensure!(!selected.is_empty(), "no test to run; check the filter, or add --ci or --all");
    let nextest = if args.no_nextest { None } else { find_nextest() };

    let stage = summary.phase("other builds", |_| other_builds(&selected, cargo_args))?;
    let mut env = stage.env()?;
    env.push(("PROPTEST_RNG_SEED", proptest_seed(tier)?.into()));
    let show_output = std::env::var_os("RUST_TEST_NOCAPTURE").is_some();
    let runner = Runner { all: &all, cargo_args, env, nextest, show_output };

    let (mutations, tests) = split_group(&selected, "mutations");
    run_passes(&runner, &tests, summary)?;
    if !summary.failures.is_empty() {
        summary.phase("reruns", |summary| rerun::run(&runner, &tests, summary))?;
    }

    run_through_hyper(&runner, &tests, summary)?;

    // The mutations share one build, so they run in one process.
    if !mutations.is_empty() {
        let threads = runner::slots()?;
        summary.phase("mutations", |summary| runner.run_binaries(&mutations, threads, summary))?;
    }

    if args.is_unfiltered() {
        run_other_checks(&runner, tier, summary)?;
    }
    Ok(())
}

/// Runs the lints of `tier` until one fails.
fn run_lints(tier: Tier, summary: &mut Summary) {
    let extra_checks = if tier == Tier::All { lint::EXTRA_CHECKS } else { &[] };
    for check in lint::CHECKS.iter().chain(extra_checks) {
        summary.check(check.name, (check.run)());
        if summary.failed > 0 {
            return;
        }
    }
}

fn find_nextest() -> Option<PathBuf> {
    match NEXTEST.program() {
        Ok(program) => Some(program),
        Err(error) => {
            eprintln!("note: {error:#}\nit is optional: the same tests run without it, but have no timeouts");
            None
        }
    }
}

/// Returns the seed of all property tests, so that a rerun sees the same inputs.
fn proptest_seed(tier: Tier) -> anyhow::Result<String> {
    if let Ok(seed) = std::env::var("PROPTEST_RNG_SEED") {
        return Ok(seed);
    }

    // An unrelated counterexample must not block a change.
    if tier < Tier::All {
        return Ok("1".to_owned());
    }

    let seed = SystemTime::UNIX_EPOCH.elapsed()?.as_secs();
    eprintln!("PROPTEST_RNG_SEED={seed}");
    Ok(seed.to_string())
}

/// Returns the tests of `group`, and the others.
fn split_group<'a>(tests: &[&'a Test], group: &str) -> (Vec<&'a Test>, Vec<&'a Test>) {
    tests.iter().partition(|test| test.group.name == group)
}

/// Runs each test once.
fn run_passes(runner: &Runner<'_>, tests: &[&Test], summary: &mut Summary) -> anyhow::Result<()> {
    let (stress, others) = split_group(tests, "stress");
    if !others.is_empty() {
        summary.phase("tests", |summary| runner.run(Pass::Main, &others, summary))?;
    }
    if !stress.is_empty() {
        summary.phase("stress tests", |summary| runner.run(Pass::Stress, &stress, summary))?;
    }
    Ok(())
}

/// Runs the supervisor's HTTP/1 tests again without the direct path, which serves most of their requests otherwise.
fn run_through_hyper(runner: &Runner<'_>, tests: &[&Test], summary: &mut Summary) -> anyhow::Result<()> {
    let tests: Vec<&Test> = tests.iter().copied().filter(|test| test.covers_both_paths()).collect();
    if tests.is_empty() || summary.failed > 0 {
        return Ok(());
    }

    let mut env = runner.env.clone();
    env.push(("NOVA_DIRECT_HTTP1", "off".into()));
    let runner = Runner { env, nextest: runner.nextest.clone(), ..*runner };

    summary.phase("through hyper", |summary| {
        runner.run(Pass::Hyper, &tests, summary)?;
        rerun::run(&runner, &tests, summary)
    })
}

/// Lists the checks that are in no test binary, and runs those that only `--all` has.
fn run_other_checks(runner: &Runner<'_>, tier: Tier, summary: &mut Summary) -> anyhow::Result<()> {
    let targets = fuzz::targets()?;

    if tier < Tier::Ci {
        summary.group("opa-wasm", None, tier_status(Tier::Ci, tier));
    }
    // Clippy runs as part of the build.
    summary.group("lints", lint::CHECKS.len() + 1, tier_status(Tier::Ci, tier));
    summary.group("extra lints", lint::EXTRA_CHECKS.len(), tier_status(Tier::All, tier));
    summary.group("doctests", None, tier_status(Tier::All, tier));
    summary.group("fuzz", targets.len(), tier_status(Tier::All, tier));

    if tier == Tier::All {
        summary.phase("doctests", |summary| runner.run_doctests(summary))?;
        summary.phase("fuzz", |summary| run_fuzzers(&targets, summary))?;
    }
    Ok(())
}

fn select<'a>(args: &Args, all: &'a [Test], summary: &mut Summary) -> Selection<'a> {
    let requested: Vec<&Test> = all.iter().filter(|test| args.matches(test)).collect();
    Selection::new(&requested, args.tier(), summary)
}

fn other_builds(selected: &[&Test], cargo_args: &[&str]) -> anyhow::Result<Stage> {
    let has = |group| selected.iter().any(|test| test.group.name == group);
    let needs_installation = has("kvm") || selected.iter().any(|test| test.needs_tools(ToolSet::Installation));

    let mut stage = Stage::default();
    if has("long") {
        stage.previous = previous::build()?;
    }

    // Debug builds are too slow under nested emulation.
    if has("kata") || has("node-vm") {
        let packages: &[&str] = match (has("kata"), has("two-nodes")) {
            (true, true) => &["--workspace", layout::WASM],
            (true, false) => &["--workspace"],
            (false, _) => &paths::WITHOUT_KUBERNETES,
        };
        report::build("building with --release", paths::cargo().args(["build", "--bins", "--release"]).args(packages))?;
        stage.optimized = Some(paths::target_dir()?.join("release"));
    }
    let profile = if has("kata") { "release" } else { "dev" };

    let needs_images = has("two-nodes") || has("kata");
    if needs_images || has("package") || needs_installation {
        // With `--tests`, the features are those of the first build, so only the missing programs are compiled.
        report::build("building the programs", paths::cargo().args(["build", "--bins", "--tests"]).args(cargo_args))?;
    }

    if needs_images {
        images::pack(profile, "test", stage.images.insert(paths::work_dir("images")?))?;
    }
    if has("package") {
        dist::package("dev", &dist::Programs::AlreadyBuilt, stage.dist.insert(paths::work_dir("release")?))?;
    }
    if needs_installation {
        stage.installation = Some(dist::unpacked(profile)?);
    }
    if has("arm64") {
        stage.arm64_installation = Some(cross::installation()?);
    }

    Ok(stage)
}

fn run_fuzzers(targets: &[String], summary: &mut Summary) -> anyhow::Result<()> {
    for outcome in fuzz::run_targets(targets, FUZZ_SECONDS)? {
        let result =
            outcome.finding.map_or(Ok(lint::Verdict::Passed), |input| Err(anyhow!("fails on {}", input.display())));
        summary.check(&format!("fuzz target {}", outcome.target), result);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::prerequisites::{PREREQUISITES, Prerequisite};
    use super::*;
    use crate::tools::TOOLS;

    fn prerequisites(tier: Tier) -> impl Iterator<Item = &'static Prerequisite> {
        let named = PREREQUISITES.iter().map(|(_, prerequisite)| prerequisite);
        named.chain(Group::all().map(|group| &group.needs)).filter(move |prerequisite| prerequisite.tier <= tier)
    }

    fn is_needed(sets: &[ToolSet], tier: Tier) -> bool {
        prerequisites(tier).any(|prerequisite| sets.iter().any(|set| prerequisite.tools.contains(set)))
    }

    #[test]
    fn only_reported_tests_pass() {
        let [passed, lost, twin, mut skipped] = ["passed", "lost", "twin", "skipped"].map(Test::named);
        skipped.needs.push(&Prerequisite { tier: Tier::Ci, host: &[HostRequirement::Linux(99, 0)], tools: &[] });

        let mut summary = Summary::default();
        let selection = Selection::new(&[&passed, &lost, &twin, &twin, &skipped], Tier::Ci, &mut summary);
        summary.successes.extend(["passed".to_owned(), "twin".to_owned()]);

        let outcomes = [&passed, &lost, &twin, &skipped].map(|test| outcome(test, &selection, &summary));
        let reason = "needs Linux 99.0".to_owned();
        assert_eq!(outcomes, [Outcome::Passed, Outcome::Failed, Outcome::Failed, Outcome::Skipped(reason)]);
    }

    #[test]
    fn ci_installs_every_test_tool() {
        for (needs, tool) in TOOLS {
            let is_outside_ci = needs.iter().all(|need| {
                [
                    ToolSet::Agents,
                    ToolSet::Arm64,
                    ToolSet::Bench,
                    ToolSet::Collector,
                    ToolSet::Images,
                    ToolSet::Memcheck,
                    ToolSet::Cluster,
                    ToolSet::Dist,
                    ToolSet::Systemd,
                    ToolSet::Kvm,
                    ToolSet::TokenServers,
                ]
                .contains(need)
            });
            assert!(is_needed(needs, Tier::Ci) || is_outside_ci, "no test needs {}", tool.name());
        }
    }

    #[test]
    fn every_slow_group_has_nightly_job() -> anyhow::Result<()> {
        let workflow = std::fs::read_to_string(paths::root().join(".github/workflows/nightly.yml"))?;
        for group in Group::all().filter(|group| group.needs.tier == Tier::All) {
            let has_job =
                [" -", " --group"].iter().any(|prefix| workflow.contains(&format!("{prefix} {}\n", group.name)));
            assert!(has_job, "add {} to nightly.yml", group.name);
        }
        Ok(())
    }

    #[test]
    fn default_tier_needs_no_root_go_or_conda() {
        assert!(prerequisites(Tier::Default).all(|prerequisite| !prerequisite.host.contains(&HostRequirement::Root)));
        for (needs, tool) in TOOLS {
            assert!(!is_needed(needs, Tier::Default) || tool.package().is_some(), "{}", tool.name());
        }
    }
}
