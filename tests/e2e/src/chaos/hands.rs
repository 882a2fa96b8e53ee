//! Who makes trouble: three hands at the same time. Each does all that it can in random order, and then again, until the time is over.
//! What it does and how long its pauses are follows from the seed.

use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::dice::SeededRng;
use super::history::FaultKind;
use super::rest;
use super::scene::{ChaosContext, rules};
use crate::lab::files::{A, Workload, X};
use crate::lab::identities::Identities;
use crate::lab::instance::SupervisorInstance;
use crate::lab::node::LabNode;
use crate::lab::wait_for;

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// Until a pod that started anew serves, while supervisors are killed.
const BOOT_TIMEOUT: Duration = Duration::from_secs(120);
/// The slot whose files are on a small disk.
const SMALL_DISK_SLOT: usize = 1;

#[derive(Clone, Copy)]
enum SupervisorFault {
    Kill(usize),
    KillBoth,
    FillDisk,
}

/// Kills supervisors and starts them again, and fills the disk of one.
pub(super) fn inject_supervisor_faults(context: &ChaosContext<'_>, instances: &mut [SupervisorInstance]) -> anyhow::Result<()> {
    let mut faults = [SupervisorFault::Kill(0), SupervisorFault::Kill(1), SupervisorFault::KillBoth, SupervisorFault::FillDisk];
    inject_until_deadline(context, "supervisors", &mut faults, |fault, rng| match fault {
        SupervisorFault::Kill(slot) => {
            kill_supervisor(context, instances, slot)?;
            sleep(rng.millis(20, 1500));
            start_supervisor(context, instances, slot)
        }
        SupervisorFault::KillBoth => {
            kill_supervisor(context, instances, 0)?;
            sleep(rng.millis(0, 300));
            kill_supervisor(context, instances, 1)?;
            sleep(rng.millis(0, 500));
            start_supervisor(context, instances, 0)?;
            start_supervisor(context, instances, 1)
        }
        SupervisorFault::FillDisk => {
            let (filler, duration) = (instances[SMALL_DISK_SLOT].dir.join("fill"), rng.millis(300, 2000));
            context.history.record(FaultKind::Other, format!("the disk of supervisor {SMALL_DISK_SLOT} is full"), || {
                fill_disk(&filler)?;
                sleep(duration);
                fs::remove_file(&filler)?;
                // What its log could not take is held until it can. Who kills it now takes that with it.
                wait_for("the log is written again", WAIT_TIMEOUT, || rest::admin_query(context.node, SMALL_DISK_SLOT, "ready").map(drop))
            })
        }
    })
}

fn kill_supervisor(context: &ChaosContext<'_>, instances: &mut [SupervisorInstance], slot: usize) -> anyhow::Result<()> {
    context.history.record(FaultKind::Kill(slot), format!("supervisor {slot} is killed"), || {
        instances[slot].kill();
        Ok(())
    })
}

fn start_supervisor(context: &ChaosContext<'_>, instances: &mut [SupervisorInstance], slot: usize) -> anyhow::Result<()> {
    let program = context.node.artifacts.binary("nova-supervisor");
    context.history.record(FaultKind::Other, format!("supervisor {slot} starts"), || {
        instances[slot].start(&program, &context.node.identities)
    })
}

/// Writes until nothing more fits.
fn fill_disk(path: &Path) -> anyhow::Result<()> {
    let (mut file, zeros) = (File::create(path)?, vec![0; 1 << 20]);
    loop {
        match file.write_all(&zeros) {
            Ok(()) => {}
            Err(error) if error.kind() == ErrorKind::StorageFull => return Ok(()),
            Err(error) => return Err(error).context("filling a disk"),
        }
    }
}

#[derive(Clone, Copy)]
enum GuestFault {
    Restart(Workload),
    KillAgent,
    StallLink(Workload),
    SlowLink(Workload),
    ExternalLinkDown,
}

