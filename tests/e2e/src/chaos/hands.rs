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

use super::dice::Dice;
use super::history::What;
use super::rest;
use super::scene::{Scene, rules};
use crate::lab::files::{A, Workload, X};
use crate::lab::identities::Identities;
use crate::lab::instance::Instance;
use crate::lab::node::Node;
use crate::lab::wait_for;

const PROMPT: Duration = Duration::from_secs(60);
/// Until a pod that started anew serves, while supervisors are killed.
const BOOT: Duration = Duration::from_secs(120);
/// The slot whose files are on a small disk.
const SMALL_DISK: usize = 1;

#[derive(Clone, Copy)]
enum ToSupervisors {
    Kill(usize),
    KillBoth,
    FillDisk,
}

/// Kills supervisors and starts them again, and fills the disk of one.
pub(super) fn supervisors(scene: &Scene<'_>, instances: &mut [Instance]) -> anyhow::Result<()> {
    let mut acts = [ToSupervisors::Kill(0), ToSupervisors::Kill(1), ToSupervisors::KillBoth, ToSupervisors::FillDisk];
    play(scene, "supervisors", &mut acts, |act, dice| match act {
        ToSupervisors::Kill(slot) => {
            end(scene, instances, slot)?;
            sleep(dice.millis(20, 1500));
            start(scene, instances, slot)
        }
        ToSupervisors::KillBoth => {
            end(scene, instances, 0)?;
            sleep(dice.millis(0, 300));
            end(scene, instances, 1)?;
            sleep(dice.millis(0, 500));
            start(scene, instances, 0)?;
            start(scene, instances, 1)
        }
        ToSupervisors::FillDisk => {
            let (disk, full) = (instances[SMALL_DISK].dir.join("fill"), dice.millis(300, 2000));
            scene.history.note(What::Other, format!("the disk of supervisor {SMALL_DISK} is full"), || {
                fill(&disk)?;
                sleep(full);
                fs::remove_file(&disk)?;
                // What its log could not take is held until it can. Who kills it now takes that with it.
                wait_for("the log is written again", PROMPT, || rest::ask(scene.node, SMALL_DISK, "ready").map(drop))
            })
        }
    })
}

fn end(scene: &Scene<'_>, instances: &mut [Instance], slot: usize) -> anyhow::Result<()> {
    scene.history.note(What::Kill(slot), format!("supervisor {slot} is killed"), || {
        instances[slot].kill();
        Ok(())
    })
}

fn start(scene: &Scene<'_>, instances: &mut [Instance], slot: usize) -> anyhow::Result<()> {
    let program = scene.node.stage.host("nova-supervisor");
    scene.history.note(What::Other, format!("supervisor {slot} starts"), || {
        instances[slot].start(&program, &scene.node.identities)
    })
}

