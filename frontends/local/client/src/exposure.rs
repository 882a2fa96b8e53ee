//! Warns about shares that give a workload more than the user may expect.

use std::collections::VecDeque;
use std::fs;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use nix::unistd::geteuid;
use nova_launcher::is_rootless;
use nova_local::home::StateError;
use nova_local::{records, secret};
use nova_local_api::WorkloadSpec;
use nova_proto::spec::Runtime;

use crate::node::LocalNode;
use crate::note::Note;

/// Bounds the search of a share to some milliseconds. Sockets are rarely deep in a tree.
const MAX_ENTRIES: usize = 10_000;

/// Warns about the secrets, sockets and setuid programs that the shares of `workload` expose.
pub(crate) fn warn(node: &LocalNode, workload: &WorkloadSpec) -> Result<(), StateError> {
    let has_shares = workload.guest.mounts.iter().any(|mount| mount.host_path.is_some());
    if has_shares || secret::files(workload).next().is_some() {
        for other in records::list(node.home())? {
            warn_about_secrets(node, workload, &other);
            warn_about_secrets(node, &other, workload);
        }
    }

    if workload.runtime() == Runtime::Container {
        warn_about_container(node, workload);
    }
    Ok(())
}

fn warn_about_secrets(node: &LocalNode, reader: &WorkloadSpec, owner: &WorkloadSpec) {
    for file in secret::files(owner) {
        let mut shares = reader.guest.mounts.iter().filter_map(|mount| mount.host_path.as_ref());
        if shares.any(|share| file.starts_with(share)) {
            node.note(Note::SecretInShare { name: &reader.name, file });
        }
    }
}

/// Warns about the access to the host that a writable share gives a container, and would not give a microVM.
fn warn_about_container(node: &LocalNode, workload: &WorkloadSpec) {
    let name = &workload.name;
    let shares: Vec<&Path> = workload.writable_shares().collect();

    if let Some(socket) = shares.iter().find_map(|share| find_socket(share, node.home().dir())) {
        node.note(Note::SocketInShare { name, socket: &socket });
    }

    if !shares.is_empty() && geteuid().is_root() && !is_rootless() {
        node.note(Note::SetuidInShare { name });
    }
}

/// Searches `share` breadth-first, except for the directory `hidden`.
fn find_socket(share: &Path, hidden: &Path) -> Option<PathBuf> {
    let mut pending = VecDeque::from([share.to_owned()]);
    let mut remaining = MAX_ENTRIES;

    while let Some(dir) = pending.pop_front() {
        for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
            remaining = remaining.checked_sub(1)?;

            match entry.file_type() {
                Ok(kind) if kind.is_socket() => return Some(entry.path()),
                Ok(kind) if kind.is_dir() && entry.path() != hidden => pending.push_back(entry.path()),
                _ => {}
            }
        }
    }

    None
}
