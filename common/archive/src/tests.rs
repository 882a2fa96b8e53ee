use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};
use std::{fs, io};

use nova_testkit::oci::Layer;
use tar::EntryType;

use super::*;

/// A destination that has the file `secret`, and the directory `out` that is being copied.
struct Fixture(tempfile::TempDir);

impl Fixture {
    fn new() -> Self {
        let fixture = Self(tempfile::tempdir().unwrap());
        fs::write(fixture.path("secret"), "old").unwrap();
        fs::create_dir(fixture.path("out")).unwrap();
        fixture
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().canonicalize().unwrap().join(name)
    }

    fn extract(&self, archive: impl Into<Vec<u8>>) -> io::Result<Skipped> {
        let destination = Destination::Host { check_space };
        let result = extract(&archive.into()[..], Path::new("out"), &self.path(""), destination);

        assert_eq!(fs::read(self.path("secret")).unwrap(), b"old");
        assert_eq!(fs::read_dir(self.path("")).unwrap().count(), 2);
        result
    }
}

fn check_space(_dir: &Path, bytes: u64) -> io::Result<()> {
    if bytes > 4096 { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
}

#[test]
fn copies_links_and_long_names() {
    let from = Fixture::new();
    let long_name = "n".repeat(200);
    fs::hard_link(from.path("secret"), from.path(&long_name)).unwrap();
    symlink(&long_name, from.path("link")).unwrap();

    let mut archive = Vec::new();
    let source = Source { path: &from.path(""), name: Path::new("out"), excluded: Some(&from.path("out")) };
    pack(&source, &mut archive).unwrap();

    let to = Fixture::new();
    assert_eq!(to.extract(archive).unwrap().count, 0);
    assert_eq!(fs::read(to.path("out/link")).unwrap(), b"old");
    assert_eq!(to.path("out/secret").metadata().unwrap().nlink(), 2);
    assert!(!to.path("out/out").exists());
}

#[test]
fn rejects_unrequested_entries() {
    let fixture = Fixture::new();
    for path in ["secret", "out/../secret", "outer", ".", fixture.path("secret").to_str().unwrap(), "\x1b[2J"] {
        let error = fixture.extract(Layer::new().file(path, 0o644, "new")).unwrap_err();
        assert!(!error.to_string().contains('\x1b'));
    }
}

#[test]
fn never_writes_through_symlinks() {
    let fixture = Fixture::new();
    symlink("..", fixture.path("out/up")).unwrap();
    symlink("../secret", fixture.path("out/file")).unwrap();

    fixture.extract(Layer::new().file("out/up/secret", 0o644, "new")).unwrap_err();
    fixture.extract(Layer::new().file("out/file", 0o644, "new")).unwrap();
}

#[test]
fn skips_outward_symlinks() {
    let fixture = Fixture::new();
    assert_eq!(fixture.extract(Layer::new().symlink("out/a/up", "..")).unwrap().count, 0);

    for (link, target) in [("out/x", "/etc"), ("out/x", "../secret"), ("out/x", "a/up/.."), ("out", "secret")] {
        assert_eq!(fixture.extract(Layer::new().symlink(link, target)).unwrap().count, 1, "{target}");
        assert!(!fixture.path(link).is_symlink());
    }
}

#[test]
fn links_only_extracted_files() {
    let fixture = Fixture::new();
    fs::write(fixture.path("out/earlier"), "").unwrap();

    for target in ["secret", "out/../secret", "out/earlier", "out/a/up"] {
        fixture.extract(Layer::new().symlink("out/a/up", "..").hard_link("out/x", target)).unwrap_err();
        assert_eq!(fs::read_dir(fixture.path("out")).unwrap().count(), 2);
    }
}

#[test]
fn drops_devices_and_setuid_bits() {
    let fixture = Fixture::new();
    let archive = Layer::new().entry(EntryType::Char, "out/device", 0o666, "", b"").file("out/sh", 0o6700, "");

    assert_eq!(fixture.extract(archive).unwrap().first, Some("out/device".into()));
    assert_eq!(fixture.path("out/sh").metadata().unwrap().mode() & 0o7777, 0o700);
}

#[test]
fn failure_keeps_old_file() {
    let fixture = Fixture::new();
    fs::write(fixture.path("out/file"), "old").unwrap();

    let archive = Vec::from(Layer::new().file("out/file", 0o644, [1; 4000]));
    assert_eq!(fixture.extract(&archive[..1024]).unwrap_err().kind(), io::ErrorKind::UnexpectedEof);

    let too_large = Layer::new().file("out/file", 0o644, [1; 5000]);
    assert_eq!(fixture.extract(too_large).unwrap_err().kind(), io::ErrorKind::StorageFull);
    assert_eq!(fs::read(fixture.path("out/file")).unwrap(), b"old");
}

#[test]
fn bounds_header_size() {
    let archive = Layer::new().xattr("user.a", &vec![b'a'; 2 << 20]).file("out/file", 0o644, "");
    assert!(Fixture::new().extract(archive).unwrap_err().to_string().contains("too large"));
}

#[test]
fn rewrite_rejects_path_through_symlink() {
    let with_link = || Layer::new().symlink("out/link", "/home");
    let is_accepted = |archive: Layer| rewrite(&Vec::from(archive)[..], Path::new("out"), io::sink()).is_ok();

    assert!(is_accepted(with_link().hard_link("out/copy", "out/link").file("out/linked", 0o644, "")));
    assert!(!is_accepted(with_link().file("out/./link/a/b", 0o644, "")));
    assert!(!is_accepted(with_link().file("out/link", 0o644, "")));
    assert!(!is_accepted(with_link().hard_link("out/key", "out/link/key")));
    assert!(!is_accepted(with_link().hard_link("out/copy", "out/link").file("out/copy/a", 0o644, "")));
}
