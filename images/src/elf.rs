//! Minimal ELF support: detects dynamically linked programs and parses `ldd` output.

/// Program header type of the interpreter segment.
const PT_INTERP: u32 = 3;

/// Returns whether a 64-bit little-endian ELF file has an interpreter. Any other input is treated as dynamic.
pub(super) fn is_dynamic(file: &[u8]) -> bool {
    has_interpreter(file).unwrap_or(true)
}

/// Extracts the absolute library paths from `ldd` output.
pub(super) fn libraries(ldd: &str) -> Vec<String> {
    let paths = ldd.lines().filter_map(|line| {
        let path = line.rsplit("=>").next()?.trim();
        let (path, _) = path.split_once(" (")?;
        path.starts_with('/').then(|| path.to_owned())
    });
    paths.collect()
}

fn has_interpreter(file: &[u8]) -> Option<bool> {
    if file.get(..6)? != b"\x7fELF\x02\x01" {
        return None;
    }

    let table = u64::from_le_bytes(bytes_at(file, 32)?);
    let table = usize::try_from(table).ok()?;
    let entry_size = usize::from(u16::from_le_bytes(bytes_at(file, 54)?));
    let count = usize::from(u16::from_le_bytes(bytes_at(file, 56)?));

    for index in 0..count {
        let offset = table.checked_add(index.checked_mul(entry_size)?)?;
        let kind = u32::from_le_bytes(bytes_at(file, offset)?);
        if kind == PT_INTERP {
            return Some(true);
        }
    }

    Some(false)
}

fn bytes_at<const N: usize>(file: &[u8], offset: usize) -> Option<[u8; N]> {
    file.get(offset..)?.first_chunk().copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn treats_unparsable_files_as_dynamic() {
        assert!(is_dynamic(&std::fs::read("/proc/self/exe").unwrap()));
        assert!(is_dynamic(b"#!/bin/sh"));
        assert!(is_dynamic(b"\x7fELF\x02\x01"));
    }

    #[test]
    fn lists_loader_but_not_vdso() {
        let ldd = "\tlinux-vdso.so.1 (0x7f)\n\tlibz.so.1 => /lib/x86_64-linux-gnu/libz.so.1 (0x7f)\n\t/lib64/ld-linux-x86-64.so.2 (0x7f)\n";
        assert_eq!(libraries(ldd), ["/lib/x86_64-linux-gnu/libz.so.1", "/lib64/ld-linux-x86-64.so.2"]);
    }
}
