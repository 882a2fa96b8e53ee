//! The tar archives of `nova cp`. The guest and the host use the same code.
//!
//! On the host, both the archive and the directories may be a guest's. So names are validated in one place, files are
//! reached through directory descriptors, and `tar`'s own unpacking is not used.

mod entry;
mod extract;
mod pack;
#[cfg(test)]
mod tests;

pub use self::entry::{Entry, EntryKind, Owner, for_each_entry, rewrite};
pub use self::extract::{Destination, Skipped, extract};
pub use self::pack::{Source, pack};
