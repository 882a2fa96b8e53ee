//! The user of a Kata pod's QEMU.

use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::{fs, io};

const FIRST_USER: u32 = 2_102_000_000;
const USER_COUNT: u32 = 1 << 22;
/// The user and group IDs of Kata's VMMs. They lie above those of the other jails, and below 2^31.
pub const KATA_USERS: Range<u32> = FIRST_USER..FIRST_USER + USER_COUNT;

/// The files that assign IDs, and the parser of each one's lines.
const ID_FILES: [(&str, ParseIds); 4] = [
    ("/etc/passwd", account_id),
    ("/etc/group", account_id),
    ("/etc/subuid", subordinate_ids),
    ("/etc/subgid", subordinate_ids),
];

type ParseIds = fn(&[&str]) -> Option<Range<u64>>;

/// A VMM could get the ID of one of the node's users.
#[derive(Debug, thiserror::Error)]
pub enum KataUsersError {
    #[error("failed to read {file}")]
    Read { file: &'static str, source: io::Error },
    #[error(
        "{file} gives {name} an ID from {FIRST_USER} to {}, which Kata's VMMs use; give it other IDs",
        KATA_USERS.end - 1
    )]
    Taken { file: &'static str, name: String },
}

/// Checks that no account, group or subordinate range of this host lies in [`KATA_USERS`].
///
/// # Errors
/// Fails if one does, or if a file that lists them cannot be read.
pub fn check_kata_users() -> Result<(), KataUsersError> {
    for (file, parse) in ID_FILES {
        let bytes = match fs::read(file) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            Err(source) => return Err(KataUsersError::Read { file, source }),
        };

        if let Some(name) = find_overlap(&String::from_utf8_lossy(&bytes), parse) {
            return Err(KataUsersError::Taken { file, name: name.to_owned() });
        }
    }
    Ok(())
}

/// Returns the ID that belongs to this process's network namespace.
///
/// The kernel gives a new namespace the lowest free inode number, and frees it only after the last process in it has
/// exited. Unlike a PID, it is therefore unique across PID namespaces, and is not reused while a child survives.
pub(super) fn of_network_namespace() -> io::Result<u32> {
    let inode = fs::metadata("/proc/self/ns/net")?.ino();
    let offset = u32::try_from(inode % u64::from(USER_COUNT)).map_err(io::Error::other)?;
    Ok(FIRST_USER + offset)
}

/// Returns the name on the first line that has an ID in [`KATA_USERS`].
fn find_overlap(text: &str, parse: ParseIds) -> Option<&str> {
    text.lines().find_map(|line| {
        let fields: Vec<&str> = line.split(':').collect();
        let ids = parse(&fields)?;
        let overlaps = ids.start < u64::from(KATA_USERS.end) && u64::from(KATA_USERS.start) < ids.end;
        overlaps.then_some(fields[0])
    })
}

/// Parses `NAME:PASSWORD:ID:...`. See passwd(5) and group(5).
fn account_id(fields: &[&str]) -> Option<Range<u64>> {
    let id: u64 = fields.get(2)?.parse().ok()?;
    Some(id..id.saturating_add(1))
}

/// Parses `NAME:FIRST:COUNT`. See subuid(5).
fn subordinate_ids(fields: &[&str]) -> Option<Range<u64>> {
    let first: u64 = fields.get(1)?.parse().ok()?;
    let count: u64 = fields.get(2)?.parse().ok()?;
    Some(first..first.saturating_add(count))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_ids_in_range() {
        let accounts = "root:x:0:0::/root:/bin/sh\n\nbelow:x:2101999999:\nabove:x:2106194304:\nlast:x:2106194303:";
        assert_eq!(find_overlap(accounts, account_id), Some("last"));

        let ranges = "below:2101999000:1000\ncontainers:2147483647:2147483648\nall:100000:4294867295";
        assert_eq!(find_overlap(ranges, subordinate_ids), Some("all"));
    }
}
