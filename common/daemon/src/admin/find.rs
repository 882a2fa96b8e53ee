//! Where the sockets are that a command asks.

use std::fs;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

/// In a path it stands for no folder, or for any one. Never for two: below a folder of folders there may be those of guests, who
/// could put sockets of their own there.
const ANY_FOLDER: &str = "/**/";

/// The sockets that these paths lead to, each once. A path that leads to none stays, so that the command names it.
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
    let parts = path.to_str().and_then(|text| text.split_once(ANY_FOLDER));
    let Some((folder, rest)) = parts else { return vec![path.to_owned()] };
    let folder = PathBuf::from(format!("{folder}/"));
    let here = folder.join(rest);
    let entries = fs::read_dir(&folder).into_iter().flatten().flatten();
    let mut found: Vec<_> = entries.map(|entry| entry.path().join(rest)).filter(|path| is_socket(path)).collect();
    found.sort();
    if found.is_empty() || is_socket(&here) {
        found.insert(0, here);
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
    fn one_path_leads_to_the_sockets_of_all_instances_and_not_to_those_of_guests() {
        let dir = tempfile::tempdir().expect("a folder");
        let at = |path: &str| dir.path().join(path);
        let all = [at("**/admin.sock")];
        assert_eq!(sockets(&all), [at("admin.sock")], "which the command says it cannot reach");
        for folder in ["b", "a", "guests/pod-x"] {
            fs::create_dir_all(at(folder)).expect("a folder");
            UnixListener::bind(at(folder).join("admin.sock")).expect("bound");
        }
        assert_eq!(sockets(&all), [at("a/admin.sock"), at("b/admin.sock")]);
        UnixListener::bind(at("admin.sock")).expect("bound");
        assert_eq!(sockets(&all), [at("admin.sock"), at("a/admin.sock"), at("b/admin.sock")]);
        assert_eq!(sockets(&[at("b/admin.sock"), at("b/admin.sock"), at("none")]), [at("b/admin.sock"), at("none")]);
    }
}
