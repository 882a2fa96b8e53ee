//! Sans-io parsers and encoders for the protocols that clients, guests and upstreams speak.

pub mod client_hello;
pub mod dns;
pub(crate) mod first_line;
pub mod headers;
pub mod mcp;
pub mod message;
pub mod opening;
pub mod preamble;
pub mod proxy_v2;
pub mod socks5;
pub mod trace_context;
