//! What is decided about calls before anybody writes a profile: tables, each row with its reason. What no profile can allow is in
//! [`nova_proto::syscalls::never`], since guests refuse it too.

use nova_proto::syscalls::never::{GUARDS, ALWAYS_DENIED, ArgumentCondition};

/// Whether a call is refused whatever a profile says and whatever its registers have.
#[must_use]
pub fn is_always_denied(call: &str) -> bool {
    let is_guarded = GUARDS.iter().any(|guard| guard.call.name == call && guard.condition == ArgumentCondition::Always);
    is_guarded || ALWAYS_DENIED.iter().any(|denied| denied.name == call)
}

/// What every program does all the time and what opens nothing new: allowed in the kernel while an app is recorded, and in every
/// profile that comes of it.
pub(super) const BASELINE_SYSCALLS: [&str; 105] = [
    "access",
    "arch_prctl",
    "brk",
    "clock_getres",
    "clock_gettime",
    "clock_nanosleep",
    "clone",
    "close",
    "close_range",
    "dup",
    "dup2",
    "dup3",
    "epoll_create",
    "epoll_create1",
    "epoll_ctl",
    "epoll_pwait",
    "epoll_pwait2",
    "epoll_wait",
    "eventfd2",
    "exit",
    "exit_group",
    "faccessat",
    "faccessat2",
    "fadvise64",
    "fcntl",
    "fdatasync",
    "fstat",
    "fstatfs",
    "fsync",
    "futex",
    "get_robust_list",
    "getcpu",
    "getcwd",
    "getdents",
    "getdents64",
    "getegid",
    "geteuid",
    "getgid",
    "getgroups",
    "getpgid",
    "getpgrp",
    "getpid",
    "getppid",
    "getrandom",
    "getresgid",
    "getresuid",
    "getrlimit",
    "getrusage",
    "getsid",
    "gettid",
    "gettimeofday",
    "getuid",
    "lseek",
    "lstat",
    "madvise",
    "membarrier",
    "mmap",
    "mprotect",
    "mremap",
    "munmap",
    "nanosleep",
    "newfstatat",
    "open",
    "openat",
    "pause",
    "pipe",
    "pipe2",
    "poll",
    "ppoll",
    "pread64",
    "preadv",
    "pselect6",
    "pwrite64",
    "pwritev",
    "read",
    "readlink",
    "readlinkat",
    "readv",
    "restart_syscall",
    "rseq",
    "rt_sigaction",
    "rt_sigpending",
    "rt_sigprocmask",
    "rt_sigreturn",
    "rt_sigsuspend",
    "rt_sigtimedwait",
    "sched_getaffinity",
    "sched_yield",
    "select",
    "set_robust_list",
    "set_tid_address",
    "sigaltstack",
    "stat",
    "statfs",
    "statx",
    "sysinfo",
    "tgkill",
    "time",
    "times",
    "umask",
    "uname",
    "wait4",
    "waitid",
    "write",
    "writev",
];

/// Calls that somebody responsible for security must approve, and why.
pub(super) const RISKY_SYSCALLS: [(&str, &str); 23] = [
    ("chroot", "gives paths another meaning: a listed program then starts with other libraries"),
    ("seccomp", "lets the app put filters of its own over those of its profile"),
    ("personality", "can switch off protections of memory"),
    ("mknod", "makes device files"),
    ("mknodat", "makes device files"),
    ("name_to_handle_at", "names files without their paths"),
    ("fanotify_init", "watches what other programs open"),
    ("process_madvise", "acts on the memory of other processes"),
    ("migrate_pages", "acts on the memory of other processes"),
    ("move_pages", "acts on the memory of other processes"),
    ("memfd_create", "makes files that Landlock does not see: without vm.memfd_noexec they can be executed"),
    ("memfd_secret", "hides memory from whoever looks for keys in it"),
    ("syslog", "reads the kernel's messages, with its addresses"),
    ("capset", "changes what the app may do"),
    ("settimeofday", "changes the clock that certificates are checked with"),
    ("clock_settime", "changes the clock that certificates are checked with"),
    ("clock_adjtime", "changes the clock that certificates are checked with"),
    ("adjtimex", "changes the clock that certificates are checked with"),
    ("sethostname", "changes the machine's name in everybody's logs"),
    ("setdomainname", "changes the machine's name in everybody's logs"),
    ("quotactl", "changes limits of file systems"),
    ("quotactl_fd", "changes limits of file systems"),
    ("vhangup", "takes terminals away from others"),
];

/// Calls whose registers say what they are about, with the bits of each register that do. A recorded call is allowed as it was made.
const SIGNIFICANT_ARGS: [(&str, &[(u8, u64)]); 2] = [
    // Family; type without SOCK_CLOEXEC and SOCK_NONBLOCK; protocol.
    ("socket", &[(0, u64::MAX), (1, 0xf), (2, u64::MAX)]),
    ("personality", &[(0, u64::MAX)]),
];

/// Registers of a call that say what it is about, each with the bits that count; none: the name says enough. A log should have the
/// registers of calls that have any here.
#[must_use]
pub fn significant_args(call: &str) -> &'static [(u8, u64)] {
    SIGNIFICANT_ARGS.iter().find(|(name, _)| *name == call).map(|(_, registers)| *registers).unwrap_or_default()
}

/// Programs that run whatever they are told to, by the start of their file name up to a digit, a dot or a dash: shells, interpreters, and
/// tools that start others.
pub(super) const SHELLS: [&str; 86] = [
    "ash", "awk", "bash", "bun", "busybox", "crontab", "csh", "dash", "deno", "doas", "dotnet", "ed", "emacs", "env",
    "ex", "expect", "find", "fish", "flock", "gawk", "gdb", "git", "gmake", "go", "ionice", "irb", "java", "jshell",
    "ksh", "ld", "less", "lua", "luajit", "make", "mawk", "more", "nawk", "nc", "ncat", "nice", "node", "nodejs",
    "nohup", "npm", "npx", "nvim", "parallel", "perl", "php", "pip", "pwsh", "python", "rake", "rsync", "ruby",
    "runuser", "scp", "script", "sed", "setarch", "setpriv", "setsid", "sftp", "sh", "socat", "ssh", "sshpass",
    "stdbuf", "strace", "su", "sudo", "tar", "taskset", "tclsh", "time", "timeout", "toybox", "vi", "view", "vim",
    "vimdiff", "watch", "wish", "xargs", "zip", "zsh",
];

/// Folders in which an app may be able to write, so that what is executed there may be anything.
pub(super) const WRITABLE_DIRS: [&str; 8] = ["/", "/dev", "/home", "/proc", "/run", "/tmp", "/var", "/root"];

/// Library directories, which earlier versions of `propose` put into `execute`. They contain programs too.
pub(super) const LIBRARY_DIRS: [&str; 3] = ["/lib", "/lib64", "/usr/lib"];
