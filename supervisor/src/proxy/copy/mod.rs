//! Carries what was permitted between two connections: bytes as they are, or HTTP messages re-made from parsed values.

mod exchange;
mod side;
mod splice;
pub(crate) mod stream;

pub use exchange::{UpgradeOutcome, ForwardRequest, forward, upgrade};
pub use side::CopySide;
pub use stream::{CopyLimits, CopyOutcome, copy_bidirectional};
