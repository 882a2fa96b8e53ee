//! Fuzzes bundle loading. Verification must fail without keys, and unverified parsing must not panic.
//!
//! Each input is read as a bundle, and as text: each line is `NAME CONTENTS` and becomes one file of a bundle.
#![no_main]

use flate2::Compression;
use flate2::write::GzEncoder;
use libfuzzer_sys::fuzz_target;
use nova_bundle::{VerifyKeys, VerifyOptions, inspect};
use nova_engine::{dangerous_unverified, verify};

fuzz_target!(|data: &[u8]| {
    check(data);
    check(&bundle_from_text(data).unwrap());
});

fn check(data: &[u8]) {
    let keys = VerifyKeys::default();
    let options =
        VerifyOptions { keys: &keys, key_id: None, scope: "node-1", now: 0, stale_grace: 0, newer_than: None };
    assert!(verify(data, &options).is_err());

    let _ = inspect(data);
    if let Ok(bundle) = dangerous_unverified(data) {
        let _ = nova_engine::engine::Policy::load(bundle);
    }
}

/// Computes the tar and gzip checksums, which a fuzzer would rarely find.
fn bundle_from_text(text: &[u8]) -> std::io::Result<Vec<u8>> {
    let mut archive = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::none()));
    for line in text.split(|byte| *byte == b'\n') {
        let mut words = line.splitn(2, |byte| *byte == b' ');
        let (Some(name), Some(contents)) = (words.next(), words.next()) else { continue };
        let mut header = tar::Header::new_gnu();
        header.as_old_mut().name.iter_mut().zip(name).for_each(|(to, from)| *to = *from);
        header.set_size(contents.len() as u64);
        header.set_cksum();
        archive.append(&header, contents)?;
    }

    archive.into_inner()?.finish()
}
