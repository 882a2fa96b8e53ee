//! The real program: asked as an API server asks, and asking one that the test plays. And the files of `deploy/kubernetes`.
#![allow(clippy::panic, reason = "a test that cannot go on fails")]

mod fake_api;
mod manifests;
mod pods;
mod policies;
mod support;
mod watch;
mod webhook;
