//! Rules that say `tls: intercept`: the supervisor answers the app's own TLS.

mod changes;
mod tunnels;
