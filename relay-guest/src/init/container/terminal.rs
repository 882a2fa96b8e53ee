//! The default `TERM` and `LANG` of a process that has a terminal.
//!
//! Curses programs refuse to start without the terminal's terminfo entry, and Perl and Bash warn of a missing locale,
//! so both depend on the container's files.

use std::env::consts::ARCH;
use std::path::Path;

use nova_linux::root_dir::RootDir;
use nova_proto::container::Process;

/// Docker's value.
const BASIC_TERM: &str = "xterm";
/// The terminals that are too new for an image's terminfo database emulate this one.
const COLOR_TERM: &str = "xterm-256color";
/// A terminal without escape sequences, for which no other type can stand in.
const DUMB_TERM: &str = "dumb";
const TERMINFO_DIRS: [&str; 4] = ["/etc/terminfo", "/lib/terminfo", "/usr/lib/terminfo", "/usr/share/terminfo"];
const GLIBC_LOCALE_FILES: [&str; 2] = ["/usr/lib/locale/C.utf8/LC_CTYPE", "/usr/lib/locale/C.UTF-8/LC_CTYPE"];

pub(super) fn default_term<'a>(process: &'a Process, root: &RootDir) -> Option<&'a str> {
    match process.host_term.as_deref() {
        _ if !process.tty => None,
        Some(term) if term == DUMB_TERM || has_terminfo(root, term) => Some(term),
        Some(_) if has_terminfo(root, COLOR_TERM) => Some(COLOR_TERM),
        _ => Some(BASIC_TERM),
    }
}

pub(super) fn default_locale(process: &Process, root: &RootDir) -> Option<&'static str> {
    if !process.tty || process.host_term.is_none() {
        return None;
    }

    // musl has the locale built in.
    let has_musl = has_file(root, &format!("/lib/ld-musl-{ARCH}.so.1"));
    let has_locale = has_musl || GLIBC_LOCALE_FILES.iter().any(|path| has_file(root, path));
    has_locale.then_some("C.UTF-8")
}

fn has_terminfo(root: &RootDir, term: &str) -> bool {
    let Some(initial) = term.chars().next() else { return false };
    TERMINFO_DIRS.iter().any(|dir| has_file(root, &format!("{dir}/{initial}/{term}")))
}

fn has_file(root: &RootDir, path: &str) -> bool {
    root.open(Path::new(path)).is_ok()
}
