//! `nova up` and `nova down`. Each service of a Compose file becomes the flags of one `nova run --detach`.

mod access;
mod approval;
mod commands;
mod document;
mod naming;
mod ownership;
mod ports;
mod project;
mod runner;
mod service;
mod sources;
#[cfg(test)]
mod tests;
mod variables;

pub(crate) use commands::{DownArgs, UpArgs, down, up};
