//! The dynamic loader that a program names. The kernel executes it as well, so the rules of Landlock must let it.

use std::fs::File;
use std::os::unix::fs::FileExt;

/// How files begin that have words of 64 bits, as on all our architectures.
const BEGINNING: &[u8] = b"\x7fELF\x02";
/// Length of a file's header, in bytes.
const HEADER: u64 = 64;
/// Length of a row in its table of parts, in bytes.
const ROW: u16 = 56;
/// `PT_INTERP`: the part that names the loader.
const LOADER: u32 = 3;
/// Most bytes of a table; the kernel reads no more either.
const LONGEST: u64 = 64 * 1024;

/// The path in the file; `None`: the kernel starts it without a loader, or not at all.
pub(super) fn loader(file: &File) -> Option<Vec<u8>> {
    let header = read(file, 0, HEADER).filter(|header| header.starts_with(BEGINNING))?;
    let (at, rows) = (u64::from_ne_bytes(number(&header, 32)?), u16::from_ne_bytes(number(&header, 56)?));
    let table = read(file, at, u64::from(rows) * u64::from(ROW))?;
    let row = table.chunks_exact(ROW.into()).find(|row| row.starts_with(&LOADER.to_ne_bytes()))?;
    let path = read(file, u64::from_ne_bytes(number(row, 8)?), u64::from_ne_bytes(number(row, 32)?))?;
    path.split(|byte| *byte == 0).next().filter(|path| !path.is_empty()).map(<[u8]>::to_vec)
}

fn number<const N: usize>(bytes: &[u8], at: usize) -> Option<[u8; N]> {
    bytes.get(at..)?.first_chunk().copied()
}

fn read(file: &File, at: u64, length: u64) -> Option<Vec<u8>> {
    let mut bytes = vec![0; usize::try_from(length).ok().filter(|_| length <= LONGEST)?];
    file.read_exact_at(&mut bytes, at).ok()?;
    Some(bytes)
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    /// A file with one part of this kind behind its header, and then the path.
    fn named(kind: u32, path: &[u8], length: u64) -> Option<Vec<u8>> {
        let (mut header, mut row) = (vec![0; 64], vec![0; 56]);
        header[..5].copy_from_slice(BEGINNING);
        header[32..40].copy_from_slice(&64_u64.to_ne_bytes());
        header[56..58].copy_from_slice(&1_u16.to_ne_bytes());
        row[..4].copy_from_slice(&kind.to_ne_bytes());
        row[8..16].copy_from_slice(&120_u64.to_ne_bytes());
        row[32..40].copy_from_slice(&length.to_ne_bytes());
        let mut file = tempfile::tempfile().expect("a file");
        file.write_all(&[&header[..], &row, path].concat()).expect("written");
        loader(&file)
    }

    #[test]
    fn the_loader_is_read_where_the_file_says_and_what_makes_no_sense_is_none() {
        assert_eq!(named(3, b"/ld\0rest", 8).as_deref(), Some(&b"/ld"[..]));
        assert_eq!(named(1, b"/ld\0", 4), None, "another part");
        assert_eq!(named(3, b"\0", 1), None, "no name");
        for length in [5, LONGEST + 1, u64::MAX] {
            assert_eq!(named(3, b"/ld\0", length), None, "{length} bytes are not there");
        }
        let mut script = tempfile::tempfile().expect("a file");
        script.write_all(&[b'#'; 200]).expect("written");
        assert_eq!(loader(&script), None);
    }
}
