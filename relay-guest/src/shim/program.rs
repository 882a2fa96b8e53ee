//! Finds the files that `execve` or `execveat` would run: the named file and its chain of `#!` interpreters, resolved
//! as the kernel does.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};

use nix::libc::{self, c_long};
use nova_linux::files::proc_fd_path;
use nova_linux::sys::notify::Notification;
use nova_proto::syscalls::{MAX_ARGUMENT_BYTES, MAX_ARGUMENTS, MAX_FILES, MAX_TEXT_LEN, TRUNCATED, truncate_arguments};
use rustix::fs::{FileType, fstat};
use rustix::io::Errno;

use super::elf;
use super::memory::ThreadMemory;
use super::path::{AT_FDCWD, ThreadFsView};

/// Number of bytes that the kernel reads to identify a file's format.
const BINPRM_BUF_SIZE: usize = 256;
/// The execute bits for owner, group and others.
const EXECUTABLE: u32 = 0o111;

/// The resolved target of an exec, before its files are hashed.
#[derive(Debug)]
pub(super) struct ResolvedExec {
    /// The program and its interpreters. Each has its path in the app's root, and an open file if it is readable.
    pub(super) files: Vec<(Vec<u8>, Option<File>)>,
    /// The argument vector, truncated to the protocol's limits.
    pub(super) arguments: Vec<Vec<u8>>,
    /// Path of the last file's dynamic loader in the app's root, or empty if it has none.
    pub(super) loader: Vec<u8>,
}

/// The relevant arguments of `execve` or `execveat`.
struct ExecArgs {
    dir: i32,
    path: u64,
    arguments: u64,
    flags: i32,
}

/// Returns whether `call` is `execve` or `execveat`.
pub(super) fn is_exec(call: &Notification) -> bool {
    exec_args(call).is_some()
}

fn exec_args(call: &Notification) -> Option<ExecArgs> {
    let [first, second, third, _, fifth, _] = call.registers;
    match c_long::from(call.number) {
        libc::SYS_execve => Some(ExecArgs { dir: AT_FDCWD, path: first, arguments: second, flags: 0 }),
        libc::SYS_execveat => {
            Some(ExecArgs { dir: low_half(first), path: second, arguments: third, flags: low_half(fifth) })
        }
        _ => None,
    }
}

/// Truncates a register to an `int`, as the kernel does.
fn low_half(register: u64) -> i32 {
    (register as u32).cast_signed()
}

/// Resolves the target of an exec, or returns the errno that the kernel would. Blocks briefly.
pub(super) fn resolve(call: &Notification) -> Result<ResolvedExec, Errno> {
    let args = exec_args(call).ok_or(Errno::NOSYS)?;
    let mut memory = ThreadMemory::open(call.thread).map_err(|_| Errno::PERM)?;
    let path = memory.read_string(args.path, MAX_TEXT_LEN).map_err(|_| Errno::FAULT)?;
    let arguments = read_arguments(&mut memory, args.arguments).map_err(|_| Errno::FAULT)?;

    let view = ThreadFsView::for_thread(call.thread)?;
    let mut next = match path.as_slice() {
        [] if args.flags & libc::AT_EMPTY_PATH != 0 => view.descriptor(args.dir)?,
        [] => return Err(Errno::NOENT),
        path if path.len() == MAX_TEXT_LEN => return Err(Errno::NAMETOOLONG),
        path => view.open(args.dir, path, args.flags & libc::AT_SYMLINK_NOFOLLOW == 0)?,
    };

    let mut files = Vec::new();
    while files.len() < MAX_FILES {
        if view.is_exec_denied(&next) {
            return Err(Errno::ACCESS);
        }

        let file = open_program(&next)?;
        let interpreter = file.as_ref().and_then(|file| read_interpreter(file).ok().flatten());
        files.push((view.path_of(&next), file));

        match interpreter {
            Some(path) => next = view.open(AT_FDCWD, &path, true)?,
            None => {
                let loader_path = files.last().and_then(|(_, file)| elf::loader(file.as_ref()?));
                // If the loader is missing, the kernel reports the error.
                let loader = loader_path.and_then(|path| view.open(AT_FDCWD, &path, true).ok());
                let loader = loader.map(|loader| view.path_of(&loader)).unwrap_or_default();
                return Ok(ResolvedExec { files, arguments, loader });
            }
        }
    }

    Err(Errno::LOOP)
}

