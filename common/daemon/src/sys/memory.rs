//! Storage for secrets in dedicated pages that are excluded from core dumps, locked in RAM if `RLIMIT_MEMLOCK` allows,
//! and zeroed on drop.

use std::io;
use std::ops::Deref;
use std::ptr::NonNull;

use nix::libc;
use zeroize::Zeroize;

/// A secret byte string. It deliberately implements no `Debug`, `Display`, `Clone` or comparison, to prevent accidental
/// disclosure.
pub struct SecretBytes {
    pages: NonNull<u8>,
    mapped_len: usize,
    len: usize,
    locked: bool,
}

// SAFETY: this value owns the pages exclusively, and writes them only in `new` and `drop`, where it is not shared.
unsafe impl Send for SecretBytes {}
// SAFETY: shared references only read the pages.
unsafe impl Sync for SecretBytes {}

impl SecretBytes {
    /// Copies `bytes` into protected pages. The caller is responsible for zeroing the original.
    pub fn new(bytes: &[u8]) -> io::Result<Self> {
        // The kernel rounds this length up to whole pages in each call.
        let mapped_len = bytes.len().max(1);
        let protection = libc::PROT_READ | libc::PROT_WRITE;
        let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS;

        // SAFETY: an anonymous private mapping at a kernel-chosen address does not affect existing memory.
        let pages = unsafe { libc::mmap(std::ptr::null_mut(), mapped_len, protection, flags, -1, 0) };
        if pages == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }

        let pages = NonNull::new(pages.cast::<u8>()).ok_or(io::ErrorKind::OutOfMemory)?;
        // SAFETY: both calls cover exactly the new mapping. If either fails, only that protection is lost.
        let locked = unsafe {
            libc::madvise(pages.as_ptr().cast(), mapped_len, libc::MADV_DONTDUMP);
            libc::mlock(pages.as_ptr().cast(), mapped_len) == 0
        };

        // SAFETY: the mapping is writable, at least as long as `bytes`, and new, so the two do not overlap.
        unsafe { std::ptr::copy_nonoverlapping(bytes.as_ptr(), pages.as_ptr(), bytes.len()) };
        Ok(Self { pages, mapped_len, len: bytes.len(), locked })
    }

    /// Returns `true` if `mlock` succeeded, so the pages cannot be swapped out.
    pub fn is_locked(&self) -> bool {
        self.locked
    }
}

impl Deref for SecretBytes {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        // SAFETY: the first `len` bytes were written in `new`, and the mapping lives as long as `self`.
        unsafe { std::slice::from_raw_parts(self.pages.as_ptr(), self.len) }
    }
}

impl Drop for SecretBytes {
    fn drop(&mut self) {
        // SAFETY: `&mut self` guarantees exclusive access. The mapping was created by `new` with length `mapped_len`
        // and is unmapped only here.
        unsafe {
            std::slice::from_raw_parts_mut(self.pages.as_ptr(), self.mapped_len).zeroize();
            libc::munmap(self.pages.as_ptr().cast(), self.mapped_len);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn excludes_pages_from_core_dumps() {
        let secret = SecretBytes::new(b"hunter2").unwrap();
        assert_eq!(&*secret, b"hunter2");

        let maps = std::fs::read_to_string("/proc/self/smaps").unwrap();

        // Adjacent mappings with the same flags are merged, so the range may start at a lower address.
        let address = secret.pages.as_ptr() as usize;
        let contains_address = |line: &str| {
            let range = line.split(' ').next().and_then(|range| range.split_once('-'));
            let parse = |text: &str| usize::from_str_radix(text, 16).ok();
            range.and_then(|(start, end)| Some(parse(start)? <= address && address < parse(end)?)).unwrap_or(false)
        };

        let flags = maps.lines().skip_while(|line| !contains_address(line)).find(|line| line.starts_with("VmFlags:"));
        assert!(flags.is_some_and(|flags| flags.contains(" dd")), "{flags:?}");
        assert!(!secret.is_locked() || flags.is_some_and(|flags| flags.contains(" lo")), "{flags:?}");
    }

    #[test]
    fn stores_empty_and_multi_page_secrets() {
        for len in [0, 1, 4096, 4097, 20_000] {
            let bytes: Vec<u8> = (0..len).map(|n| u8::try_from(n % 251).unwrap()).collect();
            assert_eq!(&*SecretBytes::new(&bytes).unwrap(), bytes.as_slice());
        }
    }
}
