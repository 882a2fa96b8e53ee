//! The seccomp allowlist of the daemons.
//!
//! Anything else fails with ENOSYS instead of killing the process: a newer libc then falls back to an older syscall,
//! and an omission here costs one operation rather than the node's data plane. `clone3` relies on that, since a filter
//! cannot read its flags.

use std::collections::BTreeMap;

use nix::libc;
use seccompiler::{
    BackendError, BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter,
    SeccompRule,
};
use syscalls::Sysno;

/// From `linux/prctl.h`.
const PR_GET_AUXV: i32 = 0x4155_5856;

/// Allowed with any arguments. The names cover glibc and musl on x86-64 and aarch64; each architecture skips those it lacks.
pub(super) const ALLOWED: [&str; 9] = [
    // I/O on open descriptors; `splice` copies between TCP and guests.
    "read readv pread64 write writev pwrite64 lseek close dup pipe2 splice fsync fdatasync ftruncate flock",
    // Files, within the Landlock rules. `chmod` sets the mode of our sockets.
    "open openat openat2 getdents64 unlink unlinkat rename renameat renameat2 mkdir mkdirat chmod fchmodat",
    // File metadata.
    "stat lstat fstat fstatat newfstatat statx statfs fstatfs access faccessat faccessat2 readlink readlinkat getcwd",
    // Sockets; getaddrinfo(3) uses `sendmmsg`.
    "bind listen accept4 connect shutdown getsockname getpeername getsockopt setsockopt \
     sendto recvfrom sendmsg recvmsg sendmmsg recvmmsg",
    // Memory; `mlock` holds keys, and Wasmtime's compiler needs `mprotect`, `memfd_create` and `membarrier`.
    "brk mmap mremap munmap mprotect madvise mlock munlock memfd_create membarrier",
    // Tokio; it receives signals over a socket pair.
    "epoll_create1 epoll_ctl epoll_wait epoll_pwait epoll_pwait2 eventfd2 poll ppoll socketpair",
    // Threads and signal handlers. The supervisor waits for its route helper.
    "futex set_robust_list set_tid_address rseq sched_yield sched_getaffinity exit exit_group wait4 waitid \
     rt_sigaction rt_sigprocmask rt_sigreturn sigaltstack restart_syscall",
    // Clocks where there is no vDSO, sleeping, and the timer that interrupts a blocking `close`.
    "clock_gettime clock_getres gettimeofday time nanosleep clock_nanosleep timer_create timer_settime",
    // Process and system information.
    "getpid gettid getuid geteuid getgid getegid getgroups getcpu getrandom getrlimit sysinfo uname",
];

/// Installs the filter on the calling thread. Threads spawned later inherit it.
pub(super) fn install() -> Result<(), seccompiler::Error> {
    let named = ALLOWED.iter().flat_map(|group| group.split(' ')).filter_map(|name| name.parse::<Sysno>().ok());
    let mut rules: BTreeMap<i64, _> = named.map(|call| (call.id().into(), Vec::new())).collect();
    rules.extend(conditional()?.map(|(call, rules)| (call.id().into(), rules)));

    // musl's abort(3) has no `tgkill`.
    if cfg!(target_env = "musl") {
        rules.insert(Sysno::tkill.id().into(), vec![rule(&[(1, libc::SIGABRT)])?]);
    }

    let denied = SeccompAction::Errno(libc::ENOSYS.unsigned_abs());
    let filter = SeccompFilter::new(rules, denied, SeccompAction::Allow, std::env::consts::ARCH.try_into()?)?;
    seccompiler::apply_filter(&BpfProgram::try_from(filter)?)
}

/// Returns the syscalls that are allowed if one of their rules matches.
fn conditional() -> Result<[(Sysno, Vec<SeccompRule>); 7], BackendError> {
    use libc::{
        F_ADD_SEALS, F_DUPFD, F_DUPFD_CLOEXEC, F_GETFD, F_GETFL, F_OFD_GETLK, F_OFD_SETLK, F_SETFD, F_SETFL,
        F_SETPIPE_SZ, FIOCLEX, FIONBIO, FIONREAD, TCGETS, TIOCGWINSZ, TIOCOUTQ,
    };

    let one_of = |index, values: &[i32]| -> Result<Vec<_>, _> { values.iter().map(|v| rule(&[(index, *v)])).collect() };
    let thread = u64::from(libc::CLONE_THREAD.unsigned_abs());
    let is_thread = SeccompCondition::new(0, SeccompCmpArgLen::Dword, SeccompCmpOp::MaskedEq(thread), thread)?;
    let mut families = one_of(0, &[libc::AF_UNIX, libc::AF_INET, libc::AF_INET6, libc::AF_VSOCK])?;
    families.push(rule(&[(0, libc::AF_NETLINK), (2, libc::NETLINK_ROUTE)])?);

    let mut commands = one_of(1, &[F_GETFD, F_SETFD, F_GETFL, F_SETFL, F_DUPFD, F_DUPFD_CLOEXEC, F_ADD_SEALS])?;
    // These size the pipes for `splice`, and lock the audit log.
    commands.extend(one_of(1, &[F_SETPIPE_SZ, F_OFD_SETLK, F_OFD_GETLK])?);

    // The type of these constants differs between glibc and musl.
    let requests = [FIONBIO, FIONREAD, TIOCOUTQ, FIOCLEX, TCGETS, TIOCGWINSZ, libc::SIOCGIFINDEX as _];
    Ok([
        // Threads, but no processes.
        (Sysno::clone, vec![SeccompRule::new(vec![is_thread])?]),
        // Netlink is used to query the local addresses.
        (Sysno::socket, families),
        // abort(3) signals this process. Other processes of the same user cannot be signalled.
        (Sysno::tgkill, one_of(0, &[nix::unistd::getpid().as_raw()])?),
        // Not F_SETOWN, which is another way to send signals.
        (Sysno::fcntl, commands),
        // Socket queues, isatty(3), and if_nametoindex(3) for link-local name servers.
        (Sysno::ioctl, one_of(1, &requests.map(|request| request as _))?),
        // Thread names, and the address of the vDSO for rustix.
        (Sysno::prctl, one_of(0, &[libc::PR_SET_NAME, libc::PR_GET_NAME, PR_GET_AUXV])?),
        // The limits of this process only.
        (Sysno::prlimit64, one_of(0, &[0])?),
    ])
}

/// Builds a rule that matches when each `(index, value)` argument is equal. Like the kernel, it ignores the upper 32
/// bits of an `int`.
fn rule(arguments: &[(u8, i32)]) -> Result<SeccompRule, BackendError> {
    let equals = |&(index, value): &(u8, i32)| {
        SeccompCondition::new(index, SeccompCmpArgLen::Dword, SeccompCmpOp::Eq, value.cast_unsigned().into())
    };
    SeccompRule::new(arguments.iter().map(equals).collect::<Result<_, _>>()?)
}
