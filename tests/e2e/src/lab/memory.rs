//! Searches the memory (including the environment) and the open files of a running process.
//!
//! Requires root privileges over the process. Root inside a user namespace is sufficient.

use std::collections::{BTreeMap, HashSet};
use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use anyhow::Context;
use nix::unistd::{SysconfVar, Whence, lseek, sysconf};
use rcgen::KeyPair;

use super::search::PatternSearcher;

/// Read size for memory and files.
const CHUNK_SIZE: usize = 1 << 20;
/// Overlap between consecutive chunks. It exceeds the longest pattern, so that no match is split.
const OVERLAP: usize = 4096;
/// DER prefix of a PKCS#8 P-256 key, up to the private scalar. The ranges below locate the scalar and the public key.
const PKCS8_PREFIX: [u8; 36] = *b"\x30\x81\x87\x02\x01\x00\x30\x13\x06\x07\x2a\x86\x48\xce\x3d\x02\x01\
    \x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07\x04\x6d\x30\x6b\x02\x01\x01\x04\x20";
const PRIVATE_SCALAR: Range<usize> = 36..68;
const PUBLIC_KEY: Range<usize> = 73..138;

/// A callback that receives each chunk of memory or of a file.
type ChunkVisitor<'a> = &'a mut dyn FnMut(&[u8]);

/// Finds P-256 private keys in the memory of a process. Returns a map from public key to private scalar.
pub fn find_private_keys(pid: u32) -> anyhow::Result<BTreeMap<Vec<u8>, Vec<u8>>> {
    let search = PatternSearcher::new(vec![PKCS8_PREFIX.to_vec()])?;
    let mut keys = BTreeMap::new();
    visit_memory(pid, &mut |chunk| {
        search.scan(chunk, &mut |_, start| {
            // Ignore remnants of partly overwritten keys.
            if let Some(der) = chunk.get(start..start + PUBLIC_KEY.end).filter(|der| KeyPair::try_from(*der).is_ok()) {
                keys.insert(der[PUBLIC_KEY].to_vec(), der[PRIVATE_SCALAR].to_vec());
            }
        });
    })?;

    Ok(keys)
}

/// Returns the indices of the patterns that occur in the memory of a process.
pub fn search_memory(search: &PatternSearcher, pid: u32) -> anyhow::Result<HashSet<usize>> {
    let mut found = HashSet::new();
    visit_memory(pid, &mut |chunk| record_matches(search, chunk, &mut found))?;
    Ok(found)
}

/// Returns the indices of the patterns that occur in `files`. Each inode is read once.
pub fn search_files(search: &PatternSearcher, files: &[PathBuf]) -> anyhow::Result<HashSet<usize>> {
    let mut found = HashSet::new();
    let mut visited = HashSet::new();
    for path in files {
        // The file may have been closed or removed since it was listed.
        let Ok(metadata) = fs::metadata(path) else { continue };
        if visited.insert((metadata.dev(), metadata.ino())) {
            let result = visit_file(path, &mut |chunk| record_matches(search, chunk, &mut found));
            result.with_context(|| path.display().to_string())?;
        }
    }

    Ok(found)
}

/// Returns `pid` and all its descendants.
pub fn process_tree(pid: u32) -> anyhow::Result<Vec<u32>> {
    let child_and_parent = |entry: fs::DirEntry| {
        let child: u32 = entry.file_name().to_str()?.parse().ok()?;
        let status = fs::read_to_string(entry.path().join("status")).ok()?;
        let parent: u32 = status.lines().find_map(|line| line.strip_prefix("PPid:"))?.trim().parse().ok()?;
        // Zombies have no memory, and no `VmSize` line.
        status.contains("\nVmSize:").then_some((child, parent))
    };

    let processes: Vec<_> = fs::read_dir("/proc")?.flatten().filter_map(child_and_parent).collect();
    let mut tree = vec![pid];
    let mut next = 0;
    while let Some(&member) = tree.get(next) {
        tree.extend(processes.iter().filter(|(_, parent)| *parent == member).map(|(child, _)| *child));
        next += 1;
    }

    Ok(tree)
}

/// Returns the regular files that a process has open, including unlinked ones such as a microVM's RAM.
pub fn open_files(pid: u32) -> anyhow::Result<Vec<PathBuf>> {
    let dir = format!("/proc/{pid}/fd");
    let paths = fs::read_dir(&dir).context(dir)?.flatten().map(|entry| entry.path());
    Ok(paths.filter(|path| fs::metadata(path).is_ok_and(|metadata| metadata.is_file())).collect())
}

/// Lists the regular files under `dir`, recursively.
pub fn list_files_recursive(dir: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir).with_context(|| dir.display().to_string())? {
        let entry = entry?;
        let kind = entry.file_type()?;
        if kind.is_dir() {
            files.extend(list_files_recursive(&entry.path())?);
        } else if kind.is_file() {
            files.push(entry.path());
        }
    }

    Ok(files)
}

