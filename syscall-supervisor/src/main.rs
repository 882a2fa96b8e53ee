//! Entry point of `nova-syscall-supervisor`.

use std::process::ExitCode;

fn main() -> ExitCode {
    nova_syscall_supervisor::run()
}
