//! Emulates older kernels with seccomp, and checks that a process is confined.

use std::fs;

use nix::libc;
use seccompiler::{
    BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter, SeccompRule,
};

/// Runs `test` on a thread where Landlock appears unsupported. Child processes inherit this.
pub fn without_landlock(test: impl FnOnce() + Send) {
    with_failing_syscalls([(libc::SYS_landlock_create_ruleset, Vec::new())], libc::ENOSYS, test);
}

/// Runs `test` on a thread where `SO_PASSRIGHTS` (Linux 6.16) appears unsupported. Child processes inherit this.
pub fn without_passrights(test: impl FnOnce() + Send) {
    let option = SeccompCondition::new(2, SeccompCmpArgLen::Dword, SeccompCmpOp::Eq, 83).unwrap();
    let rules = vec![SeccompRule::new(vec![option]).unwrap()];
    with_failing_syscalls(
        [libc::SYS_setsockopt, libc::SYS_getsockopt].map(|syscall| (syscall, rules.clone())),
        libc::ENOPROTOOPT,
        test,
    );
}

/// Runs `test` on a thread where `PR_GET_AUXV` (Linux 6.4) appears unsupported. Child processes inherit this.
pub(crate) fn without_get_auxv(test: impl FnOnce() + Send) {
    const PR_GET_AUXV: u64 = 0x4155_5856;
    let option = SeccompCondition::new(0, SeccompCmpArgLen::Dword, SeccompCmpOp::Eq, PR_GET_AUXV).unwrap();
    let rules = vec![SeccompRule::new(vec![option]).unwrap()];
    with_failing_syscalls([(libc::SYS_prctl, rules)], libc::EINVAL, test);
}

/// Asserts that every thread of `pid` has a seccomp filter that it did not inherit from this thread.
pub fn assert_filtered(pid: u32) {
    let filters = |status: &str| {
        let count = status
            .lines()
            .find_map(|line| line.strip_prefix("Seccomp_filters:"))
            .expect("`Seccomp_filters` requires Linux 5.9");
        count.trim().parse::<u32>().unwrap()
    };

    let inherited = filters(&fs::read_to_string("/proc/thread-self/status").unwrap());
    let threads = fs::read_dir(format!("/proc/{pid}/task")).unwrap().flatten();
    let statuses: Vec<_> = threads.filter_map(|thread| fs::read_to_string(thread.path().join("status")).ok()).collect();
    assert!(!statuses.is_empty() && statuses.iter().all(|status| filters(status) > inherited), "{statuses:?}");
}

fn with_failing_syscalls(
    syscalls: impl IntoIterator<Item = (i64, Vec<SeccompRule>)>,
    errno: i32,
    test: impl FnOnce() + Send,
) {
    let arch = std::env::consts::ARCH.try_into().unwrap();
    let error = SeccompAction::Errno(errno.unsigned_abs());
    let filter = SeccompFilter::new(syscalls.into_iter().collect(), SeccompAction::Allow, error, arch);
    let program = BpfProgram::try_from(filter.unwrap()).unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            seccompiler::apply_filter(&program).expect("installed");
            test();
        });
    });
}
