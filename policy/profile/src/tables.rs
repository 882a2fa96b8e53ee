//! Static syscall and program classifications. The always-denied syscalls are in [`nova_proto::syscalls::never`],
//! because guests enforce them too.

use nova_proto::syscalls::never::{ALWAYS_DENIED, ArgumentCondition, GUARDS};

/// Returns whether a syscall is denied regardless of profile and arguments.
pub fn is_always_denied(call: &str) -> bool {
    let is_guarded = GUARDS.iter().any(|guard| guard.call.name == call && guard.condition == ArgumentCondition::Always);
    is_guarded || ALWAYS_DENIED.iter().any(|denied| denied.name == call)
}

/// Returns whether a syscall is one of the ubiquitous ones that every proposed profile allows.
pub fn is_baseline(call: &str) -> bool {
    BASELINE_SYSCALLS.contains(&call)
}

/// Ubiquitous syscalls that grant no new access. They are allowed in the kernel during recording, and in every profile
/// proposed from one.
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

/// Syscalls that need security approval, each with the reason.
pub(super) const RISKY_SYSCALLS: [(&str, &str); 23] = [
    ("chroot", "changes path resolution, so a listed program can start with different libraries"),
    ("seccomp", "lets the app stack its own filters on top of the profile's"),
    ("personality", "can disable memory protections"),
    ("mknod", "creates device files"),
    ("mknodat", "creates device files"),
    ("name_to_handle_at", "identifies files without their paths"),
    ("fanotify_init", "monitors file access by other programs"),
    ("process_madvise", "acts on the memory of other processes"),
    ("migrate_pages", "acts on the memory of other processes"),
    ("move_pages", "acts on the memory of other processes"),
    ("memfd_create", "creates files that bypass Landlock and are executable unless vm.memfd_noexec is set"),
    ("memfd_secret", "hides memory from scans for keys"),
    ("syslog", "reads the kernel log, which contains kernel addresses"),
    ("capset", "changes the app's capabilities"),
    ("settimeofday", "changes the clock used to validate certificates"),
    ("clock_settime", "changes the clock used to validate certificates"),
    ("clock_adjtime", "changes the clock used to validate certificates"),
    ("adjtimex", "changes the clock used to validate certificates"),
    ("sethostname", "changes the host name that appears in logs"),
    ("setdomainname", "changes the domain name that appears in logs"),
    ("quotactl", "changes filesystem quotas"),
    ("quotactl_fd", "changes filesystem quotas"),
    ("vhangup", "revokes other processes' access to a terminal"),
];

/// Returns the index and mask of each argument that changes a syscall's effect. If there are any, audit records should
/// include the arguments, and proposals allow only the recorded values.
pub fn significant_args(call: &str) -> &'static [(u8, u64)] {
    match call {
        // Family; type without SOCK_CLOEXEC and SOCK_NONBLOCK; protocol.
        "socket" => &[(0, u64::MAX), (1, 0xf), (2, u64::MAX)],
        "personality" => &[(0, u64::MAX)],
        _ => &[],
    }
}

/// Shells, interpreters and tools that can run arbitrary commands. Matched against the leading letters of the file
/// name.
pub(super) const SHELLS: [&str; 86] = [
    "ash", "awk", "bash", "bun", "busybox", "crontab", "csh", "dash", "deno", "doas", "dotnet", "ed", "emacs", "env",
    "ex", "expect", "find", "fish", "flock", "gawk", "gdb", "git", "gmake", "go", "ionice", "irb", "java", "jshell",
    "ksh", "ld", "less", "lua", "luajit", "make", "mawk", "more", "nawk", "nc", "ncat", "nice", "node", "nodejs",
    "nohup", "npm", "npx", "nvim", "parallel", "perl", "php", "pip", "pwsh", "python", "rake", "rsync", "ruby",
    "runuser", "scp", "script", "sed", "setarch", "setpriv", "setsid", "sftp", "sh", "socat", "ssh", "sshpass",
    "stdbuf", "strace", "su", "sudo", "tar", "taskset", "tclsh", "time", "timeout", "toybox", "vi", "view", "vim",
    "vimdiff", "watch", "wish", "xargs", "zip", "zsh",
];

/// Directories that an app may be able to write to, so that programs in them are arbitrary.
pub(super) const WRITABLE_DIRS: [&str; 8] = ["/", "/dev", "/home", "/proc", "/run", "/tmp", "/var", "/root"];

/// Library directories, which earlier versions of `propose` put into `execute`. They contain programs too.
pub(super) const LIBRARY_DIRS: [&str; 3] = ["/lib", "/lib64", "/usr/lib"];
