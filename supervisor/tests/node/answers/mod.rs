//! Answers of apps and of hosts outside: whole, unchanged, and for who asked.

mod callers;
mod expect;
mod half_closed;
mod heads;
mod stale;
mod support;
mod versions;
mod words;
