//! Whatever the layers contain, the flattened archive can be extracted without leaving its root.

use std::collections::HashMap;
use std::io::Cursor;
use std::path::{Component, PathBuf};

use nova_images::flatten::Tree;
use tar::{Archive, EntryType, Header};

/// Reads the input as a tar archive, and as text: `|` separates layers, and each line is `TYPE PATH DATA`.
pub fn check(data: &[u8]) {
    check_layers([data.to_owned()]);
    check_layers(data.split(|byte| *byte == b'|').map(layer_from_text));
}

/// Computes the checksums, which a fuzzer would rarely find. `DATA` is both the link target and the contents.
fn layer_from_text(text: &[u8]) -> Vec<u8> {
    let mut layer = Vec::new();
    for line in text.split(|byte| *byte == b'\n') {
        let mut words = line.splitn(3, |byte| *byte == b' ');
        let (Some(&[kind]), Some(path), data) = (words.next(), words.next(), words.next().unwrap_or_default()) else {
            continue;
        };

        let mut header = Header::new_gnu();
        let fields = header.as_old_mut();
        fields.name.iter_mut().zip(path).chain(fields.linkname.iter_mut().zip(data)).for_each(|(to, from)| *to = *from);
        header.set_entry_type(EntryType::new(kind));
        header.set_size(data.len() as u64);
        header.set_cksum();
        layer.extend(header.as_bytes().iter().chain(data));
        layer.resize(layer.len().next_multiple_of(512), 0);
    }

    layer
}

#[expect(clippy::unwrap_used, reason = "a panic reports the finding")]
fn check_layers(layers: impl IntoIterator<Item = Vec<u8>>) {
    let mut tree = Tree::with_limit(1 << 20);
    let mut output = Vec::new();
    let applied = layers.into_iter().try_for_each(|layer| tree.apply(Cursor::new(layer)));
    if applied.and_then(|()| tree.write(&mut output)).is_err() {
        return;
    }

    let mut kinds = HashMap::from([(PathBuf::new(), EntryType::Directory)]);
    for entry in Archive::new(output.as_slice()).entries().unwrap().map(Result::unwrap) {
        let path = entry.path().unwrap().into_owned();
        let kind = entry.header().entry_type();
        assert!(path.components().all(|component| matches!(component, Component::Normal(_))), "{path:?}");
        assert!(kinds[path.parent().unwrap()].is_dir(), "{path:?}");
        assert!(!kind.is_block_special() && !kind.is_character_special());
        assert!(!kind.is_hard_link() || !kinds[entry.link_name().unwrap().unwrap().as_ref()].is_dir());
        assert!(kinds.insert(path, kind).is_none());
    }
}
