//! Scenario that verifies that private keys and credentials never enter a guest.

use std::collections::HashSet;
use std::path::Path;

use anyhow::Context;

use super::{Checks, Scenario, SharedState};
use crate::lab::artifacts::GuestKind;
use crate::lab::files::{self, A, WORKLOADS, Workload, X};
use crate::lab::guest::EXEC_TIMEOUT;
use crate::lab::memory;
use crate::lab::node::LabNode;
use crate::lab::search::PatternSearcher;

pub(super) const NO_SECRETS_IN_GUESTS: Scenario = Scenario {
    id: 16,
    title: "search for keys and credentials in the supervisor's memory and in the memory and files of every guest",
    expected: "all are found in the supervisor and none in any guest",
    run: no_secrets_in_guests,
};

fn no_secrets_in_guests(node: &mut LabNode, checks: &mut Checks, state: &mut SharedState) -> anyhow::Result<()> {
    let supervisor = node.supervisor_pid();
    let keys = memory::find_private_keys(supervisor)?;

    // This only validates the extraction. The guests are searched for every key found, matched or not.
    for workload in WORKLOADS.into_iter().filter(|workload| !state.is_x_compromised || workload.id != X.id) {
        let certificate = hex::decode(node.get_from_outside(workload, None, "/")?.certificate)?;
        let matches_certificate = |public: &Vec<u8>| certificate.windows(public.len()).any(|window| window == public);
        checks.record(format!("supervisor: key of {}", workload.id), keys.keys().any(matches_certificate));
    }

    // The boot tokens come first. Guests do hold them, so they serve as a positive control.
    let tokens = WORKLOADS.map(|workload| node.boot_token(workload).map(|token| token.to_vec()));
    let mut patterns = tokens.into_iter().collect::<anyhow::Result<Vec<_>>>()?;
    let credential = files::credential_path(&node.run_dir.join("node"));
    patterns.push(std::fs::read(&credential)?);

    for secret in keys.into_values() {
        // Big integers are stored little-endian in memory, so search for both byte orders.
        patterns.push(secret.iter().rev().copied().collect());
        patterns.push(secret);
    }

    let search = PatternSearcher::new(patterns)?;
    checks.record("supervisor: credential", memory::search_memory(&search, supervisor)?.contains(&WORKLOADS.len()));
    let output = node.guest(A).exec(&["cat", &credential.display().to_string()], b"", EXEC_TIMEOUT)?;
    checks.record("service-a cannot read the credential file", output.exit.is_some_and(|code| code != 0));

    for (token_index, workload) in WORKLOADS.into_iter().enumerate() {
        let (matches, has_token) = search_guest(node, workload, &search, token_index)?;
        let secrets = matches.iter().filter(|index| **index >= WORKLOADS.len()).count();
        let control = if has_token { "boot token found" } else { "boot token not found" };
        checks.record(format!("{}: {control}, {secrets} secrets", workload.id), has_token && secrets == 0);
    }

    Ok(())
}

/// Searches a guest's memory and files. Returns the indices of the patterns found, and whether the boot token was found
/// in guest memory, which proves that the right memory was searched.
fn search_guest(
    node: &LabNode,
    workload: Workload,
    search: &PatternSearcher,
    token_index: usize,
) -> anyhow::Result<(HashSet<usize>, bool)> {
    let pod = node.pod(workload.pod)?;
    let programs: Vec<(String, u32)> = serde_json::from_value(pod["pids"].clone())?;

    let mut in_memory = HashSet::new();
    let mut files = Vec::new();
    for (_, program) in programs {
        for pid in memory::process_tree(program)? {
            in_memory.extend(memory::search_memory(search, pid)?);
            files.extend(memory::open_files(pid)?);
        }
    }

    for dir in ["private_dir", "shared_dir"] {
        files.extend(memory::list_files_recursive(Path::new(pod[dir].as_str().context(dir)?))?);
    }

    let in_files = memory::search_files(search, &files)?;
    let has_token = match node.kind {
        // Guest RAM is file-backed. The other files on disk hold the token only as text.
        GuestKind::Microvm => in_files.contains(&token_index),
        GuestKind::Process => in_memory.contains(&token_index),
    };
    Ok((&in_memory | &in_files, has_token))
}
