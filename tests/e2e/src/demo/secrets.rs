//! The row of what no guest may have: the keys and the credential that the supervisor uses for it.

use std::collections::HashSet;
use std::path::Path;

use anyhow::Context;

use super::{Findings, Notes, Row};
use crate::lab::files::{self, A, WORKLOADS, Workload};
use crate::lab::guest::PATIENCE;
use crate::lab::memory;
use crate::lab::node::Node;
use crate::lab::search::Search;
use crate::lab::stage::GuestKind;

pub(super) const NOT_IN_GUESTS: Row = Row {
    id: 16,
    what: "keys and credentials, searched for in the supervisor's memory and in the memory and files of all guests",
    expected: "all in the supervisor, none in any guest",
    play: not_in_guests,
};

fn not_in_guests(node: &mut Node, found: &mut Findings, _: &mut Notes) -> anyhow::Result<()> {
    let supervisor = node.supervisor_pid();
    let keys = memory::private_keys(supervisor)?;
    for workload in WORKLOADS {
        let certificate = hex::decode(node.call_from_outside(workload, None, "/")?.certificate)?;
        let is_its_key = |public: &Vec<u8>| certificate.windows(public.len()).any(|part| part == public);
        found.see(format!("supervisor: key of {}", workload.id), keys.keys().any(is_its_key));
    }
    // What each guest does have comes first.
    let tokens = WORKLOADS.map(|workload| node.boot_token(workload).map(|token| token.to_vec()));
    let mut wanted = tokens.into_iter().collect::<anyhow::Result<Vec<_>>>()?;
    let credential = files::credential(&node.run.join("node"));
    wanted.push(std::fs::read(&credential)?);
    for secret in keys.into_values() {
        // Numbers in use have their lowest byte first.
        wanted.push(secret.iter().rev().copied().collect());
        wanted.push(secret);
    }
    let search = Search::new(wanted)?;
    found.see("supervisor: credential", memory::in_memory(&search, supervisor)?.contains(&WORKLOADS.len()));
    let read = node.guest(A).exec(&["cat", &credential.display().to_string()], b"", PATIENCE)?;
    found.see("service-a cannot read the credential's file", read.exit.is_some_and(|code| code != 0));
    for (token, workload) in WORKLOADS.into_iter().enumerate() {
        let (held, has_token) = held_by(node, workload, &search, token)?;
        let secrets = held.iter().filter(|which| **which >= WORKLOADS.len()).count();
        let control = if has_token { "its boot token" } else { "not even its boot token" };
        found.see(format!("{}: {control}, {secrets} secrets", workload.id), has_token && secrets == 0);
    }
    Ok(())
}

/// What of a search is in a guest; and whether its boot token is where its memory is, or else this has looked in the wrong place.
fn held_by(node: &Node, workload: Workload, search: &Search, token: usize) -> anyhow::Result<(HashSet<usize>, bool)> {
    let pod = node.pod(workload.pod)?;
    let programs: Vec<(String, u32)> = serde_json::from_value(pod["pids"].clone())?;
    let (mut in_memory, mut files) = (HashSet::new(), Vec::new());
    for (_, program) in programs {
        for pid in memory::family(program)? {
            in_memory.extend(memory::in_memory(search, pid)?);
            files.extend(memory::open_files(pid)?);
        }
    }
    for folder in ["own_folder", "shared_folder"] {
        files.extend(memory::files_below(Path::new(pod[folder].as_str().context(folder)?))?);
    }
    let in_files = memory::in_files(search, &files)?;
    let has_token = match node.kind {
        // Its files on disk have the token as text only.
        GuestKind::Microvm => in_files.contains(&token),
        GuestKind::Process => in_memory.contains(&token),
    };
    Ok((&in_memory | &in_files, has_token))
}
