//! Searches the guests, their VMMs, virtiofsd and the shares for the supervisors' keys and for the credential.

use std::collections::HashSet;
use std::fs;
use std::process::Command;

use anyhow::Context;

use super::pod::Pod;
use super::{HOSTILE, Pods, VICTIM};
use crate::lab::memory;
use crate::lab::search::PatternSearcher;
use crate::lab::spawn::stdout;
use crate::scenarios::Checks;

/// The number of patterns that are boot tokens. They come first, and the credential follows.
const TOKENS: usize = 2;

pub(super) fn not_in_guests(pods: &Pods, checks: &mut Checks) -> anyhow::Result<()> {
    let supervisors = stdout(Command::new("pgrep").args(["--full", "run --config .*/supervisor-[ab][.]toml$"]))?;
    let supervisors = supervisors.lines().map(str::parse).collect::<Result<Vec<u32>, _>>()?;

    // Guests do hold their boot tokens, so those serve as a positive control.
    let mut patterns = vec![pods.hostile.token.to_vec(), pods.victim.token.to_vec(), read_credential()?];
    for supervisor in &supervisors {
        let keys = memory::find_private_keys(*supervisor)?;
        checks.record(format!("a supervisor has {} keys", keys.len()), keys.len() >= TOKENS);

        for secret in keys.into_values() {
            // Big integers are stored little-endian in memory, so search for both byte orders.
            patterns.push(secret.iter().rev().copied().collect());
            patterns.push(secret);
        }
    }
    let search = PatternSearcher::new(patterns)?;

    let mut in_supervisors = HashSet::new();
    for supervisor in supervisors {
        in_supervisors.extend(memory::search_memory(&search, supervisor)?);
    }
    checks.record("a supervisor has the credential", in_supervisors.contains(&TOKENS));

    for (token, (name, pod)) in [(HOSTILE, &pods.hostile), (VICTIM, &pods.victim)].into_iter().enumerate() {
        let found = search_pod(pod, &search)?;
        checks.record(format!("{name}: its own boot token is found"), found.contains(&token));

        let secrets = found.iter().filter(|index| **index != token).count();
        checks.record(format!("{name}: {secrets} secrets"), secrets == 0);
    }
    Ok(())
}

/// Returns the signature of the injected token. Its other parts resemble those of the pod's own token.
fn read_credential() -> anyhow::Result<Vec<u8>> {
    let paths = stdout(Command::new("find").args(["/run/nova", "-type", "f", "-name", "api"]))?;
    let token = fs::read_to_string(paths.lines().next().context("the node has no credential")?)?;
    Ok(token.trim().rsplit('.').next().unwrap_or_default().into())
}

fn search_pod(pod: &Pod, search: &PatternSearcher) -> anyhow::Result<HashSet<usize>> {
    let mut found = memory::search_files(search, &memory::list_files_recursive(&pod.share())?)?;

    // Both have mapped the guest's memory.
    for pid in [pod.qemu, pod.file_server] {
        found.extend(memory::search_memory(search, pid)?);
    }
    found.extend(memory::search_files(search, &memory::open_files(pod.qemu)?)?);
    Ok(found)
}
