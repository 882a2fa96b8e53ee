//! The driver runs as root on every node, so it must stay small. `cargo xtask lint` checks its dependencies.

use std::fs::File;
use std::os::unix::fs::FileExt;

/// Limit on the loadable size of a test build, which is about three times that of a release build.
const MAX_LOADED_BYTES: u64 = 32 << 20;

#[test]
fn binary_stays_small() {
    let loaded = loaded_bytes(&File::open(env!("CARGO_BIN_EXE_nova-uds-csi")).unwrap());
    assert!((1 << 20..MAX_LOADED_BYTES).contains(&loaded), "{loaded} bytes");
}

/// Returns the total size of an ELF file's `PT_LOAD` segments, which excludes debug information.
fn loaded_bytes(program: &File) -> u64 {
    let read_int = |offset: u64, length: usize| {
        let mut bytes = [0; 8];
        program.read_exact_at(&mut bytes[..length], offset).unwrap();
        u64::from_le_bytes(bytes)
    };

    let table = read_int(32, 8);
    let size = read_int(54, 2);
    let count = read_int(56, 2);
    let segments = (0..count).map(|segment| table + segment * size);
    segments.filter(|segment| read_int(*segment, 4) == 1).map(|segment| read_int(segment + 32, 8)).sum()
}
