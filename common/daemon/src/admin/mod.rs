//! The admin socket: a Unix socket that carries one JSON request or response per line.
//!
//! This module provides socket setup with access control, a server with resource limits, and a command-line client that
//! discovers and queries a daemon's instances. [`nova_proto::admin`] defines the messages.

mod call;
mod client;
mod discover;
mod query;
mod server;
mod socket;

pub use call::{CallError, call, call_async, call_with_timeout};
pub use client::{AdminClient, RenderFn, format_readiness};
pub use server::{
    MAX_CLIENTS, MAX_REQUEST_LEN, REQUEST_TIMEOUT, RequestHandler, encode_response, parse_request, serve, to_json,
};
pub use socket::{AdminSocket, AdminSocketError};
