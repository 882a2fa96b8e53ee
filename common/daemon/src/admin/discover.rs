//! Expands `--socket` arguments into admin socket paths.

use std::fs;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

/// Wildcard for zero or one directory. It never matches deeper, where guests may own directories and could plant their
/// own sockets.
const ANY_DIR: &str = "/**/";

/// Expands `paths` into a deduplicated list of sockets. A path that matches nothing is kept so that the error can name
/// it.
pub(super) fn sockets(paths: &[PathBuf]) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for socket in paths.iter().flat_map(|path| expand(path)) {
        if !found.contains(&socket) {
            found.push(socket);
        }
    }
    found
}

fn expand(path: &Path) -> Vec<PathBuf> {
    let parts = path.to_str().and_then(|text| text.split_once(ANY_DIR));
    let Some((dir, rest)) = parts else { return vec![path.to_owned()] };
    let dir = PathBuf::from(format!("{dir}/"));
    let direct = dir.join(rest);
    let entries = fs::read_dir(&dir).into_iter().flatten().flatten();
    let mut found: Vec<_> = entries.map(|entry| entry.path().join(rest)).filter(|path| is_socket(path)).collect();
    found.sort();

    if found.is_empty() || is_socket(&direct) {
        found.insert(0, direct);
    }

    found
}

fn is_socket(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|meta| meta.file_type().is_socket())
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;

    use super::*;

    #[test]
    fn expands_wildcard_one_level_only() {
        let dir = tempfile::tempdir().unwrap();
        let path_of = |path: &str| dir.path().join(path);
        let pattern = [path_of("**/admin.sock")];
        assert_eq!(sockets(&pattern), [path_of("admin.sock")], "kept for the error message");

        for dir in ["b", "a", "guests/pod-x"] {
            fs::create_dir_all(path_of(dir)).unwrap();
            UnixListener::bind(path_of(dir).join("admin.sock")).unwrap();
        }

        assert_eq!(sockets(&pattern), [path_of("a/admin.sock"), path_of("b/admin.sock")]);
        UnixListener::bind(path_of("admin.sock")).unwrap();
        assert_eq!(sockets(&pattern), [path_of("admin.sock"), path_of("a/admin.sock"), path_of("b/admin.sock")]);
        assert_eq!(
            sockets(&["b/admin.sock", "b/admin.sock", "none"].map(path_of)),
            ["b/admin.sock", "none"].map(path_of)
        );
    }
}
