//! The parts that the tests which boot a machine have in common.

pub(crate) mod image;
pub(crate) mod vm;
