//! Fuzzes the archives of `nova cp`. No accepted entry may name a path outside the requested one.
#![no_main]

use std::path::{Component, Path};

use libfuzzer_sys::fuzz_target;
use nova_archive::{EntryKind, for_each_entry};

fuzz_target!(|data: &[u8]| {
    let _ = for_each_entry(data, Path::new("out"), |entry, _contents| {
        assert_confined(&entry.path);
        if let EntryKind::HardLink(target) = &entry.kind {
            assert_confined(target);
        }
        Ok(())
    });
});

fn assert_confined(path: &Path) {
    assert!(path.starts_with("out"));
    assert!(path.components().all(|component| matches!(component, Component::Normal(_))));
}
