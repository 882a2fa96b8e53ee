//! TLS interception (`tls: intercept`): the supervisor terminates the app's own TLS.

mod cas;
mod downgrade;
pub(crate) mod support;
mod tunnels;