/// Starts pods anew, kills the node agent, and cuts and delays links: those of guests, and the one of the callers outside.
pub(super) fn inject_guest_faults(context: &ChaosContext<'_>) -> anyhow::Result<()> {
    let node = context.node;
    let mut faults = [
        GuestFault::Restart(A),
        GuestFault::Restart(X),
        GuestFault::KillAgent,
        GuestFault::StallLink(A),
        GuestFault::StallLink(X),
        GuestFault::SlowLink(A),
        GuestFault::SlowLink(X),
        GuestFault::ExternalLinkDown,
    ];
    inject_until_deadline(context, "guests", &mut faults, |fault, rng| match fault {
        GuestFault::Restart(workload) => {
            if workload.id == A.id {
                context.collect_app_requests()?;
            }
            context.history.record(FaultKind::Restart(workload.pod), format!("{} starts anew", workload.pod), || {
                node.agent_cli(&["restart", workload.pod])?;
                wait_for("it serves", BOOT_TIMEOUT, || match node.phase(workload.pod)?.as_str() {
                    "SERVING" => Ok(()),
                    other => bail!("{other}"),
                })
            })
        }
        GuestFault::KillAgent => {
            let downtime = rng.millis(50, 2000);
            context.history.record(FaultKind::Other, "nova-agent is killed and starts again".to_owned(), || {
                node.agent.kill();
                sleep(downtime);
                node.agent.restart()?;
                wait_for("it answers", WAIT_TIMEOUT, || node.agent_cli(&["status"]).map(drop))
            })
        }
        GuestFault::StallLink(workload) => {
            let duration = rng.millis(200, 2000);
            context.history.record(FaultKind::Other, format!("the link of {} stands still", workload.pod), || {
                suspend(muxer_pid(node, workload)?, duration)
            })
        }
        GuestFault::SlowLink(workload) => {
            let interval = rng.millis(20, 80);
            context.history.record(FaultKind::Other, format!("the link of {} is slow", workload.pod), || {
                let muxer = muxer_pid(node, workload)?;
                for _ in 0..20 {
                    suspend(muxer, interval)?;
                    sleep(interval);
                }
                Ok(())
            })
        }
        GuestFault::ExternalLinkDown => {
            let duration = rng.millis(200, 1500);
            context.history.record(FaultKind::Other, "the link of the callers outside is cut".to_owned(), || {
                node.net.set_outside_link(false)?;
                sleep(duration);
                node.net.set_outside_link(true)
            })
        }
    })
}

/// The process that carries all connections of a guest. An agent that has just started names it in a moment.
fn muxer_pid(node: &LabNode, workload: Workload) -> anyhow::Result<Pid> {
    let pid = wait_for("a muxer", WAIT_TIMEOUT, || {
        let pod = node.pod(workload.pod)?;
        let muxer = pod["pids"].as_array().and_then(|pids| pids.iter().find(|entry| entry[0] == "muxer"));
        muxer.and_then(|entry| entry[1].as_i64()).context("there is none")
    })?;
    Ok(Pid::from_raw(i32::try_from(pid)?))
}

fn suspend(process: Pid, duration: Duration) -> anyhow::Result<()> {
    kill(process, Signal::SIGSTOP)?;
    sleep(duration);
    Ok(kill(process, Signal::SIGCONT)?)
}

#[derive(Clone, Copy)]
enum TrustFault {
    RevokeRule(&'static str),
    Publish,
    RotateWorkloads,
    RotateClients,
}

/// Takes rules away and gives them back, publishes the same ones anew, and gives workloads and callers other identities.
pub(super) fn inject_trust_faults(context: &ChaosContext<'_>) -> anyhow::Result<()> {
    let node = context.node;
    let mut faults = [
        TrustFault::RevokeRule("partner-to-a"),
        TrustFault::RevokeRule("x-to-a"),
        TrustFault::RevokeRule("x-to-stub"),
        TrustFault::RevokeRule("x-to-db"),
        TrustFault::Publish,
        TrustFault::RotateWorkloads,
        TrustFault::RotateClients,
    ];
    inject_until_deadline(context, "trust", &mut faults, |fault, rng| match fault {
        TrustFault::RevokeRule(rule) => {
            let duration = rng.millis(500, 2500);
            context.history.record(FaultKind::Other, format!("rule {rule} is taken away"), || {
                node.publish_rules(&rules(Some(rule)))?;
                sleep(duration);
                node.publish_rules(&rules(None))
            })
        }
        TrustFault::Publish => context.history.record(FaultKind::Other, "a new bundle".to_owned(), || node.publish_rules(&rules(None))),
        TrustFault::RotateWorkloads => {
            let Identities::Files(svids) = &node.identities else { bail!("SVIDs that are no files") };
            context.history.record(FaultKind::Other, "the workloads get new SVIDs of another CA".to_owned(), || svids.rotate())
        }
        TrustFault::RotateClients => {
            let description = "the callers outside get an identity of another CA".to_owned();
            context.history.record(FaultKind::Other, description, || context.rotate_client_ca())
        }
    })
}

fn inject_until_deadline<T: Copy>(
    context: &ChaosContext<'_>,
    stream: &'static str,
    faults: &mut [T],
    mut inject: impl FnMut(T, &mut SeededRng) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let mut rng = SeededRng::new(context.seed, stream);
    loop {
        rng.shuffle(faults);
        for fault in &*faults {
            sleep(rng.millis(300, 2000));
            if Instant::now() >= context.deadline {
                return Ok(());
            }
            inject(*fault, &mut rng)?;
        }
    }
}