fn record_matches(search: &PatternSearcher, chunk: &[u8], found: &mut HashSet<usize>) {
    search.scan(chunk, &mut |index, _| {
        found.insert(index);
    });
}

fn visit_memory(pid: u32, visit: ChunkVisitor<'_>) -> anyhow::Result<()> {
    let open = |name: &str| {
        File::open(format!("/proc/{pid}/{name}")).with_context(|| format!("failed to open {name} of process {pid}"))
    };
    let memory = open("mem")?;
    let pagemap = open("pagemap")?;
    for range in fs::read_to_string(format!("/proc/{pid}/maps"))?.lines().filter_map(readable_range) {
        for populated in populated_ranges(&pagemap, &range)? {
            // Fails if the range has been unmapped in the meantime.
            let _ = visit_range(&memory, populated, visit);
        }
    }

    Ok(())
}

/// Parses the address range from a line of `/proc/<pid>/maps`, if the mapping is readable.
fn readable_range(line: &str) -> Option<Range<u64>> {
    let mut fields = line.split_whitespace();
    let (start, end) = fields.next()?.split_once('-')?;
    let is_readable = fields.next()?.starts_with('r');
    // Skip kernel pages such as the vDSO, and guest RAM, which is read as a file.
    let is_excluded = line.contains(" [v") || line.contains(" /memfd:");
    let address = |text: &str| u64::from_str_radix(text, 16).ok();
    if is_readable && !is_excluded { Some(address(start)?..address(end)?) } else { None }
}

/// Returns the populated parts of `range`. Reading any other part would fault in new pages.
fn populated_ranges(pagemap: &File, range: &Range<u64>) -> anyhow::Result<Vec<Range<u64>>> {
    let size = u64::try_from(sysconf(SysconfVar::PAGE_SIZE)?.context("failed to get the page size")?)?;
    let mut entries = vec![0_u8; usize::try_from((range.end - range.start) / size * 8)?];
    pagemap.read_exact_at(&mut entries, range.start / size * 8)?;

    let mut ranges: Vec<Range<u64>> = Vec::new();
    for (start, entry) in (range.start..range.end).step_by(usize::try_from(size)?).zip(entries.as_chunks::<8>().0) {
        // Bit 63 of a pagemap entry means present, bit 62 swapped.
        if u64::from_ne_bytes(*entry) >> 62 == 0 {
            continue;
        }
        match ranges.last_mut().filter(|last| last.end == start) {
            Some(last) => last.end += size,
            None => ranges.push(start..start + size),
        }
    }

    Ok(ranges)
}

fn visit_file(path: &Path, visit: ChunkVisitor<'_>) -> anyhow::Result<()> {
    let file = File::open(path)?;
    let mut offset = 0;

    // Skip holes, which are large in guest RAM.
    while let Ok(start) = lseek(&file, offset, Whence::SeekData) {
        offset = lseek(&file, start, Whence::SeekHole)?;
        visit_range(&file, u64::try_from(start)?..u64::try_from(offset)?, visit)?;
    }

    Ok(())
}

fn visit_range(file: &File, range: Range<u64>, visit: ChunkVisitor<'_>) -> io::Result<()> {
    let mut offset = range.start;
    let mut buffer = vec![0_u8; usize::try_from(range.end - offset).unwrap_or(CHUNK_SIZE).min(CHUNK_SIZE)];
    loop {
        let len = usize::try_from(range.end - offset).unwrap_or(CHUNK_SIZE).min(CHUNK_SIZE);
        let read = file.read_at(&mut buffer[..len], offset)?;
        visit(&buffer[..read]);
        if read < CHUNK_SIZE {
            return Ok(());
        }
        offset += (CHUNK_SIZE - OVERLAP) as u64;
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Seek, SeekFrom, Write};

    use super::*;

    #[test]
    fn finds_pattern_in_memory_and_unlinked_file() {
        let pattern = |first: u8| (first..first + 40).map(|byte| byte.wrapping_mul(37)).collect::<Vec<u8>>();
        let search = PatternSearcher::new(vec![pattern(1), pattern(101)]).unwrap();
        let mut file = tempfile::tempfile().unwrap();

        // Place the pattern after a hole and across a chunk boundary.
        file.seek(SeekFrom::Start(4 * CHUNK_SIZE as u64)).unwrap();
        file.write_all(&[vec![0; CHUNK_SIZE - 20], pattern(1)].concat()).unwrap();
        let pid = std::process::id();
        assert_eq!(
            search_memory(&search, pid).unwrap(),
            HashSet::from([0, 1]),
            "the searcher itself holds both patterns"
        );

        let files = open_files(pid).unwrap();
        assert_eq!(search_files(&search, &files).unwrap(), HashSet::from([0]));
    }

    #[test]
    fn finds_private_key_in_memory() {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let keys = find_private_keys(std::process::id()).unwrap();
        assert_eq!(keys.get(key.public_key_raw()).map(Vec::as_slice), Some(&key.serialized_der()[PRIVATE_SCALAR]));
    }
}
