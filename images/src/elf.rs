//! Minimal ELF support: detects dynamically linked programs, hides sections and parses `ldd` output.

use std::ffi::CStr;

/// The start of a 64-bit little-endian file.
const MAGIC: &[u8] = b"\x7fELF\x02\x01";
/// Program header type of the interpreter segment.
const PT_INTERP: u32 = 3;

/// Returns whether a 64-bit little-endian ELF file has an interpreter. Any other input is treated as dynamic.
pub(super) fn is_dynamic(file: &[u8]) -> bool {
    has_interpreter(file).unwrap_or(true)
}

/// Extracts the absolute library paths from `ldd` output.
pub(super) fn libraries(ldd: &str) -> Vec<String> {
    let paths = ldd.lines().filter_map(|line| {
        let (names, _address) = line.split_once(" (")?;
        // On Arch Linux the loader has two paths, and the program names the first.
        names.split("=>").map(str::trim).find(|name| name.starts_with('/')).map(str::to_owned)
    });
    paths.collect()
}

/// Clears the name of a section of a 64-bit little-endian ELF file, so that a loader does not find it. Any other input
/// is left unchanged.
pub(super) fn hide_section(file: &mut [u8], name: &CStr) {
    if let Some(header) = find_section_header(file, name) {
        file[header..][..size_of::<u32>()].fill(0);
    }
}

/// Returns the offset of a section's header, which starts with `sh_name`.
fn find_section_header(file: &[u8], name: &CStr) -> Option<usize> {
    if !file.starts_with(MAGIC) {
        return None;
    }

    let table = offset_at(file, 40)?;
    let entry_size = usize::from(u16::from_le_bytes(bytes_at(file, 58)?));
    let count = usize::from(u16::from_le_bytes(bytes_at(file, 60)?));
    let names_index = usize::from(u16::from_le_bytes(bytes_at(file, 62)?));

    let names_header = file.get(table..)?.get(names_index * entry_size..)?;
    let names = file.get(offset_at(names_header, 24)?..)?;

    for index in 0..count {
        let header = table + index * entry_size;
        let name_offset = usize::try_from(u32::from_le_bytes(bytes_at(file, header)?)).ok()?;
        if names.get(name_offset..)?.starts_with(name.to_bytes_with_nul()) {
            return Some(header);
        }
    }

    None
}

fn has_interpreter(file: &[u8]) -> Option<bool> {
    if !file.starts_with(MAGIC) {
        return None;
    }

    let table = offset_at(file, 32)?;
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

fn offset_at(file: &[u8], offset: usize) -> Option<usize> {
    usize::try_from(u64::from_le_bytes(bytes_at(file, offset)?)).ok()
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
    fn hides_only_named_section() {
        let mut file = std::fs::read("/proc/self/exe").unwrap();
        assert!(find_section_header(&file, c".data").is_some());

        hide_section(&mut file, c".data");
        assert!(find_section_header(&file, c".data").is_none());
        assert!(find_section_header(&file, c".data.rel.ro").is_some());
    }

    #[test]
    fn prefers_requested_loader_path() {
        let ldd = "\t/lib64/ld-linux-x86-64.so.2 => /usr/lib64/ld-linux-x86-64.so.2 (0x7f)\n";
        assert_eq!(libraries(ldd), ["/lib64/ld-linux-x86-64.so.2"]);
    }

    #[test]
    fn lists_loader_but_not_vdso() {
        let ldd = "\tlinux-vdso.so.1 (0x7f)\n\tlibz.so.1 => /lib/x86_64-linux-gnu/libz.so.1 (0x7f)\n\t/lib64/ld-linux-x86-64.so.2 (0x7f)\n";
        assert_eq!(libraries(ldd), ["/lib/x86_64-linux-gnu/libz.so.1", "/lib64/ld-linux-x86-64.so.2"]);
    }
}
