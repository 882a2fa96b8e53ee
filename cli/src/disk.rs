//! Free space on the file system of the state directory. Supervisors deny all calls while they cannot write their
//! audit logs, so workloads and pulls must leave some.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use nix::sys::statvfs::{Statvfs, statvfs};

use crate::home::Home;
use crate::output;

/// Size of a file that is given up if the disk fills regardless.
const MAX_RESERVE: u64 = 16 << 20;
const RESERVE: &str = "node/reserve";

/// The space on a file system, in bytes.
#[derive(Clone, Copy, Default)]
pub(crate) struct Space {
    pub(crate) free: u64,
    floor: u64,
}

impl Space {
    pub(crate) fn measure(home: &Home) -> Self {
        statvfs(home.dir()).map(Self::new).unwrap_or_default()
    }

    fn new(stat: Statvfs) -> Self {
        let free = stat.blocks_available() * stat.fragment_size();
        let total = stat.blocks() * stat.fragment_size();
        Self { free, floor: nova_images::space::floor(total) }
    }

    pub(crate) fn is_low(self) -> bool {
        self.free < self.floor
    }

    /// Returns the full size of the reserve.
    pub(crate) fn reserve(self) -> u64 {
        MAX_RESERVE.min(self.floor)
    }
}

pub(crate) fn warn_if_low(home: &Home) {
    let space = Space::measure(home);
    if space.is_low() {
        output::note(&format!(
            "nova: warning: the disk of {} is full ({} left), so calls may be denied without a record: free space with \
             `nova rm -fv`, `nova volume rm` or `nova rmi`",
            home.dir().display(),
            indicatif::HumanBytes(space.free)
        ));
    }
}

/// Fills the reserve if there is ample space, or releases half of it if there is hardly any. Returns the bytes released.
pub(crate) fn adjust_reserve(home: &Home) -> u64 {
    let space = Space::measure(home);
    let path = home.join(RESERVE);
    let size = fs::metadata(&path).map_or(0, |metadata| metadata.len());

    if size < space.reserve() && space.free > space.floor + space.reserve() {
        if let Ok(file) = open(&path) {
            let _ = nix::fcntl::posix_fallocate(file, 0, space.reserve().cast_signed());
        }
    } else if space.free < size / 4
        && let Ok(file) = open(&path)
        && file.set_len(size / 2).is_ok()
    {
        return size / 2;
    }

    0
}

fn open(path: &Path) -> io::Result<File> {
    File::options().create(true).write(true).truncate(false).open(path)
}
