//! What a running program holds: its memory, of which its environment is a part, and the files that it has open. Whoever looks needs the
//! rights of root over the program; in a user namespace its first user has them.

use std::collections::{BTreeMap, HashSet};
use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use anyhow::Context;
use nix::unistd::{SysconfVar, Whence, lseek, sysconf};
use rcgen::KeyPair;

use super::search::Search;

/// Memory and files are read in pieces of this size.
const PIECE: usize = 1 << 20;
/// How much of a piece the next one begins with, so that nothing is cut in two: more than the longest string that is looked for.
const OVERLAP: usize = 4096;
/// A P-256 key in PKCS#8 form up to its secret number, and where that and the public key are in it.
const KEY: [u8; 36] = *b"\x30\x81\x87\x02\x01\x00\x30\x13\x06\x07\x2a\x86\x48\xce\x3d\x02\x01\
    \x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07\x04\x6d\x30\x6b\x02\x01\x01\x04\x20";
const SECRET: Range<usize> = 36..68;
const PUBLIC: Range<usize> = 73..138;

/// What is shown a piece of memory or of a file.
type Look<'a> = &'a mut dyn FnMut(&[u8]);

/// The private keys in a program's memory: public key and secret number.
///
/// # Errors
/// When its memory may not be read.
pub fn private_keys(pid: u32) -> anyhow::Result<BTreeMap<Vec<u8>, Vec<u8>>> {
    let search = Search::new(vec![KEY.to_vec()])?;
    let mut keys = BTreeMap::new();
    memory(pid, &mut |piece| {
        search.scan(piece, &mut |_, start| {
            // What is left of a key that was partly overwritten is none.
            if let Some(der) = piece.get(start..start + PUBLIC.end).filter(|der| KeyPair::try_from(*der).is_ok()) {
                keys.insert(der[PUBLIC].to_vec(), der[SECRET].to_vec());
            }
        });
    })?;
    Ok(keys)
}

/// Which strings of a search are in a program's memory.
///
/// # Errors
/// When it may not be read.
pub fn in_memory(search: &Search, pid: u32) -> anyhow::Result<HashSet<usize>> {
    let mut found = HashSet::new();
    memory(pid, &mut |piece| note(search, piece, &mut found))?;
    Ok(found)
}

/// Which strings of a search are in files; one that has several names is read once.
///
/// # Errors
/// When one cannot be read.
pub fn in_files(search: &Search, files: &[PathBuf]) -> anyhow::Result<HashSet<usize>> {
    let (mut found, mut seen) = (HashSet::new(), HashSet::new());
    for path in files {
        // What was closed or removed meanwhile is no longer there.
        let Ok(facts) = fs::metadata(path) else { continue };
        if seen.insert((facts.dev(), facts.ino())) {
            let read = file(path, &mut |piece| note(search, piece, &mut found));
            read.with_context(|| path.display().to_string())?;
        }
    }
    Ok(found)
}

/// A program and all that it has started, and what those have started.
///
/// # Errors
/// When there is no list of processes.
pub fn family(pid: u32) -> anyhow::Result<Vec<u32>> {
    let child_and_parent = |entry: fs::DirEntry| {
        let child: u32 = entry.file_name().to_str()?.parse().ok()?;
        let status = fs::read_to_string(entry.path().join("status")).ok()?;
        let parent: u32 = status.lines().find_map(|line| line.strip_prefix("PPid:"))?.trim().parse().ok()?;
        // What has ended and was not waited for has no memory any more.
        status.contains("\nVmSize:").then_some((child, parent))
    };
    let all: Vec<_> = fs::read_dir("/proc")?.flatten().filter_map(child_and_parent).collect();
    let (mut family, mut next) = (vec![pid], 0);
    while let Some(&member) = family.get(next) {
        family.extend(all.iter().filter(|(_, parent)| *parent == member).map(|(child, _)| *child));
        next += 1;
    }
    Ok(family)
}

/// The regular files that a program has open, also those without a name. The memory of a microVM is one of these.
///
/// # Errors
/// When they may not be listed.
pub fn open_files(pid: u32) -> anyhow::Result<Vec<PathBuf>> {
    let folder = format!("/proc/{pid}/fd");
    let all = fs::read_dir(&folder).context(folder)?.flatten().map(|entry| entry.path());
    Ok(all.filter(|path| fs::metadata(path).is_ok_and(|facts| facts.is_file())).collect())
}

/// The regular files in a folder and in those below it.
///
/// # Errors
/// When a folder cannot be read.
pub fn files_below(folder: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(folder).with_context(|| folder.display().to_string())? {
        let entry = entry?;
        let kind = entry.file_type()?;
        if kind.is_dir() {
            files.extend(files_below(&entry.path())?);
        } else if kind.is_file() {
            files.push(entry.path());
        }
    }
    Ok(files)
}

