//! Commands for a platform's own node agent. They need no `nova-agent run`.

pub mod guest;
pub mod spire_proxy;
