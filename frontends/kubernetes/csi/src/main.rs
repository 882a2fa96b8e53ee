//! Entry point of the `nova-uds-csi` driver.

use std::process::ExitCode;

fn main() -> ExitCode {
    nova_uds_csi::run()
}
