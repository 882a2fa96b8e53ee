//! `nova-uds-csi`: see the library.

use std::process::ExitCode;

fn main() -> ExitCode {
    nova_uds_csi::run()
}
