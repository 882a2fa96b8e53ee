//! Tests for loading and reloading a credentials directory.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;

use super::*;
use crate::endpoint::table::tests::spec;

fn write(path: &Path, text: &str, mode: u32) {
    let temp = path.with_extension("new");
    fs::write(&temp, text).unwrap();
    fs::set_permissions(&temp, fs::Permissions::from_mode(mode)).unwrap();
    fs::rename(&temp, path).unwrap();
}

fn open(dir: &Path) -> Credentials {
    Credentials::open(Some(&CredentialConfig::Files { dir: dir.to_owned() })).unwrap()
}

/// Reloads and returns the error message, if any.
fn reload(credentials: &Credentials) -> String {
    credentials.reload().err().map(|error| error.to_string()).unwrap_or_default()
}

fn get(credentials: &Credentials, name: &str) -> Option<Arc<Credential>> {
    credentials.get(&spec().workload, name).ok()
}

fn text(credentials: &Credentials, name: &str) -> Option<String> {
    get(credentials, name)
        .and_then(|credential| credential.value.text().map(|text| String::from_utf8_lossy(text).into_owned()))
}

#[test]
fn skips_and_reports_unsafe_files() {
    let dir = tempfile::tempdir().unwrap();
    write(&dir.path().join("open"), "hunter2", 0o644);
    write(&dir.path().join("good"), "s3cr3t", 0o400);
    fs::create_dir(dir.path().join("subdir")).unwrap();
    nix::unistd::mkfifo(&dir.path().join("pipe"), nix::sys::stat::Mode::S_IRUSR).unwrap();
    write(&dir.path().join("Not_A_Name"), "hunter2", 0o400);
    let credentials = open(dir.path());
    assert_eq!(text(&credentials, "good").as_deref(), Some("s3cr3t"));
    assert!(["open", "subdir", "pipe", "Not_A_Name"].iter().all(|name| get(&credentials, name).is_none()));

    let warnings = reload(&credentials);
    assert!(warnings.contains("credential open: unusable") && warnings.contains("0644"), "{warnings}");
    assert!(!warnings.contains("hunter2"));
    assert!(Credentials::open(Some(&CredentialConfig::Files { dir: dir.path().join("none") })).is_err());
}

#[test]
fn version_changes_only_with_value() {
    let dir = tempfile::tempdir().unwrap();
    // Mimics a Kubernetes secret volume: symlinks through `..data`, which is swapped atomically.
    let publish = |number: u32, value: &str| {
        let data = dir.path().join(format!("..{number}"));
        fs::create_dir(&data).unwrap();
        write(&data.join("key"), value, 0o400);
        write(&data.join("same"), "same", 0o400);
        symlink(&data, dir.path().join("..new")).unwrap();
        fs::rename(dir.path().join("..new"), dir.path().join("..data")).unwrap();
    };

    publish(1, "one");
    for name in ["key", "same"] {
        symlink(format!("..data/{name}"), dir.path().join(name)).unwrap();
    }

    let credentials = open(dir.path());
    let version = |name: &str| get(&credentials, name).unwrap().version();
    let key = version("key");
    let same = version("same");
    publish(2, "two");
    assert_eq!(reload(&credentials), "");
    assert_eq!(text(&credentials, "key").as_deref(), Some("two"));
    assert!(version("key") > key && version("same") == same);

    // An invalid file keeps its previous value, while a deleted one loses it.
    publish(3, "a\nb");
    let error = reload(&credentials);
    assert_eq!(text(&credentials, "key").as_deref(), Some("two"));
    assert!(error.contains("keeping the previous value"), "{error}");

    fs::remove_file(dir.path().join("key")).unwrap();
    assert_eq!(reload(&credentials), "");
    assert!(get(&credentials, "key").is_none());
}

#[test]
fn tenant_directory_serves_only_its_tenant() {
    let dir = tempfile::tempdir().unwrap();
    for (path, value) in [("t/key", "of-t"), ("u/key", "of-u"), ("u/only", "of-u"), ("key", "flat")] {
        let path = dir.path().join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        write(&path, value, 0o400);
    }

    let credentials = open(dir.path());
    assert_eq!((text(&credentials, "key").as_deref(), text(&credentials, "only")), (Some("of-t"), None));
    assert_eq!(get(&credentials, "key").unwrap().name(), "key");

    // An overwrite in place does not change the directory's own fingerprint.
    let before = credentials.watched_files();
    let path = dir.path().join("t/key");
    fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
    fs::write(&path, "rotated").unwrap();
    assert!(credentials.watched_files() != before && reload(&credentials).is_empty());
    assert_eq!(text(&credentials, "key").as_deref(), Some("rotated"));
}
