//! The program runs as root on each node, so it has little in it: what is linked into it stands here.

use std::collections::BTreeSet;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::process::Command;

/// Packages that may be in the program, by what they are for.
const ALLOWED: [&str; 7] = [
    // Our own.
    "nova-daemon nova-proto nova-uds-csi",
    // The kernel.
    "bitflags errno libc linux-raw-sys memoffset nix rustix socket2",
    // Tasks and sockets.
    "atomic-waker bytes futures-channel futures-core futures-sink futures-task futures-util mio pin-project pin-project-lite \
     signal-hook-registry slab tokio tokio-stream tokio-util",
    // gRPC, and only its server.
    "base64 equivalent fnv h2 hashbrown http http-body http-body-util httparse httpdate hyper hyper-util indexmap itoa \
     percent-encoding prost sync_wrapper tonic tonic-prost tower tower-layer tower-service",
    // The command line, and tables for operators.
    "anstream anstyle anstyle-parse anstyle-query clap clap_builder clap_lex colorchoice comfy-table is_terminal_polyfill \
     strsim unicode-segmentation unicode-width utf8parse",
    // The log.
    "lazy_static log matchers nu-ansi-term once_cell regex-automata regex-syntax sharded-slab smallvec thread_local tracing \
     tracing-core tracing-log tracing-serde tracing-subscriber",
    // What every daemon of the project has.
    "arc-swap cfg-if ipnet memchr serde serde_core serde_json serde_spanned thiserror toml toml_datetime toml_parser toml_writer \
     winnow zeroize zmij",
];
/// Bytes that a node loads, of a program built for tests, which is three times as large as one for nodes.
const LARGEST: u64 = 32 << 20;

#[test]
fn nothing_is_linked_into_the_program_that_it_does_not_need() {
    let output = Command::new(std::env::var("CARGO").as_deref().unwrap_or("cargo"))
        .args([
            "tree",
            "--package",
            "nova-uds-csi",
            "--edges",
            "normal,no-proc-macro",
            "--prefix",
            "none",
            "--format",
            "{p}",
        ])
        .args(["--offline", "--locked"])
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .output()
        .expect("cargo runs");
    let tree = String::from_utf8(output.stdout).expect("text");
    let linked: BTreeSet<&str> = tree.lines().filter_map(|line| line.split(' ').next()).collect();
    assert!(linked.contains("tonic"), "{}", String::from_utf8_lossy(&output.stderr));
    let allowed: BTreeSet<&str> = ALLOWED.iter().flat_map(|names| names.split_whitespace()).collect();
    let more: Vec<_> = linked.difference(&allowed).collect();
    assert!(more.is_empty(), "does it need {more:?}? cargo tree --package nova-uds-csi --invert NAME says what for");
}

#[test]
fn the_program_is_small() {
    let loaded = loaded_bytes(&File::open(env!("CARGO_BIN_EXE_nova-uds-csi")).expect("the program"));
    assert!((1 << 20..LARGEST).contains(&loaded), "{loaded} bytes");
}

/// The sum of an ELF file's loadable segments. What only debuggers read is in none.
fn loaded_bytes(program: &File) -> u64 {
    let number = |at: u64, length: usize| {
        let mut bytes = [0; 8];
        program.read_exact_at(&mut bytes[..length], at).expect("an ELF file");
        u64::from_le_bytes(bytes)
    };
    let (table, size, count) = (number(32, 8), number(54, 2), number(56, 2));
    let segments = (0..count).map(|segment| table + segment * size);
    segments.filter(|segment| number(*segment, 4) == 1).map(|segment| number(segment + 32, 8)).sum()
}
