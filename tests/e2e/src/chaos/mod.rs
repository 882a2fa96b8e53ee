//! A node in trouble. Callers outside and apps in guests call all the time and try nothing twice. Meanwhile supervisors and the node
//! agent are killed, pods start anew, links are cut or slow, rules and identities change, and a disk is full, as a seed says. Afterwards
//! the books must balance.
//!
//! ```text
//! hands --- trouble ---> node <--- calls --- callers
//!   |                     |                     |
//! history            logs, upstreams         journal
//!    \--------------------+----------> books <--/      rest: what is left afterwards
//! ```

mod books;
mod callers;
mod dice;
mod hands;
mod history;
mod logs;
mod rest;
mod scene;

use std::path::Path;
use std::process::ExitCode;
use std::thread::ScopedJoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow};
use nix::mount::{MsFlags, mount};
use serde::{Deserialize, Serialize};

use self::books::Books;
use self::callers::{CALLERS, Journal};
use self::history::History;
use self::logs::Logs;
use self::rest::Rest;
use self::scene::{Scene, rules, targets};
use crate::lab::files::A;
use crate::lab::identities::Issuer;
use crate::lab::instance::Instance;
use crate::lab::isolate::{self, Side};
use crate::lab::node::{Node, Setup, step};
use crate::lab::stage::{GuestKind, Stage};

/// Logs are written and connections end in their own time.
const SETTLED: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(500);
/// The disk of one instance: more than the 64 MiB that a log must have left, and small enough to be filled in memory.
const SMALL_DISK: &str = "size=160m,mode=0755";

/// Arguments of `nova-lab chaos`.
#[derive(clap::Args)]
pub struct Args {
    /// Repeats the run that printed this seed
    #[arg(long)]
    seed: Option<u64>,
    /// How long the trouble goes on
    #[arg(long, default_value_t = 180)]
    seconds: u64,
}

/// A run: what does not balance, by sort.
#[derive(Debug, Serialize, Deserialize)]
pub struct Report {
    /// What repeats it.
    pub seed: u64,
    /// Requests that were sent.
    pub requests: usize,
    /// Those that were answered.
    pub answered: usize,
    /// How often supervisors were killed.
    pub kills: usize,
    /// Requests without an outcome at their callers.
    pub outcomes: Vec<String>,
    /// Connections without exactly one record, and lines that do not follow on each other.
    pub records: Vec<String>,
    /// Requests on which upstreams and audit logs do not agree.
    pub agreement: Vec<String>,
    /// What was not there before.
    pub rest: Vec<String>,
}

/// Plays it in namespaces of its own, and prints the report as JSON.
///
/// # Errors
/// When the stage cannot be set, or a part of the node does not come back.
pub fn run(args: &Args) -> anyhow::Result<ExitCode> {
    let run_dir = match isolate::enter(GuestKind::Process)? {
        Side::Outer(code) => return Ok(code),
        Side::Inner(run_dir) => run_dir,
    };
    let stage = Stage::from_env()?;
    let seed = args.seed.map_or_else(random, Ok)?;
    eprintln!("seed {seed}: NOVA_CHAOS_SEED={seed} repeats this run");
    make_small_disk(&run_dir.join("node-b"))?;
    let programs = [stage.host("nova-supervisor"), stage.host("nova-supervisor")];
    let setup = Setup { kind: GuestKind::Process, issuer: Issuer::Files, programs: &programs, keeps_guests: true };
    let mut node = Node::start(&stage, &setup, &run_dir)?;
    let played = play(&mut node, &programs[0], seed, Duration::from_secs(args.seconds));
    if played.is_err() {
        eprintln!("{}", node.last_words());
    }
    println!("{}", serde_json::to_string(&played?)?);
    Ok(ExitCode::SUCCESS)
}

fn play(node: &mut Node, supervisor: &Path, seed: u64, length: Duration) -> anyhow::Result<Report> {
    node.publish(&rules(None))?;
    let before = step("what an idle node has", || Rest::of_idle(node))?;
    let history = History::begin();
    // The hand that kills them has them meanwhile; everybody else has the node.
    let mut supervisors = std::mem::take(&mut node.supervisors);
    let scene = Scene::new(node, &history, seed, length)?;
    let played = step("calls, and trouble", || trouble(&scene, &mut supervisors));
    let mut app = std::mem::take(&mut *scene.received());
    node.supervisors = supervisors;
    let journal = played.with_context(|| format!("seed {seed}, and so far\n{}", history.whole()))?;
    step("the trouble is over", || {
        node.publish(&rules(None))?;
        node.wait_until_serving()
    })?;
    app.extend(targets(&node.guest(A).requests()?));
    let books = Books { journal: &journal, history: &history, app, stub: targets(&node.world.records("stripe")?) };
    let calls = || journal.rounds.iter().flat_map(|round| round.calls.iter().flatten());
    step("the books", || {
        Ok(Report {
            seed,
            requests: calls().count(),
            answered: calls().filter(|call| call.error.is_none()).count(),
            kills: history.kills(),
            outcomes: books.outcomes(),
            records: settled(|| Ok([books.records(&Logs::read(node)?), Logs::changed(node, supervisor)].concat()))?,
            agreement: settled(|| Ok(books.agreement(&Logs::read(node)?)))?,
            rest: settled(|| Ok(Rest::of(node)?.differs_from(&before)))?,
        })
    })
}

/// Everybody does his part until the time is over.
fn trouble(scene: &Scene<'_>, supervisors: &mut [Instance]) -> anyhow::Result<Journal> {
    std::thread::scope(|scope| {
        let hands = [
            scope.spawn(move || hands::supervisors(scene, supervisors)),
            scope.spawn(move || hands::guests(scene)),
            scope.spawn(move || hands::trust(scene)),
        ];
        let calling = CALLERS.each_ref().map(|caller| scope.spawn(move || callers::keep_calling(scene, caller)));
        let talking = [false, true].map(|is_app| scope.spawn(move || callers::keep_talking(scene, is_app)));
        let mut journal = Journal::default();
        for hand in hands {
            join(hand)?;
        }
        for rounds in calling {
            journal.rounds.extend(join(rounds)?);
        }
        for streams in talking {
            journal.streams.extend(join(streams)?);
        }
        Ok(journal)
    })
}

fn join<T>(thread: ScopedJoinHandle<'_, anyhow::Result<T>>) -> anyhow::Result<T> {
    thread.join().map_err(|_| anyhow!("a thread broke"))?
}

/// Looks until there is no problem, or the time is over; then these are the problems.
fn settled(mut look: impl FnMut() -> anyhow::Result<Vec<String>>) -> anyhow::Result<Vec<String>> {
    let start = Instant::now();
    loop {
        let problems = look()?;
        if problems.is_empty() || start.elapsed() > SETTLED {
            return Ok(problems);
        }
        std::thread::sleep(POLL);
    }
}

fn make_small_disk(folder: &Path) -> anyhow::Result<()> {
    std::fs::create_dir(folder)?;
    let safe = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    mount(Some("tmpfs"), folder, Some("tmpfs"), safe, Some(SMALL_DISK)).context("a small disk")
}

fn random() -> anyhow::Result<u64> {
    let mut bytes = [0; 4];
    getrandom::fill(&mut bytes).map_err(|error| anyhow!("a random seed: {error}"))?;
    Ok(u32::from_le_bytes(bytes).into())
}
