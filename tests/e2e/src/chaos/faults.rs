//! The three concurrent fault injectors.
//!
//! Each one repeatedly shuffles its faults and injects them one by one until the deadline. The order and all delays
//! derive from the seed.

use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::ops::RangeInclusive;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use fastrand::Rng;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::context::{ChaosContext, Mode};
use super::history::FaultKind;
use super::resources;
use crate::lab::files::{A, Workload, X};
use crate::lab::instance::SupervisorInstance;
use crate::lab::node::LabNode;
use crate::lab::wait_for;

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// Time allowed for a restarted pod to serve again while supervisors are being killed.
const BOOT_TIMEOUT: Duration = Duration::from_secs(120);
/// The slot whose files are on the small tmpfs.
const SMALL_DISK_SLOT: usize = 1;
/// Delay before each fault.
const PAUSE_MS: RangeInclusive<u64> = 300..=2000;
/// The same delay in a soak run. A failure proves more if most calls meet no fault that would explain it.
const SOAK_PAUSE_MS: RangeInclusive<u64> = 1_000..=8_000;
/// Delay before each full disk in a soak run, where that is the injector's only fault, and affects every client.
const DISK_PAUSE_MS: RangeInclusive<u64> = 30_000..=90_000;

/// The timing of one injector.
struct Schedule {
    /// Gives the injector its own random sequence.
    stream: u64,
    pause_ms: RangeInclusive<u64>,
}

impl Schedule {
    fn new(stream: u64, mode: Mode) -> Self {
        Self { stream, pause_ms: if mode == Mode::Soak { SOAK_PAUSE_MS } else { PAUSE_MS } }
    }
}

#[derive(Clone, Copy)]
enum SupervisorFault {
    Kill(usize),
    KillBoth,
    FillDisk,
}

/// Kills and restarts supervisors, and fills the disk of one.
pub(super) fn inject_supervisor_faults(
    context: &ChaosContext<'_>,
    instances: &mut [SupervisorInstance],
) -> anyhow::Result<()> {
    let mut faults = vec![SupervisorFault::FillDisk];
    let mut schedule = Schedule { stream: 0, pause_ms: DISK_PAUSE_MS };
    if context.mode == Mode::Kill {
        faults.extend([SupervisorFault::Kill(0), SupervisorFault::Kill(1), SupervisorFault::KillBoth]);
        schedule.pause_ms = PAUSE_MS;
    }

    inject_until_deadline(context, &schedule, &mut faults, |fault, rng| match fault {
        SupervisorFault::Kill(slot) => {
            kill_supervisor(context, instances, slot)?;
            sleep(millis(rng, 20..=1500));
            start_supervisor(context, instances, slot)
        }
        SupervisorFault::KillBoth => {
            kill_supervisor(context, instances, 0)?;
            sleep(millis(rng, 0..=300));
            kill_supervisor(context, instances, 1)?;
            sleep(millis(rng, 0..=500));
            start_supervisor(context, instances, 0)?;
            start_supervisor(context, instances, 1)
        }
        SupervisorFault::FillDisk => {
            let filler = instances[SMALL_DISK_SLOT].dir.join("fill");
            let duration = millis(rng, 300..=2000);
            context.history.record(
                FaultKind::FullDisk,
                format!("fill the disk of supervisor {SMALL_DISK_SLOT}"),
                || {
                    fill_disk(&filler)?;
                    sleep(duration);
                    fs::remove_file(&filler)?;

                    // Unwritten audit records are buffered until the disk has space. A kill before they are flushed would
                    // lose them.
                    wait_for("the audit log is writable again", WAIT_TIMEOUT, || {
                        resources::admin_query(context.node, SMALL_DISK_SLOT, "ready").map(drop)
                    })
                },
            )
        }
    })
}

fn kill_supervisor(
    context: &ChaosContext<'_>,
    instances: &mut [SupervisorInstance],
    slot: usize,
) -> anyhow::Result<()> {
    context.history.record(FaultKind::Kill(slot), format!("kill supervisor {slot}"), || {
        instances[slot].kill();
        Ok(())
    })
}

fn start_supervisor(
    context: &ChaosContext<'_>,
    instances: &mut [SupervisorInstance],
    slot: usize,
) -> anyhow::Result<()> {
    let program = context.node.artifacts.binary("nova-supervisor");
    context.history.record(FaultKind::Other, format!("start supervisor {slot}"), || {
        instances[slot].start(&program, &context.node.identities)
    })
}

