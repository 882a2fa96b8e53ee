//! Reads the dynamic loader path from an ELF file. The kernel executes the loader too, so the Landlock rules must allow
//! it.

use std::fs::File;
use std::os::unix::fs::FileExt;

/// ELF magic followed by `ELFCLASS64`. All supported architectures are 64-bit.
const ELF64_MAGIC: &[u8] = b"\x7fELF\x02";
/// Size of `Elf64_Ehdr`, in bytes.
const EHDR_SIZE: u64 = 64;
/// Size of `Elf64_Phdr`, in bytes.
const PHDR_SIZE: u16 = 56;
/// Type of the program header that names the loader.
const PT_INTERP: u32 = 3;
/// Maximum size of the program header table, matching the kernel's limit.
const MAX_READ_SIZE: u64 = 64 * 1024;

/// Returns the `PT_INTERP` path, or `None` if the file is static or not a valid ELF file.
pub(crate) fn loader(file: &File) -> Option<Vec<u8>> {
    let header = read_at(file, 0, EHDR_SIZE).filter(|header| header.starts_with(ELF64_MAGIC))?;
    let offset = u64::from_ne_bytes(field(&header, 32)?);
    let phdr_count = u16::from_ne_bytes(field(&header, 56)?);
    let table = read_at(file, offset, u64::from(phdr_count) * u64::from(PHDR_SIZE))?;
    let phdr = table.chunks_exact(PHDR_SIZE.into()).find(|phdr| phdr.starts_with(&PT_INTERP.to_ne_bytes()))?;
    let path = read_at(file, u64::from_ne_bytes(field(phdr, 8)?), u64::from_ne_bytes(field(phdr, 32)?))?;
    path.split(|byte| *byte == 0).next().filter(|path| !path.is_empty()).map(<[u8]>::to_vec)
}

fn field<const N: usize>(bytes: &[u8], offset: usize) -> Option<[u8; N]> {
    bytes.get(offset..)?.first_chunk().copied()
}

fn read_at(file: &File, offset: u64, length: u64) -> Option<Vec<u8>> {
    let mut bytes = vec![0; usize::try_from(length).ok().filter(|_| length <= MAX_READ_SIZE)?];
    file.read_exact_at(&mut bytes, offset).ok()?;
    Some(bytes)
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    /// Parses a file with one program header of type `kind`, followed by `path`.
    fn parse_loader(kind: u32, path: &[u8], length: u64) -> Option<Vec<u8>> {
        let mut header = [0; 64];
        let mut phdr = vec![0; 56];
        header[..5].copy_from_slice(ELF64_MAGIC);
        header[32..40].copy_from_slice(&64_u64.to_ne_bytes());
        header[56..58].copy_from_slice(&1_u16.to_ne_bytes());
        phdr[..4].copy_from_slice(&kind.to_ne_bytes());
        phdr[8..16].copy_from_slice(&120_u64.to_ne_bytes());
        phdr[32..40].copy_from_slice(&length.to_ne_bytes());
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(&[&header[..], &phdr, path].concat()).unwrap();
        loader(&file)
    }

    #[test]
    fn reads_loader_and_rejects_malformed() {
        assert_eq!(parse_loader(3, b"/ld\0rest", 8).as_deref(), Some(&b"/ld"[..]));
        assert_eq!(parse_loader(1, b"/ld\0", 4), None, "not PT_INTERP");
        assert_eq!(parse_loader(3, b"\0", 1), None, "empty path");

        for length in [5, MAX_READ_SIZE + 1, u64::MAX] {
            assert_eq!(parse_loader(3, b"/ld\0", length), None, "length {length} exceeds the file");
        }

        let mut script = tempfile::tempfile().unwrap();
        script.write_all(&[b'#'; 200]).unwrap();
        assert_eq!(loader(&script), None);
    }
}
