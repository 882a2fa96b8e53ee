//! Interoperability of real HTTP clients with the relay's proxy port and the supervisor.
//!
//! Each client must complete allowed requests, over both plaintext and its own TLS, and recognize a denial.

mod fixture;
mod languages;
mod libraries;
mod tools;
mod websocket;