fn note(search: &Search, piece: &[u8], found: &mut HashSet<usize>) {
    search.scan(piece, &mut |which, _| {
        found.insert(which);
    });
}

fn memory(pid: u32, look: Look<'_>) -> anyhow::Result<()> {
    let open =
        |name: &str| File::open(format!("/proc/{pid}/{name}")).with_context(|| format!("{name} of process {pid}"));
    let (memory, pages) = (open("mem")?, open("pagemap")?);
    for range in fs::read_to_string(format!("/proc/{pid}/maps"))?.lines().filter_map(readable) {
        for part in present(&pages, &range)? {
            // Fails where the program has given the memory back meanwhile.
            let _ = pieces(&memory, part, look);
        }
    }
    Ok(())
}

/// The addresses in a line of `/proc/<pid>/maps`, if the program can read there.
fn readable(line: &str) -> Option<Range<u64>> {
    let mut words = line.split_whitespace();
    let (start, end) = words.next()?.split_once('-')?;
    let is_readable = words.next()?.starts_with('r');
    // Pages of the kernel; and a guest's memory, which is read as the file that it is.
    let is_other = line.contains(" [v") || line.contains(" /memfd:");
    let address = |text: &str| u64::from_str_radix(text, 16).ok();
    if is_readable && !is_other { Some(address(start)?..address(end)?) } else { None }
}

/// The parts of a range of addresses that there are pages for: reading anywhere else would make some.
fn present(pages: &File, range: &Range<u64>) -> anyhow::Result<Vec<Range<u64>>> {
    let size = u64::try_from(sysconf(SysconfVar::PAGE_SIZE)?.context("the size of a page")?)?;
    let mut entries = vec![0_u8; usize::try_from((range.end - range.start) / size * 8)?];
    pages.read_exact_at(&mut entries, range.start / size * 8)?;
    let mut parts: Vec<Range<u64>> = Vec::new();
    for (start, entry) in (range.start..range.end).step_by(usize::try_from(size)?).zip(entries.as_chunks::<8>().0) {
        // The two highest bits: in memory, swapped out.
        if u64::from_ne_bytes(*entry) >> 62 == 0 {
            continue;
        }
        match parts.last_mut().filter(|last| last.end == start) {
            Some(last) => last.end += size,
            None => parts.push(start..start + size),
        }
    }
    Ok(parts)
}

fn file(path: &Path, look: Look<'_>) -> anyhow::Result<()> {
    let (file, mut at) = (File::open(path)?, 0);
    // From data to data, over the holes: the memory of a guest has large ones.
    while let Ok(start) = lseek(&file, at, Whence::SeekData) {
        at = lseek(&file, start, Whence::SeekHole)?;
        pieces(&file, u64::try_from(start)?..u64::try_from(at)?, look)?;
    }
    Ok(())
}

fn pieces(file: &File, range: Range<u64>, look: Look<'_>) -> io::Result<()> {
    let mut at = range.start;
    let mut buffer = vec![0_u8; usize::try_from(range.end - at).unwrap_or(PIECE).min(PIECE)];
    loop {
        let wanted = usize::try_from(range.end - at).unwrap_or(PIECE).min(PIECE);
        let read = file.read_at(&mut buffer[..wanted], at)?;
        look(&buffer[..read]);
        if read < PIECE {
            return Ok(());
        }
        at += (PIECE - OVERLAP) as u64;
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Seek, SeekFrom, Write};

    use super::*;

    #[test]
    fn a_string_is_found_in_memory_and_in_a_file_without_a_name() {
        let string = |first: u8| (first..first + 40).map(|byte| byte.wrapping_mul(37)).collect::<Vec<u8>>();
        let search = Search::new(vec![string(1), string(101)]).expect("long enough");
        let mut file = tempfile::tempfile().expect("a file");
        // Behind a hole, and across the border of two pieces.
        file.seek(SeekFrom::Start(4 * PIECE as u64)).expect("sought");
        file.write_all(&[vec![0; PIECE - 20], string(1)].concat()).expect("written");
        let pid = std::process::id();
        assert_eq!(in_memory(&search, pid).expect("our own"), HashSet::from([0, 1]), "the search itself is there");
        let files = open_files(pid).expect("our own");
        assert_eq!(in_files(&search, &files).expect("our own"), HashSet::from([0]));
    }

    #[test]
    fn a_private_key_in_memory_is_found_with_its_public_key() {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key");
        let keys = private_keys(std::process::id()).expect("our own");
        assert_eq!(keys.get(key.public_key_raw()).map(Vec::as_slice), Some(&key.serialized_der()[SECRET]));
    }
}
