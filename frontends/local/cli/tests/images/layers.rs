//! Flattening of layers, in memory.

use std::io::{self, Cursor, Read};

use nova_images::flatten::Tree;
use nova_testkit::oci::Layer;
use tar::EntryType;

/// Returns one line per entry of the flattened archive: `dir/`, `link -> target`, `link == file` or `file: contents`.
fn flatten(layers: impl IntoIterator<Item = Layer>) -> io::Result<Vec<String>> {
    let mut lines = Vec::new();
    for entry in tar::Archive::new(archive(layers)?.as_slice()).entries()? {
        let mut entry = entry?;
        let mut contents = String::new();
        entry.read_to_string(&mut contents)?;

        let path = entry.path()?.display().to_string();
        let target = entry.link_name()?.unwrap_or_default();
        lines.push(match entry.header().entry_type() {
            EntryType::Directory => format!("{path}/"),
            EntryType::Symlink => format!("{path} -> {}", target.display()),
            EntryType::Link => format!("{path} == {}", target.display()),
            _ => format!("{path}: {contents}"),
        });
    }

    Ok(lines)
}

fn archive(layers: impl IntoIterator<Item = Layer>) -> io::Result<Vec<u8>> {
    let mut tree = Tree::new();
    let mut output = Vec::new();
    layers.into_iter().try_for_each(|layer| tree.apply(Cursor::new(Vec::from(layer))))?;
    tree.write(&mut output).map(|()| output)
}

fn files(paths: &[&str]) -> Layer {
    paths.iter().fold(Layer::new(), |layer, path| layer.file(path, 0o644, ""))
}

#[test]
fn deletes_file_below_earlier_opaque_directory() {
    let layers = [files(&["app/.wh..wh..opq", "app/secret", "app/keep"]), files(&["app/.wh.secret"])];
    assert_eq!(flatten(layers).unwrap(), ["app/", "app/keep: "]);
}

#[test]
fn applies_whiteouts_only_to_lower_layers() {
    let layers = [files(&["a/old", "a-b", "b/old"]), files(&["a/new", "a/.wh..wh..opq", "b/new", ".wh.b"])];
    assert_eq!(flatten(layers).unwrap(), ["a/", "a/new: ", "a-b: ", "b/", "b/new: "]);
}

#[test]
fn hard_link_outlives_its_target() {
    let lower = Layer::new().file("a", 0o644, "old").hard_link("b", "./a").hard_link("c", "/a");
    assert_eq!(flatten([lower, Layer::new().file("a", 0o644, "new")]).unwrap(), ["a: new", "b: old", "c == b"]);
}

#[test]
fn keeps_paths_inside_root() {
    let links = Layer::new().symlink("absolute", "/etc").symlink("relative", "../../..");
    let escapes = files(&["../../up", "/rooted", "absolute/passwd", "relative/out"]);
    let expected = ["absolute -> /etc", "etc/", "etc/passwd: ", "out: ", "relative -> ../../..", "rooted: ", "up: "];
    assert_eq!(flatten([links, escapes]).unwrap(), expected);
}

#[test]
fn link_replaces_directory_with_its_contents() {
    assert_eq!(flatten([files(&["a/b/c"]).symlink("a", "/etc")]).unwrap(), ["a -> /etc"]);
}

#[test]
fn drops_devices_and_overlay_attributes() {
    let devices = Layer::new().entry(EntryType::Block, "vda", 0o666, "", b"").hard_link("disk", "vda");
    assert_eq!(flatten([devices]).unwrap(), [""; 0]);

    let names = ["trusted.overlay.redirect", "user.overlay.redirect", "security.selinux", "user.note"];
    let is_kept = names.map(|name| {
        let output = archive([Layer::new().xattr(name, b"/").dir("a", 0o755)]).unwrap();
        String::from_utf8_lossy(&output).contains(name)
    });
    assert_eq!(is_kept, [false, false, false, true]);
}

#[test]
fn reads_pax_records_by_length() {
    let records = b"40 SCHILY.xattr.user.a=\n13 path=evil\n\n!\n13 path=real\n15 uid=3000000\n";
    let layer = Layer::new().entry(EntryType::XHeader, "pax", 0, "", records).file("short", 0o644, "");
    let output = archive([layer]).unwrap();
    assert!(String::from_utf8_lossy(&output).contains("user.a=\n13 path=evil\n\n!\n"));

    let mut output = tar::Archive::new(output.as_slice());
    let entry = output.entries().unwrap().next().unwrap().unwrap();
    assert_eq!(*entry.path_bytes(), *b"real");
    assert_eq!(entry.header().uid().unwrap(), 3_000_000);
}

#[test]
fn masks_withheld_file_capabilities() {
    const NET_BIND_SERVICE: u32 = 1 << 10;
    const NET_RAW: u32 = 1 << 13;
    let flattened = |permitted| {
        let value = [0x0200_0001, permitted, 0, 0, 0].map(u32::to_le_bytes).concat();
        archive([Layer::new().xattr("security.capability", &value).file("ping", 0o755, "")]).unwrap()
    };

    assert_eq!(flattened(NET_BIND_SERVICE | NET_RAW), flattened(NET_BIND_SERVICE));
    assert_ne!(flattened(NET_BIND_SERVICE), flattened(0));
}

#[test]
fn rejects_malformed_layers() {
    for (layer, expected) in [
        (Layer::new().hard_link("a", "../../etc/passwd"), "not a file in the image"),
        (Layer::new().dir("a", 0o755).hard_link("a/b", "a"), "not a file in the image"),
        (Layer::new().symlink("a", "a").file("a/b", 0o644, ""), "too many symbolic links"),
        (Layer::new().symlink("a", ""), "invalid link target"),
        (files(&["a/.wh..."]), "invalid whiteout"),
        (files(&[&"n".repeat(256)]), "invalid file name"),
        (files(&[&"d/".repeat(2100)]), "too long"),
    ] {
        let error = flatten([layer]).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn rejects_truncated_layer() {
    let mut tree = Tree::new();
    tree.apply(Cursor::new(Vec::from(Layer::new().file("a", 0o644, [1; 2000]))[..1000].to_vec())).unwrap();
    assert!(tree.write(io::sink()).unwrap_err().to_string().contains("truncated"));
}

#[test]
fn bounds_metadata() {
    let large_header = Layer::new().xattr("trusted.large", &[b'x'; 100_000]).file("a", 0o644, "");
    let implied_directories = files(&[&"d/".repeat(1000)]);
    let large_file = Layer::new().file("a", 0o644, vec![0; 100_000]);
    let apply = |layer| Tree::with_limit(50_000).apply(Cursor::new(Vec::from(layer))).is_ok();
    assert_eq!([large_header, implied_directories, large_file].map(apply), [false, false, true]);
}
