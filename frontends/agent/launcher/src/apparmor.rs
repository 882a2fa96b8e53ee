//! The launcher's part in the AppArmor profiles of `deploy/apparmor/nova-runtime`.

use std::fs::{self, File};
use std::io::Write;

const LABEL_FILE: &str = "/proc/thread-self/attr/apparmor/current";
/// The profiles under which the launcher runs.
const LAUNCHER_PROFILES: [&str; 2] = ["nova-node", "nova-jail"];

/// The label of a launcher under nova's profiles. It is opened in advance, because most jails have no `/proc`.
pub(super) struct AppArmorLabel(File);

impl AppArmorLabel {
    /// Returns `None` unless this thread runs under one of those profiles.
    pub(super) fn open() -> Option<Self> {
        let label = fs::read_to_string(LABEL_FILE).ok()?;
        let (profile, _mode) = label.split_once(' ')?;
        if !LAUNCHER_PROFILES.contains(&profile) {
            return None;
        }

        File::options().write(true).open(LABEL_FILE).ok().map(Self)
    }

    /// Enters the jailed program's profile. `exec` would do so too, but would then clear the parent-death signal.
    pub(super) fn restrict(mut self) {
        if let Err(error) = self.0.write_all(b"stack nova-restricted") {
            eprintln!("nova-agent: failed to change the AppArmor profile, so a jail may outlive its parent: {error}");
        }
    }
}
