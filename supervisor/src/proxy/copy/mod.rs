//! Forwards permitted traffic between two connections, either as raw bytes or as HTTP messages re-serialized from
//! parsed values.

mod exchange;
mod idle;
mod side;
mod splice;
pub(crate) mod stream;

pub(crate) use exchange::{Continuation, ForwardRequest, SwitchedUpstream, forward};
pub(crate) use idle::Activity;
pub(crate) use side::CopySide;
pub(crate) use stream::{CopyLimits, copy_bidirectional};
