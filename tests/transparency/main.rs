//! Real clients call real servers, directly and through the supervisor: they must not see a difference.
//!
//! The pairs stand in `table`. Without arguments this is a test of `cargo test` with the quick half of them; `cargo xtask
//! transparency` runs all and prints a table.

#![allow(clippy::panic, reason = "a test that cannot go on fails")]

mod calls;
mod clients;
mod compare;
mod curl;
mod databases;
mod git;
mod report;
mod rows;
mod servers;
mod site;
mod stage;
mod table;
mod task;
mod tools;
mod ways;
mod web;

use std::process::ExitCode;

use report::Choice;

fn main() -> ExitCode {
    // Hundreds of calls at once, and both ends of the relays, are in this process.
    nova_harness::many_descriptors();
    let choice = Choice::from_args();
    let rows = rows::chosen(&choice);
    if choice.list {
        rows.iter().for_each(|row| println!("{}: test", row.name()));
        return ExitCode::SUCCESS;
    }
    let start = std::time::Instant::now();
    let results = rows::run(&rows, &choice);
    choice.print(&results, start.elapsed())
}
