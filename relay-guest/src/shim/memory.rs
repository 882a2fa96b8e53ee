//! Reads the memory of a thread that is blocked in a syscall.
//!
//! Each page is read only once, so the reported arguments are consistent with each other. No read crosses a page
//! boundary, because the next page may be unmapped.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

/// Read granularity in bytes. Larger kernel pages are read in parts.
const PAGE_SIZE: u64 = 4096;

/// A thread's memory, with a cache of the pages read so far.
#[derive(Debug)]
pub(super) struct ThreadMemory {
    file: File,
    pages: BTreeMap<u64, Vec<u8>>,
}

impl ThreadMemory {
    /// Opens the memory of `thread`. Thread IDs can be reused, so the caller must check afterwards that the
    /// notification is still valid.
    pub(super) fn open(thread: u32) -> io::Result<Self> {
        Ok(Self { file: File::open(format!("/proc/{thread}/mem"))?, pages: BTreeMap::new() })
    }

    /// Reads the NUL-terminated string at `address`, truncated to `max_len` bytes.
    pub(super) fn read_string(&mut self, mut address: u64, max_len: usize) -> io::Result<Vec<u8>> {
        let mut text = Vec::new();
        while text.len() < max_len {
            let rest = self.rest_of_page(address)?;
            let part = rest.get(..max_len - text.len()).unwrap_or(rest);
            if let Some(end) = part.iter().position(|byte| *byte == 0) {
                text.extend_from_slice(&part[..end]);
                return Ok(text);
            }

            text.extend_from_slice(part);
            address = address.wrapping_add(part.len() as u64);
        }

        Ok(text)
    }

    /// Reads at most `max_len` entries of the null-terminated pointer array at `address`.
    pub(super) fn read_pointers(&mut self, address: u64, max_len: usize) -> io::Result<Vec<u64>> {
        let mut pointers = Vec::new();
        while pointers.len() < max_len {
            match self.read_u64(address.wrapping_add(8 * pointers.len() as u64))? {
                0 => break,
                pointer => pointers.push(pointer),
            }
        }

        Ok(pointers)
    }

    fn read_u64(&mut self, address: u64) -> io::Result<u64> {
        let mut bytes = [0; 8];
        for (offset, byte) in (0..).zip(&mut bytes) {
            *byte = self.rest_of_page(address.wrapping_add(offset))?.first().copied().unwrap_or_default();
        }
        Ok(u64::from_ne_bytes(bytes))
    }

    /// Returns the bytes from `address` to the end of its page. Never returns an empty slice.
    fn rest_of_page(&mut self, address: u64) -> io::Result<&[u8]> {
        let start = address - address % PAGE_SIZE;
        if let Entry::Vacant(entry) = self.pages.entry(start) {
            let mut page = vec![0; PAGE_SIZE as usize];
            let read = self.file.read_at(&mut page, start)?;
            page.truncate(read);
            entry.insert(page);
        }

        let rest = self.pages.get(&start).and_then(|page| page.get((address % PAGE_SIZE) as usize..));
        rest.filter(|rest| !rest.is_empty()).ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn own_memory() -> ThreadMemory {
        ThreadMemory::open(std::process::id()).unwrap()
    }

    #[test]
    fn reads_bounded_strings() {
        let mut long = vec![b'x'; 3 * PAGE_SIZE as usize];
        long.push(0);
        let address = long.as_ptr() as u64;
        assert_eq!(own_memory().read_string(address, usize::MAX).unwrap(), long[..long.len() - 1]);
        assert_eq!(own_memory().read_string(address, 5000).unwrap(), long[..5000]);

        let non_utf8 = b"\xff\xc3(\0rest";
        assert_eq!(own_memory().read_string(non_utf8.as_ptr() as u64, 100).unwrap(), b"\xff\xc3(");

        for unmapped in [0, 1, u64::MAX, u64::MAX - 4096] {
            assert!(own_memory().read_string(unmapped, 10).is_err(), "{unmapped:x}");
        }
    }

    #[test]
    fn caches_pages_after_first_read() {
        let mut text = *b"/usr/bin/true\0";
        let address = std::hint::black_box(text.as_mut_ptr()) as u64;
        let mut memory = own_memory();
        assert_eq!(memory.read_string(address, 100).unwrap(), b"/usr/bin/true");

        text.copy_from_slice(b"/tmp/evil/evil");
        std::hint::black_box(&mut text);
        assert_eq!(memory.read_string(address, 100).unwrap(), b"/usr/bin/true");

        let list = [address, address + 5, 0, 7];
        assert_eq!(own_memory().read_pointers(list.as_ptr() as u64, 10).unwrap(), [address, address + 5]);
        assert_eq!(own_memory().read_pointers(list.as_ptr() as u64, 1).unwrap(), [address]);
    }
}