/// Reads the argument vector, truncated to the limits of the protocol.
fn read_arguments(memory: &mut ThreadMemory, list: u64) -> io::Result<Vec<Vec<u8>>> {
    if list == 0 {
        return Ok(Vec::new());
    }

    let pointers = memory.read_pointers(list, MAX_ARGUMENTS + 1)?;
    let read = |pointer| memory.read_string(pointer, MAX_ARGUMENT_BYTES + 1);
    let mut arguments = pointers.into_iter().map(read).collect::<io::Result<Vec<_>>>()?;
    if arguments.len() > MAX_ARGUMENTS {
        arguments.truncate(MAX_ARGUMENTS - 1);
        arguments.push(TRUNCATED.to_vec());
    }

    truncate_arguments(&mut arguments, MAX_ARGUMENT_BYTES);
    Ok(arguments)
}

/// Opens an executable for reading, returning `None` if it is unreadable. Anything the kernel would not execute is
/// never opened, since reading devices, pipes and procfs files has side effects.
fn open_program(found: &OwnedFd) -> Result<Option<File>, Errno> {
    let mode = fstat(found)?.st_mode;
    if FileType::from_raw_mode(mode) != FileType::RegularFile || mode & EXECUTABLE == 0 {
        return Err(Errno::ACCESS);
    }
    // `O_NONBLOCK`, because the app may hold a lease on the file.
    Ok(OpenOptions::new().read(true).custom_flags(libc::O_NONBLOCK).open(proc_fd_path(found)).ok())
}

/// Returns the interpreter named on the file's `#!` line.
fn read_interpreter(file: &File) -> io::Result<Option<Vec<u8>>> {
    let length = usize::try_from(file.metadata()?.size()).map_or(BINPRM_BUF_SIZE, |size| size.min(BINPRM_BUF_SIZE));
    let mut bytes = [0; BINPRM_BUF_SIZE];
    let read = file.read_at(&mut bytes[..length], 0)?;
    Ok(parse_shebang(&bytes[..read]))
}

/// Parses a `#!` line like the kernel: blanks around the name are skipped, and a name truncated by the end of the
/// buffer is rejected.
fn parse_shebang(first_bytes: &[u8]) -> Option<Vec<u8>> {
    let rest = first_bytes.strip_prefix(b"#!")?;
    let is_truncated = first_bytes.len() == BINPRM_BUF_SIZE && !rest.contains(&b'\n');
    let line = rest.split(|byte| *byte == b'\n').next()?;

    // Not `trim_ascii_start`: for the kernel, a carriage return or form feed is part of the name.
    let name = &line[line.iter().position(|byte| !matches!(byte, b' ' | b'\t'))?..];
    let end = name.iter().position(|byte| matches!(byte, b' ' | b'\t' | 0));
    if is_truncated && end.is_none() {
        return None;
    }

    Some(name[..end.unwrap_or(name.len())].to_vec()).filter(|name| !name.is_empty())
}

#[cfg(test)]
mod tests {
    use std::ffi::{CStr, CString};
    use std::os::fd::AsRawFd;

    use super::*;

    fn execve(path: &[u8], arguments: &[&[u8]]) -> Result<ResolvedExec, Errno> {
        let path = CString::new(path).unwrap();
        let arguments: Vec<CString> = arguments.iter().map(|text| CString::new(*text).unwrap()).collect();
        let list: Vec<u64> = arguments.iter().map(|text| text.as_ptr() as u64).chain([0]).collect();
        let registers = [path.as_ptr() as u64, list.as_ptr() as u64, 0, 0, 0, 0];
        let number = u32::try_from(libc::SYS_execve).unwrap();
        resolve(&Notification { id: 1, thread: std::process::id(), arch: 0, number, registers })
    }

