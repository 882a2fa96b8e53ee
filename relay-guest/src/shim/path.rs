//! Resolves a path as the kernel does for a thread of the app: with that thread's root, working directory, descriptor table and mount
//! namespace (`path_resolution(7)`). Components are opened one by one with `O_NOFOLLOW`, because the kernel would resolve an absolute
//! symlink or `/proc/self` for the forwarder. Only magic links are left to the kernel: their target does not depend on the caller.

use std::ffi::CString;
use std::os::fd::{AsRawFd, OwnedFd};

use rustix::fs::{
    AtFlags, CWD, FileType, Mode, OFlags, PROC_SUPER_MAGIC, ResolveFlags, Stat, StatxFlags, fstat, fstatfs, open,
    openat, openat2, readlinkat, statx,
};
use rustix::io::Errno;

use super::permission::{is_exec_denied, status, status_field};

/// Links in one path; the kernel's limit.
const MAX_SYMLINKS: usize = 40;
/// Longest path that has a name, in bytes.
const MAX_PATH_LEN: usize = nova_proto::syscalls::MAX_TEXT_LEN;
/// Where a path begins that is neither absolute nor given a folder.
pub(super) const AT_FDCWD: i32 = nix::libc::AT_FDCWD;

/// What a thread sees.
#[derive(Debug)]
pub(super) struct ThreadFsView {
    /// Its folder in our `/proc`.
    thread: OwnedFd,
    root: OwnedFd,
}

/// Where a link leads.
enum LinkTarget {
    /// The kernel itself opened it.
    Opened(OwnedFd),
    /// To a path.
    Path(Vec<u8>),
}

