//! Writer for `newc` cpio archives, the initramfs format. The kernel unpacks concatenated archives, so a per-pod
//! segment can be appended to the base image.

use std::collections::BTreeMap;
use std::io::{self, Write};

const DIRECTORY: u32 = 0o040_000;
const FILE: u32 = 0o100_000;
const LINK: u32 = 0o120_000;
const CHARACTER_DEVICE: u32 = 0o020_000;
const TRAILER: &str = "TRAILER!!!";
/// Archive padding in bytes, matching cpio(1). The kernel accepts any multiple of four.
const BLOCK_SIZE: usize = 512;

/// An in-memory cpio archive.
///
/// Paths have no leading slash, and parent directories are created implicitly. Entries are written in path order
/// without timestamps, so the output is reproducible.
#[derive(Debug, Default)]
pub struct Archive {
    entries: BTreeMap<String, Entry>,
}

#[derive(Debug, Default)]
struct Entry {
    mode: u32,
    device: (u32, u32),
    data: Vec<u8>,
}

impl Archive {
    pub fn dir(&mut self, path: &str, mode: u32) {
        self.add(path, Entry { mode: DIRECTORY | mode, ..Entry::default() });
    }

    /// Adds a file owned by root.
    pub fn file(&mut self, path: &str, mode: u32, data: impl Into<Vec<u8>>) {
        self.add(path, Entry { mode: FILE | mode, device: (0, 0), data: data.into() });
    }

    pub fn link(&mut self, path: &str, target: &str) {
        self.add(path, Entry { mode: LINK | 0o777, device: (0, 0), data: target.into() });
    }

    pub fn character_device(&mut self, path: &str, mode: u32, major: u32, minor: u32) {
        self.add(path, Entry { mode: CHARACTER_DEVICE | mode, device: (major, minor), data: Vec::new() });
    }

    pub fn contains(&self, path: &str) -> bool {
        self.entries.contains_key(path)
    }

    /// Writes the archive to `out`.
    ///
    /// # Errors
    /// Fails if `out` fails or an entry exceeds the format's 4 GiB limit.
    pub fn write(&self, out: &mut impl Write) -> io::Result<()> {
        let mut written = 0;
        for (index, (path, entry)) in self.entries.iter().enumerate() {
            written += write_entry(out, index + 1, path, entry)?;
        }

        written += write_entry(out, 0, TRAILER, &Entry::default())?;
        pad(out, written, BLOCK_SIZE)?;
        Ok(())
    }

    fn add(&mut self, path: &str, entry: Entry) {
        for (slash, _) in path.match_indices('/') {
            let parent = path.get(..slash).unwrap_or_default();
            let dir = Entry { mode: DIRECTORY | 0o755, ..Entry::default() };
            self.entries.entry(parent.to_owned()).or_insert(dir);
        }
        self.entries.insert(path.to_owned(), entry);
    }
}

/// Writes the header, name and data with four-byte padding, and returns the number of bytes written.
fn write_entry(out: &mut impl Write, inode: usize, path: &str, entry: &Entry) -> io::Result<usize> {
    let too_large = |_| io::Error::new(io::ErrorKind::FileTooLarge, format!("{path} is too large for an initramfs"));
    let size = u32::try_from(entry.data.len()).map_err(too_large)?;
    let inode = u32::try_from(inode).map_err(too_large)?;
    let name_size = u32::try_from(path.len() + 1).map_err(too_large)?;
    let links = if entry.mode & DIRECTORY == DIRECTORY { 2 } else { 1 };
    let (major, minor) = entry.device;

    // ino mode uid gid nlink mtime filesize devmajor devminor rdevmajor rdevminor namesize check
    let fields = [inode, entry.mode, 0, 0, links, 0, size, 0, 0, major, minor, name_size, 0];
    let fields: String = fields.map(|field| format!("{field:08x}")).concat();
    let header = format!("070701{fields}{path}\0");

    out.write_all(header.as_bytes())?;
    let header_padding = pad(out, header.len(), 4)?;
    out.write_all(&entry.data)?;
    let data_padding = pad(out, entry.data.len(), 4)?;

    Ok(header.len() + header_padding + entry.data.len() + data_padding)
}

fn pad(out: &mut impl Write, written: usize, alignment: usize) -> io::Result<usize> {
    let padding = written.next_multiple_of(alignment) - written;
    out.write_all(&vec![0; padding])?;
    Ok(padding)
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use super::*;

    fn archive() -> Vec<u8> {
        let mut archive = Archive::default();
        archive.file("nova/deep/guest.json", 0o600, *b"{}\n");
        archive.dir("tmp", 0o1777);
        archive.link("bin/sh", "busybox");
        archive.character_device("dev/console", 0o600, 5, 1);
        let mut bytes = Vec::new();
        archive.write(&mut bytes).unwrap();
        bytes
    }

    #[test]
    fn output_is_padded_and_reproducible() {
        let bytes = archive();
        assert_eq!(bytes.len() % BLOCK_SIZE, 0);
        assert_eq!(bytes, archive());
    }

    #[test]
    #[ignore = "needs interop tools (busybox)"]
    fn busybox_lists_entries_and_parents() {
        let mut child = Command::new("busybox")
            .args(["cpio", "-tv"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .expect("this test requires busybox: install busybox-static");

        child.stdin.take().unwrap().write_all(&archive()).unwrap();
        let output = child.wait_with_output().unwrap();
        let listing = String::from_utf8_lossy(&output.stdout).into_owned();
        assert!(output.status.success(), "{listing}");

        for expected in
            ["-rw-------", "nova/deep/guest.json", "drwxrwxrwt", "bin/sh -> busybox", "crw-------", "nova/deep"]
        {
            assert!(listing.contains(expected), "{expected} is missing in\n{listing}");
        }
    }
}
