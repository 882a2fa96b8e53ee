// Preloaded into supervisors under Valgrind, which does not support Landlock or seccomp(2). A supervisor refuses to
// start without them, so this library reports success for their system calls.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <sys/syscall.h>

enum { LANDLOCK_ABI = 6 };

long syscall(long number, long a, long b, long c, long d, long e, long f) {
    static long (*next)(long, ...);

    switch (number) {
    case SYS_landlock_create_ruleset:
        // Without a ruleset, the call asks for the version.
        return a ? open("/dev/null", O_RDONLY | O_CLOEXEC) : LANDLOCK_ABI;
    case SYS_landlock_add_rule:
    case SYS_landlock_restrict_self:
    case SYS_seccomp:
        return 0;
    }

    if (!next) {
        next = dlsym(RTLD_NEXT, "syscall");
    }
    return next(number, a, b, c, d, e, f);
}