/// Writes until nothing more fits.
fn fill(path: &Path) -> anyhow::Result<()> {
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
enum ToGuests {
    Restart(Workload),
    KillAgent,
    Stop(Workload),
    Slow(Workload),
    CutOutside,
}

/// Starts pods anew, kills the node agent, and cuts and delays links: those of guests, and the one of the callers outside.
pub(super) fn guests(scene: &Scene<'_>) -> anyhow::Result<()> {
    let node = scene.node;
    let mut acts = [
        ToGuests::Restart(A),
        ToGuests::Restart(X),
        ToGuests::KillAgent,
        ToGuests::Stop(A),
        ToGuests::Stop(X),
        ToGuests::Slow(A),
        ToGuests::Slow(X),
        ToGuests::CutOutside,
    ];
    play(scene, "guests", &mut acts, |act, dice| match act {
        ToGuests::Restart(workload) => {
            if workload.id == A.id {
                scene.look_at_app()?;
            }
            scene.history.note(What::Restart(workload.pod), format!("{} starts anew", workload.pod), || {
                node.novalet(&["restart", workload.pod])?;
                wait_for("it serves", BOOT, || match node.phase(workload.pod)?.as_str() {
                    "SERVING" => Ok(()),
                    other => bail!("{other}"),
                })
            })
        }
        ToGuests::KillAgent => {
            let away = dice.millis(50, 2000);
            scene.history.note(What::Other, "nova-agent is killed and starts again".to_owned(), || {
                node.agent.kill();
                sleep(away);
                node.agent.start_again()?;
                wait_for("it answers", PROMPT, || node.novalet(&["status"]).map(drop))
            })
        }
        ToGuests::Stop(workload) => {
            let length = dice.millis(200, 2000);
            scene.history.note(What::Other, format!("the link of {} stands still", workload.pod), || {
                hold(muxer(node, workload)?, length)
            })
        }
        ToGuests::Slow(workload) => {
            let piece = dice.millis(20, 80);
            scene.history.note(What::Other, format!("the link of {} is slow", workload.pod), || {
                let muxer = muxer(node, workload)?;
                for _ in 0..20 {
                    hold(muxer, piece)?;
                    sleep(piece);
                }
                Ok(())
            })
        }
        ToGuests::CutOutside => {
            let length = dice.millis(200, 1500);
            scene.history.note(What::Other, "the link of the callers outside is cut".to_owned(), || {
                node.net.link_outside(false)?;
                sleep(length);
                node.net.link_outside(true)
            })
        }
    })
}

/// The process that carries all connections of a guest. An agent that has just started names it in a moment.
fn muxer(node: &Node, workload: Workload) -> anyhow::Result<Pid> {
    let pid = wait_for("a muxer", PROMPT, || {
        let pod = node.pod(workload.pod)?;
        let muxer = pod["pids"].as_array().and_then(|pids| pids.iter().find(|named| named[0] == "muxer"));
        muxer.and_then(|named| named[1].as_i64()).context("there is none")
    })?;
    Ok(Pid::from_raw(i32::try_from(pid)?))
}

fn hold(process: Pid, length: Duration) -> anyhow::Result<()> {
    kill(process, Signal::SIGSTOP)?;
    sleep(length);
    Ok(kill(process, Signal::SIGCONT)?)
}

#[derive(Clone, Copy)]
enum ToTrust {
    Withdraw(&'static str),
    Publish,
    RotateWorkloads,
    RotateCallers,
}

/// Takes rules away and gives them back, publishes the same ones anew, and gives workloads and callers other identities.
pub(super) fn trust(scene: &Scene<'_>) -> anyhow::Result<()> {
    let node = scene.node;
    let mut acts = [
        ToTrust::Withdraw("partner-to-a"),
        ToTrust::Withdraw("x-to-a"),
        ToTrust::Withdraw("x-to-stub"),
        ToTrust::Withdraw("x-to-db"),
        ToTrust::Publish,
        ToTrust::RotateWorkloads,
        ToTrust::RotateCallers,
    ];
    play(scene, "trust", &mut acts, |act, dice| match act {
        ToTrust::Withdraw(rule) => {
            let length = dice.millis(500, 2500);
            scene.history.note(What::Other, format!("rule {rule} is taken away"), || {
                node.publish(&rules(Some(rule)))?;
                sleep(length);
                node.publish(&rules(None))
            })
        }
        ToTrust::Publish => scene.history.note(What::Other, "a new bundle".to_owned(), || node.publish(&rules(None))),
        ToTrust::RotateWorkloads => {
            let Identities::Files(svids) = &node.identities else { bail!("SVIDs that are no files") };
            scene.history.note(What::Other, "the workloads get new SVIDs of another CA".to_owned(), || svids.rotate())
        }
        ToTrust::RotateCallers => {
            let what = "the callers outside get an identity of another CA".to_owned();
            scene.history.note(What::Other, what, || scene.rotate_callers())
        }
    })
}

fn play<T: Copy>(
    scene: &Scene<'_>,
    hand: &'static str,
    acts: &mut [T],
    mut act: impl FnMut(T, &mut Dice) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let mut dice = Dice::new(scene.seed, hand);
    loop {
        dice.shuffle(acts);
        for one in &*acts {
            sleep(dice.millis(300, 2000));
            if Instant::now() >= scene.until {
                return Ok(());
            }
            act(*one, &mut dice)?;
        }
    }
}
