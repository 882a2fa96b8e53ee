//! The parts that the tests which boot a machine have in common.

pub(crate) mod image;
pub(crate) mod vm;

use std::path::Path;
use std::process::Command;

use nova_testkit::programs::try_run;

/// Adds an installation of nova to a machine's share as `nova.tar`, and lets all of its users read the share.
pub(crate) fn share_installation(installation: &Path, share: &Path) {
    try_run(Command::new("tar").arg("-cf").arg(share.join("nova.tar")).arg("-C").arg(installation).arg(".")).unwrap();
    try_run(Command::new("chmod").args(["-R", "a+rX"]).arg(share)).unwrap();
}
