//! TLS interception (`tls: intercept`): the supervisor terminates the app's own TLS.

mod downgrade;
mod tunnels;
