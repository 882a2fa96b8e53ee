//! Tests of the framing layer through its public API.

#![allow(clippy::panic, clippy::unwrap_used, reason = "tests fail by panicking")]

mod validator;
