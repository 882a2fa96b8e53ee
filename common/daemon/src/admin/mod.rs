//! The operator's socket: one JSON question a line, one answer a line.
//!
//! `socket` makes the Unix socket and says who may talk, `server` serves it within bounds. `client` is what a command does: `find` says
//! where the instances of the daemon are, `question` asks them. What can be asked is for each program to say: a question is any type that
//! serde reads, and the answer any JSON.

mod client;
mod find;
mod protocol;
mod question;
mod server;
mod socket;

pub use client::{AdminClient, RenderFn};
pub use protocol::{ErrorCode, AdminError, AdminResponse};
pub use server::{RequestHandler, REQUEST_TIMEOUT, MAX_CLIENTS, MAX_REQUEST_LEN, serve};
pub use socket::{AdminSocket, AdminSocketError};
