//! Resolves a path as the kernel does for a thread of the app: with that thread's root, working directory, descriptor
//! table and mount namespace (`path_resolution(7)`). Components are opened one by one with `O_NOFOLLOW`, because the
//! kernel would resolve an absolute symlink or `/proc/self` for the forwarder. Only magic links are left to the kernel:
//! their target does not depend on the caller.

use std::ffi::CString;
use std::os::fd::OwnedFd;

use nova_linux::files::proc_fd_path;
use rustix::fs::{
    AtFlags, CWD, FileType, Mode, OFlags, PROC_SUPER_MAGIC, ResolveFlags, Stat, StatxFlags, fstat, fstatfs, open,
    openat, openat2, readlinkat, statx,
};
use rustix::io::Errno;

use super::permission::{is_exec_denied, status, status_field};

/// Maximum number of symlinks in one lookup, matching the kernel's limit.
const MAX_SYMLINKS: usize = 40;
/// Maximum length of a reported path, in bytes.
const MAX_PATH_LEN: usize = nova_proto::syscalls::MAX_TEXT_LEN;
/// The `dirfd` value that selects the working directory.
pub(super) const AT_FDCWD: i32 = nix::libc::AT_FDCWD;

/// The filesystem as seen by one thread.
#[derive(Debug)]
pub(super) struct ThreadFsView {
    /// The thread's directory in the forwarder's `/proc`.
    thread: OwnedFd,
    root: OwnedFd,
}

/// The target of a symlink.
enum LinkTarget {
    /// A magic link, already opened by the kernel.
    Opened(OwnedFd),
    /// An ordinary symlink.
    Path(Vec<u8>),
}

impl ThreadFsView {
    pub(super) fn for_thread(thread: u32) -> Result<Self, Errno> {
        let thread =
            open(format!("/proc/{thread}"), OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
        let root = open_at(&thread, "root", OFlags::DIRECTORY)?;
        Ok(Self { thread, root })
    }

    /// Opens one of the thread's descriptors, or its working directory for `AT_FDCWD`.
    pub(super) fn descriptor(&self, number: i32) -> Result<OwnedFd, Errno> {
        if number == AT_FDCWD {
            return open_at(&self.thread, "cwd", OFlags::empty());
        }
        open_at(&self.thread, format!("fd/{number}"), OFlags::empty()).map_err(|_| Errno::BADF)
    }

    /// Resolves `path` as the thread would and opens it with `O_PATH`. Relative paths start at `dirfd`.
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

    /// Returns the path of `file` within the thread's root. The result is empty if it has none, such as a deleted file
    /// or a memfd.
    pub(super) fn path_of(&self, file: &OwnedFd) -> Vec<u8> {
        let link_text = |file: &OwnedFd| readlinkat(CWD, proc_fd_path(file), Vec::<u8>::new()).map(CString::into_bytes);
        let Ok(path) = link_text(file) else { return Vec::new() };
        let Ok(root) = link_text(&self.root) else { return Vec::new() };
        let path = path.strip_prefix(root.strip_suffix(b"/").unwrap_or(&root)).unwrap_or_default();

        // The link text can be misleading, for example if a file name really ends in " (deleted)", so verify it.
        let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_SYMLINKS;
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let verified =
            openat2(&self.root, path, flags, Mode::empty(), resolve).and_then(|found| is_same_inode(&found, file));
        if verified == Ok(true) && path.len() <= MAX_PATH_LEN { path.to_vec() } else { Vec::new() }
    }

    /// Returns whether the thread lacks search or execute permission on `file`.
    pub(super) fn is_exec_denied(&self, file: &OwnedFd) -> bool {
        is_exec_denied(&self.thread, file)
    }

    /// Opens `name` in `dir`, provided that the thread may search the directory.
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

    /// Resolves the symlink `name` in `dir`. `link` is the symlink itself, opened with `O_PATH`.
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

        let expected = identity(&self.thread)?;
        let status = status(&self.thread)?;
        let mut levels = status_field(&status, "NStgid:")?.zip(status_field(&status, "NSpid:")?);
        let (leader, thread) = levels.find(|(leader, thread)| {
            let candidate = open_at(proc, format!("{leader}/task/{thread}"), OFlags::DIRECTORY);
            candidate.is_ok_and(|candidate| identity(&candidate).as_ref() == Some(&expected))
        })?;
        Some((leader.to_owned(), thread.to_owned()))
    }
}

fn open_at(dir: &OwnedFd, name: impl rustix::path::Arg, extra_flags: OFlags) -> Result<OwnedFd, Errno> {
    openat(dir, name, OFlags::PATH | OFlags::CLOEXEC | extra_flags, Mode::empty())
}

/// Pushes the components of `path` in reverse, so that the first is popped next.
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
    use std::io::Write;
    use std::os::fd::AsRawFd;
    use std::os::unix::fs::symlink;

    use super::*;

    fn own_view() -> ThreadFsView {
        ThreadFsView::for_thread(std::process::id()).unwrap()
    }

    fn read(file: &OwnedFd) -> String {
        fs::read_to_string(proc_fd_path(file)).unwrap()
    }

    #[test]
    fn resolves_symlinks_and_dot_dot() {
        let dir = tempfile::tempdir().unwrap();
        let real = dir.path().canonicalize().unwrap();
        fs::create_dir(real.join("a")).unwrap();
        fs::write(real.join("a/file"), "text").unwrap();
        symlink("../a/file", real.join("a/relative")).unwrap();
        symlink(real.join("a/relative"), real.join("absolute")).unwrap();
        symlink("loop", real.join("loop")).unwrap();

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

        assert_eq!(open("loop").unwrap_err(), Errno::LOOP);
        assert_eq!(open("none").unwrap_err(), Errno::NOENT);
        assert_eq!(open("a/file/x").expect_err("not a directory"), Errno::NOTDIR);

        let absolute = real.join("absolute");
        assert_eq!(view.open(AT_FDCWD, absolute.as_os_str().as_encoded_bytes(), false).unwrap_err(), Errno::LOOP);
    }

    #[test]
    fn agrees_with_kernel_in_second_thread() {
        let compare = || {
            let view = ThreadFsView::for_thread(rustix::thread::gettid().as_raw_pid().cast_unsigned()).unwrap();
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
        std::thread::spawn(compare).join().unwrap();
    }

    #[test]
    fn follows_magic_links_to_unnamed_files() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("x (deleted)");
        fs::write(&path, "deleted").unwrap();
        let file = fs::File::open(&path).unwrap();
        let link = format!("/proc/self/fd/{}", file.as_raw_fd());
        let view = own_view();
        let found = view.open(AT_FDCWD, link.as_bytes(), true).unwrap();
        assert!(view.path_of(&found).ends_with(b"/x (deleted)"), "the suffix is part of the real name");
        fs::remove_file(&path).unwrap();
        assert_eq!((read(&found).as_str(), view.path_of(&found)), ("deleted", Vec::new()));

        let memory = rustix::fs::memfd_create("x", rustix::fs::MemfdFlags::CLOEXEC).unwrap();
        fs::File::from(memory.try_clone().unwrap()).write_all(b"in memory").unwrap();
        let found = view.descriptor(memory.as_raw_fd()).unwrap();
        assert_eq!((read(&found).as_str(), view.path_of(&found)), ("in memory", Vec::new()));
        let exe = view.open(AT_FDCWD, b"/proc/self/exe", true).unwrap();
        assert!(is_same_inode(&exe, &open("/proc/self/exe", OFlags::PATH, Mode::empty()).unwrap()).unwrap());
    }
}