/// Writes to `path` until the file system is full.
fn fill_disk(path: &Path) -> anyhow::Result<()> {
    let mut file = File::create(path)?;
    let zeros = vec![0; 1 << 20];
    loop {
        match file.write_all(&zeros) {
            Ok(()) => {}
            Err(error) if error.kind() == ErrorKind::StorageFull => return Ok(()),
            Err(error) => return Err(error).context("failed to fill the disk"),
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

/// Restarts pods, kills the node agent, stalls and slows guest links, and takes the external link down.
pub(super) fn inject_guest_faults(context: &ChaosContext<'_>) -> anyhow::Result<()> {
    let node = context.node;
    let mut faults = vec![
        GuestFault::Restart(A),
        GuestFault::Restart(X),
        GuestFault::StallLink(A),
        GuestFault::StallLink(X),
        GuestFault::SlowLink(A),
        GuestFault::SlowLink(X),
        GuestFault::ExternalLinkDown,
    ];
    if context.mode == Mode::Kill {
        faults.push(GuestFault::KillAgent);
    }

    let schedule = Schedule::new(1, context.mode);
    inject_until_deadline(context, &schedule, &mut faults, |fault, rng| match fault {
        GuestFault::Restart(workload) => {
            if workload.id == A.id {
                context.collect_app_requests(A)?;
            }
            context.history.record(FaultKind::Restart(workload.pod), format!("restart {}", workload.pod), || {
                node.agent_cli(&["restart", workload.pod])?;
                wait_until_serving(node, workload)
            })
        }
        GuestFault::KillAgent => {
            let downtime = millis(rng, 50..=2000);
            context.history.record(FaultKind::Other, "kill and restart the node agent".to_owned(), || {
                node.agent.kill();
                sleep(downtime);
                node.agent.restart()?;
                wait_for("the node agent responds", WAIT_TIMEOUT, || node.agent_cli(&["status"]).map(drop))
            })
        }
        GuestFault::StallLink(workload) => {
            let duration = millis(rng, 200..=2000);
            context.history.record(
                FaultKind::StalledLink(workload.pod),
                format!("stall the link of {}", workload.pod),
                || suspend(muxer_pid(node, workload)?, duration),
            )
        }
        GuestFault::SlowLink(workload) => {
            let interval = millis(rng, 20..=80);
            context.history.record(FaultKind::Other, format!("slow down the link of {}", workload.pod), || {
                let muxer = muxer_pid(node, workload)?;
                for _ in 0..20 {
                    suspend(muxer, interval)?;
                    sleep(interval);
                }
                Ok(())
            })
        }
        GuestFault::ExternalLinkDown => {
            let duration = millis(rng, 200..=1500);
            context.history.record(FaultKind::LinkDown, "take the external link down".to_owned(), || {
                node.net.set_outside_link(false)?;
                sleep(duration);
                node.net.set_outside_link(true)
            })
        }
    })
}

/// Waits until a pod is serving, while the node agent and the supervisors may be down.
pub(super) fn wait_until_serving(node: &LabNode, workload: Workload) -> anyhow::Result<()> {
    wait_for("the pod is serving", BOOT_TIMEOUT, || match node.phase(workload.pod)?.as_str() {
        "SERVING" => Ok(()),
        other => bail!("{other}"),
    })
}

/// Returns the PID of a guest's muxer, which carries all its connections. A restarted agent needs a moment to report
/// it.
fn muxer_pid(node: &LabNode, workload: Workload) -> anyhow::Result<Pid> {
    let pid = wait_for("the muxer is running", WAIT_TIMEOUT, || {
        let pod = node.pod(workload.pod)?;
        let muxer = pod["pids"].as_array().and_then(|pids| pids.iter().find(|entry| entry[0] == "muxer"));
        muxer.and_then(|entry| entry[1].as_i64()).context("pod has no muxer process")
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

/// Revokes and restores rules, republishes the bundle, and rotates workload and client identities.
pub(super) fn inject_trust_faults(context: &ChaosContext<'_>) -> anyhow::Result<()> {
    let mut faults = [
        TrustFault::RevokeRule("partner-to-a"),
        TrustFault::RevokeRule("x-to-a"),
        TrustFault::RevokeRule("x-to-stub"),
        TrustFault::RevokeRule("a-to-stub"),
        TrustFault::RevokeRule("x-to-db"),
        TrustFault::Publish,
        TrustFault::RotateWorkloads,
        TrustFault::RotateClients,
    ];

    let schedule = Schedule::new(2, context.mode);
    inject_until_deadline(context, &schedule, &mut faults, |fault, rng| match fault {
        TrustFault::RevokeRule(rule) => {
            let duration = millis(rng, 500..=2500);
            context.history.record(FaultKind::Revocation(rule), format!("revoke rule {rule}"), || {
                context.publisher.set_revoked(Some(rule))?;
                sleep(duration);
                context.publisher.set_revoked(None)
            })
        }
        TrustFault::Publish => context
            .history
            .record(FaultKind::Other, "publish a new bundle".to_owned(), || context.publisher.republish()),
        TrustFault::RotateWorkloads => {
            context.history.record(FaultKind::SvidRotation, "rotate workload SVIDs to a new CA".to_owned(), || {
                context.svids()?.rotate();
                Ok(())
            })
        }
        TrustFault::RotateClients => {
            let description = "rotate the external client identity to a new CA".to_owned();
            context.history.record(FaultKind::ClientRotation, description, || context.rotate_client_ca())
        }
    })
}

/// Injects `faults` in random order.
fn inject_until_deadline<T: Copy>(
    context: &ChaosContext<'_>,
    schedule: &Schedule,
    faults: &mut [T],
    mut inject: impl FnMut(T, &mut Rng) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let mut rng = Rng::with_seed(context.seed ^ (schedule.stream << 32));
    loop {
        rng.shuffle(faults);
        for fault in &*faults {
            let pause = millis(&mut rng, schedule.pause_ms.clone());
            sleep(pause.min(context.deadline.saturating_duration_since(Instant::now())));
            if Instant::now() >= context.deadline {
                return Ok(());
            }
            inject(*fault, &mut rng)?;
        }
    }
}

fn millis(rng: &mut Rng, range: RangeInclusive<u64>) -> Duration {
    Duration::from_millis(rng.u64(range))
}
