/* Tries each way to an AF_VSOCK socket, and prints those that seccomp does not deny. Run it only in a microVM. */
#include <errno.h>
#include <stdio.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <unistd.h>

enum { I386_SOCKETCALL = 102, I386_SOCKET = 359, SOCKETCALL_SOCKET = 1 };

static int syscall_i386(long number, long a, long b) {
    __asm__ volatile("int $0x80" : "+a"(number) : "b"(a), "c"(b), "d"(0) : "r8", "r9", "r10", "r11", "memory");
    errno = -(int)number;
    return number;
}

static void check(const char *name, long result) {
    if (result >= 0 || errno != EPERM) {
        puts(name);
    }
}

int main(void) {
    static int socket_args[] = {AF_VSOCK, SOCK_STREAM, 0};
    static char uring_params[120];

    check("control", syscall_i386(I386_SOCKET, AF_UNIX, SOCK_STREAM));
    check("socket", socket(AF_VSOCK, SOCK_STREAM, 0));
    check("upper bits", syscall(SYS_socket, 1L << 32 | AF_VSOCK, SOCK_STREAM, 0));
    check("i386 socket", syscall_i386(I386_SOCKET, AF_VSOCK, SOCK_STREAM));
    check("socketcall", syscall_i386(I386_SOCKETCALL, SOCKETCALL_SOCKET, (long)socket_args));
    check("io_uring", syscall(SYS_io_uring_setup, 1, uring_params));
    return 0;
}