impl ThreadFsView {
    /// That of a thread.
    pub(super) fn for_thread(thread: u32) -> Result<Self, Errno> {
        let thread =
            open(format!("/proc/{thread}"), OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
        let root = open_at(&thread, "root", OFlags::DIRECTORY)?;
        Ok(Self { thread, root })
    }

    /// What a descriptor of the thread leads to, or its folder for [`CURRENT`].
    pub(super) fn descriptor(&self, number: i32) -> Result<OwnedFd, Errno> {
        if number == AT_FDCWD {
            return open_at(&self.thread, "cwd", OFlags::empty());
        }
        open_at(&self.thread, format!("fd/{number}"), OFlags::empty()).map_err(|_| Errno::BADF)
    }

    /// Opens a path that the thread names, only to look at it. `from` is where a relative one begins.
    pub(super) fn open(&self, dirfd: i32, path: &[u8], follow_last: bool) -> Result<OwnedFd, Errno> {
        let mut dir = if path.starts_with(b"/") { self.open_root()? } else { self.descriptor(dirfd)? };
        let mut components = Vec::new();
        push_components(&mut components, path);
        let mut links = 0;
        while let Some(name) = components.pop() {
            if name == b".." && is_same_inode(&dir, &self.root)? && mount_id(&dir)? == mount_id(&self.root)? {
                continue;
            }
            let next = self.lookup(&dir, &name)?;
            if FileType::from_raw_mode(fstat(&next)?.st_mode) != FileType::Symlink {
                dir = next;
                continue;
            }
            links += 1;
            if links > MAX_SYMLINKS || components.is_empty() && !follow_last {
                return Err(Errno::LOOP);
            }
            match self.resolve_link(&dir, &name, &next)? {
                LinkTarget::Opened(opened) => dir = opened,
                LinkTarget::Path(path) => {
                    if path.starts_with(b"/") {
                        dir = self.open_root()?;
                    }
                    push_components(&mut components, &path);
                }
            }
        }
        Ok(dir)
    }

    /// The path of an opened file in the thread's root; nothing if it has none there: it was deleted, or is only in memory.
    pub(super) fn path_of(&self, file: &OwnedFd) -> Vec<u8> {
        let link_text = |file: &OwnedFd| readlinkat(CWD, proc_fd_path(file), Vec::<u8>::new()).map(CString::into_bytes);
        let (Ok(path), Ok(root)) = (link_text(file), link_text(&self.root)) else { return Vec::new() };
        let path = path.strip_prefix(root.strip_suffix(b"/").unwrap_or(&root)).unwrap_or_default();
        // The kernel's text may lie, as with a file whose name really ends in " (deleted)".
        let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_SYMLINKS;
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let verified = openat2(&self.root, path, flags, Mode::empty(), resolve).and_then(|found| is_same_inode(&found, file));
        if verified == Ok(true) && path.len() <= MAX_PATH_LEN { path.to_vec() } else { Vec::new() }
    }

    /// Whether the thread may neither search nor execute it.
    pub(super) fn is_exec_denied(&self, file: &OwnedFd) -> bool {
        is_exec_denied(&self.thread, file, &proc_fd_path(file))
    }

    /// Opens a name in a folder that the thread may search.
    fn lookup(&self, dir: &OwnedFd, name: &[u8]) -> Result<OwnedFd, Errno> {
        match open_at(dir, name, OFlags::NOFOLLOW) {
            Err(Errno::NOTDIR) => Err(Errno::NOTDIR),
            _ if self.is_exec_denied(dir) => Err(Errno::ACCESS),
            found => found,
        }
    }

    fn open_root(&self) -> Result<OwnedFd, Errno> {
        open_at(&self.root, ".", OFlags::empty())
    }

    /// Where the link `name` in the folder `at` leads; `link` is itself.
    fn resolve_link(&self, dir: &OwnedFd, name: &[u8], link: &OwnedFd) -> Result<LinkTarget, Errno> {
        if fstatfs(link)?.f_type == PROC_SUPER_MAGIC {
            if matches!(name, b"self" | b"thread-self") {
                // `self` is the thread group leader, whose descriptors, root and working directory can differ from the thread's.
                let (leader, thread) = self.ids_in(dir).ok_or(Errno::NOENT)?;
                let path = if name == b"self" { leader } else { format!("{leader}/task/{thread}") };
                return Ok(LinkTarget::Path(path.into_bytes()));
            }
            let probe = openat2(dir, name, OFlags::PATH | OFlags::CLOEXEC, Mode::empty(), ResolveFlags::NO_MAGICLINKS);
            if matches!(probe, Err(Errno::LOOP)) {
                return open_at(dir, name, OFlags::empty()).map(LinkTarget::Opened);
            }
        }
        Ok(LinkTarget::Path(readlinkat(link, "", Vec::<u8>::new())?.into_bytes()))
    }

    /// Returns the thread's group id and thread id in the PID namespace that the procfs mount `proc` shows, if it is visible there.
    fn ids_in(&self, proc: &OwnedFd) -> Option<(String, String)> {
        // The innermost PID namespace and the id in it identify a thread across procfs mounts.
        let identity = |thread: &OwnedFd| {
            let namespace = fstat(open_at(thread, "ns/pid", OFlags::empty()).ok()?).ok()?.st_ino;
            Some((namespace, status_field(&status(thread)?, "NSpid:")?.last()?.to_owned()))
        };
        let (expected, status) = (identity(&self.thread)?, status(&self.thread)?);
        let mut levels = status_field(&status, "NStgid:")?.zip(status_field(&status, "NSpid:")?);
        let (leader, thread) = levels.find(|(leader, thread)| {
            let candidate = open_at(proc, format!("{leader}/task/{thread}"), OFlags::DIRECTORY);
            candidate.is_ok_and(|candidate| identity(&candidate).as_ref() == Some(&expected))
        })?;
        Some((leader.to_owned(), thread.to_owned()))
    }
}

/// Where our own `/proc` shows an opened file.
pub(super) fn proc_fd_path(file: &OwnedFd) -> String {
    format!("/proc/self/fd/{}", file.as_raw_fd())
}

fn open_at(dir: &OwnedFd, name: impl rustix::path::Arg, extra_flags: OFlags) -> Result<OwnedFd, Errno> {
    openat(dir, name, OFlags::PATH | OFlags::CLOEXEC | extra_flags, Mode::empty())
}

/// Adds the names of a path so that its first is taken next.
fn push_components(components: &mut Vec<Vec<u8>>, path: &[u8]) {
    // As for the kernel, a trailing slash requires a directory.
    if path.ends_with(b"/") {
        components.push(b".".to_vec());
    }
    let parts = path.split(|byte| *byte == b'/').filter(|name| !name.is_empty());
    components.extend(parts.rev().map(<[u8]>::to_vec));
}

/// Distinguishes the root from a bind mount of it, where `..` leads to the parent of the mount point.
fn mount_id(file: &OwnedFd) -> Result<u64, Errno> {
    Ok(statx(file, "", AtFlags::EMPTY_PATH, StatxFlags::MNT_ID)?.stx_mnt_id)
}

fn is_same_inode(a: &OwnedFd, b: &OwnedFd) -> Result<bool, Errno> {
    let id = |stat: Stat| (stat.st_dev, stat.st_ino);
    Ok(id(fstat(a)?) == id(fstat(b)?))
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::io::{Read, Write};
    use std::os::unix::fs::symlink;

    use super::*;

    fn own_view() -> ThreadFsView {
        ThreadFsView::for_thread(std::process::id()).expect("our own view")
    }

    fn read(file: &OwnedFd) -> String {
        let mut text = String::new();
        fs::File::open(proc_fd_path(file)).expect("open").read_to_string(&mut text).expect("read");
        text
    }

    #[test]
    fn resolves_symlinks_and_dot_dot() {
        let dir = tempfile::tempdir().expect("a folder");
        let real = dir.path().canonicalize().expect("a path");
        fs::create_dir(real.join("a")).expect("a folder");
        fs::write(real.join("a/file"), "text").expect("written");
        symlink("../a/file", real.join("a/relative")).expect("a link");
        symlink(real.join("a/relative"), real.join("absolute")).expect("a link");
        symlink("loop", real.join("loop")).expect("a link");
        let view = own_view();
        let open = |name: &str| view.open(AT_FDCWD, real.join(name).as_os_str().as_encoded_bytes(), true);
        for name in ["a/file", "a/../a/./file", "absolute", "/../../..//proc/self/root/proc/self/cwd/../.."] {
            let file = open(name).expect(name);
            if name.starts_with('/') {
                continue;
            }
            assert_eq!(read(&file), "text", "{name}");
            assert_eq!(view.path_of(&file), real.join("a/file").as_os_str().as_encoded_bytes(), "{name}");
        }
        assert_eq!(open("loop").expect_err("a loop"), Errno::LOOP);
        assert_eq!(open("none").expect_err("nothing"), Errno::NOENT);
        assert_eq!(open("a/file/x").expect_err("no folder"), Errno::NOTDIR);
        let absolute = real.join("absolute");
        assert_eq!(
            view.open(AT_FDCWD, absolute.as_os_str().as_encoded_bytes(), false).expect_err("a link"),
            Errno::LOOP
        );
    }

    #[test]
    fn agrees_with_kernel_in_second_thread() {
        let compare = || {
            let view = ThreadFsView::for_thread(rustix::thread::gettid().as_raw_pid().cast_unsigned()).expect("the thread's view");
            for path in [
                "/proc/self",
                "/proc/self/..",
                "/proc/self/task",
                "/proc/self/root/proc/self/fd",
                "/proc/thread-self",
                "/proc/thread-self/..",
                "/proc/thread-self/../../fd",
                "/proc/thread-self/cwd/..",
                "/proc/mounts",
                "/proc/net/..",
                "/dev/fd/..",
                "/bin/sh/",
                "/bin/sh/.",
                "/bin/sh/..",
                "/proc/self/exe/",
                "/../bin//./sh",
            ] {
                let kernel = open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty());
                match (view.open(AT_FDCWD, path.as_bytes(), true), kernel) {
                    (Ok(resolved), Ok(kernel)) => assert_eq!(is_same_inode(&resolved, &kernel), Ok(true), "{path}"),
                    (resolved, kernel) => assert_eq!(resolved.err(), kernel.err(), "{path}"),
                }
            }
        };
        std::thread::spawn(compare).join().expect("no difference");
    }