    #[test]
    fn parses_shebang_like_kernel() {
        for (text, expected) in [
            ("#!/bin/sh\nrest", Some("/bin/sh")),
            ("#! \t/bin/sh -e x\n", Some("/bin/sh")),
            ("#!interp", Some("interp")),
            ("#!\r/bin/sh\n", Some("\r/bin/sh")),
            ("#! \x0c/bin/sh\r\n", Some("\x0c/bin/sh\r")),
            ("#!\n/bin/sh", None),
            ("# !/bin/sh\n", None),
            ("\x7fELF", None),
            ("", None),
        ] {
            let found = parse_shebang(text.as_bytes()).map(|name| String::from_utf8(name).unwrap());
            assert_eq!(found.as_deref(), expected, "{text:?}");
        }

        let long = format!("#!/{}", "x".repeat(300));
        assert_eq!(parse_shebang(&long.as_bytes()[..BINPRM_BUF_SIZE]), None, "truncated name");
    }

    #[test]
    fn resolves_interpreter_chain() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name).into_os_string().into_encoded_bytes();

        let write = |name: &str, text: String| {
            let created = OpenOptions::new().write(true).create_new(true).mode(0o755).open(dir.path().join(name));
            created.and_then(|file| file.write_all_at(text.as_bytes(), 0)).unwrap();
        };

        write("inner", "#!/bin/sh\n".into());
        write("outer", format!("#!{}/inner x\n", dir.path().display()));
        write("loop", format!("#!{}/loop\n", dir.path().display()));
        let found = execve(&path("outer"), &[b"outer", b"\xff"]).unwrap();
        let names: Vec<&[u8]> = found.files.iter().map(|(name, _)| name.as_slice()).collect();
        let shell = std::path::Path::new("/bin/sh").canonicalize().unwrap().into_os_string().into_encoded_bytes();
        assert_eq!(names, [path("outer"), path("inner"), shell]);
        assert_eq!(found.arguments, [&b"outer"[..], b"\xff"]);
        assert_eq!(execve(&path("loop"), &[]).unwrap_err(), Errno::LOOP);
    }

    #[test]
    fn honors_execveat_dirfd_and_nofollow() {
        let dir = tempfile::tempdir().unwrap();
        let real = dir.path().canonicalize().unwrap();
        std::fs::copy("/bin/true", real.join("run")).unwrap();
        std::os::unix::fs::symlink("run", real.join("link")).unwrap();

        let dir = File::open(&real).unwrap();
        let number = u32::try_from(libc::SYS_execveat).unwrap();
        let execveat = |name: &CStr, flags: i32| {
            // The kernel ignores the upper 32 bits.
            let dir = u64::from(dir.as_raw_fd().cast_unsigned()) | 1 << 40;
            let registers = [dir, name.as_ptr() as u64, 0, 0, u64::from(flags.cast_unsigned()), 0];
            resolve(&Notification { id: 1, thread: std::process::id(), arch: 0, number, registers })
        };

        let run = real.join("run").into_os_string().into_encoded_bytes();
        for name in [c"run", c"link"] {
            assert_eq!(execveat(name, 0).unwrap().files[0].0, run, "{name:?}");
        }

        assert_eq!(execveat(c"link", libc::AT_SYMLINK_NOFOLLOW).unwrap_err(), Errno::LOOP);
    }

    #[test]
    fn marks_truncated_and_omitted_arguments() {
        let long = vec![b'x'; 2 * MAX_ARGUMENT_BYTES];
        let found = execve(b"/bin/sh", &[&long, b"-c", b"id"]).unwrap().arguments;
        assert!(found[0].starts_with(b"xxx") && found[0].ends_with(TRUNCATED));
        assert_eq!(found[1..], [b"-c", b"id"]);
        assert_eq!(found.concat().len(), MAX_ARGUMENT_BYTES);
        let found = execve(b"/bin/sh", &[&b"x"[..]; MAX_ARGUMENTS + 1]).unwrap().arguments;
        assert_eq!((found.len(), found[MAX_ARGUMENTS - 1].as_slice()), (MAX_ARGUMENTS, TRUNCATED));
    }

    #[test]
    fn rejects_non_executable_paths() {
        let long = "x".repeat(5000);
        for (path, error) in [
            ("/dev/null", Errno::ACCESS),
            ("/proc/version", Errno::ACCESS),
            ("/proc/self", Errno::ACCESS),
            ("/none", Errno::NOENT),
            ("", Errno::NOENT),
            (long.as_str(), Errno::NAMETOOLONG),
        ] {
            assert_eq!(execve(path.as_bytes(), &[]).unwrap_err(), error, "{path}");
        }
    }
}
