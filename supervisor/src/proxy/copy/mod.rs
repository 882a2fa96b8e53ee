//! Forwards permitted traffic between two connections, either as raw bytes or as HTTP messages
//! re-serialized from parsed values.

mod exchange;
mod side;
mod splice;
pub(crate) mod stream;

pub use exchange::{ForwardRequest, UpgradeOutcome, forward, upgrade};
pub use side::CopySide;
pub use stream::{CopyLimits, CopyOutcome, copy_bidirectional};