    #[test]
    fn follows_magic_links_to_unnamed_files() {
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().join("x (deleted)");
        fs::write(&path, "deleted").expect("written");
        let file = fs::File::open(&path).expect("open");
        let link = format!("/proc/self/fd/{}", file.as_raw_fd());
        let view = own_view();
        let found = view.open(AT_FDCWD, link.as_bytes(), true).expect("there");
        assert!(view.path_of(&found).ends_with(b"/x (deleted)"), "its real name");
        fs::remove_file(&path).expect("removed");
        assert_eq!((read(&found).as_str(), view.path_of(&found)), ("deleted", Vec::new()));

        let memory = rustix::fs::memfd_create("x", rustix::fs::MemfdFlags::CLOEXEC).expect("a file in memory");
        fs::File::from(memory.try_clone().expect("another")).write_all(b"in memory").expect("written");
        let found = view.descriptor(memory.as_raw_fd()).expect("there");
        assert_eq!((read(&found).as_str(), view.path_of(&found)), ("in memory", Vec::new()));
        let exe = view.open(AT_FDCWD, b"/proc/self/exe", true).expect("there");
        assert!(is_same_inode(&exe, &open("/proc/self/exe", OFlags::PATH, Mode::empty()).expect("open")).expect("compared"));
    }
}
