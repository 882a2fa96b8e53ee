//! The admin socket: a Unix socket that carries one JSON request or response per line.
//!
//! This module provides socket setup with access control, a server with resource limits, and a command-line client that
//! discovers and queries a daemon's instances. Each daemon defines its own requests as a serde type; a response may be
//! any JSON value.

mod client;
mod discover;
mod protocol;
mod query;
mod server;
mod socket;

pub use client::{AdminClient, RenderFn};
pub use protocol::{AdminError, AdminResponse, ErrorCode};
pub use query::send_request;
pub use server::{MAX_CLIENTS, MAX_REQUEST_LEN, REQUEST_TIMEOUT, RequestHandler, serve};
pub use socket::{AdminSocket, AdminSocketError};
