//! Transparency tests: real clients call real servers both directly and through the supervisor, and must see no
//! difference.
//!
//! `table` lists the pairs. CI runs a sample, one test per row; `--all` runs the full table, one test per server.
//! `cargo xtask transparency` prints the full table.

#![allow(clippy::panic, clippy::unwrap_used, reason = "tests fail by panicking")]

mod clients;
mod compare;
mod curl;
mod databases;
mod fixture;
mod git;
mod report;
mod requests;
mod routes;
mod rows;
mod server_env;
mod servers;
mod table;
mod task;
mod web;

use std::process::ExitCode;

use libtest_mimic::{Arguments, Trial};

use self::rows::{Row, Scope};

fn main() -> ExitCode {
    // This process holds hundreds of concurrent connections, including both ends of the relays.
    nova_testkit::raise_fd_limit();
    if std::env::args().nth(1).is_some_and(|arg| arg == "--table") {
        return report::run(std::env::args().skip(2).collect());
    }

    let mut trials = Vec::new();
    for row in rows::list(Scope::Sample) {
        trials.push(trial(row.name(), vec![row], Scope::Sample).with_kind("interop: needs both programs"));
    }

    for rows in rows::by_server(&rows::list(Scope::Full)) {
        let name = format!("all clients to {}", rows[0].server.name);
        trials.push(trial(name, rows.to_vec(), Scope::Full).with_kind("long: takes minutes"));
    }

    libtest_mimic::run(&Arguments::from_args(), trials).exit_code()
}

fn trial(name: String, rows: Vec<Row>, scope: Scope) -> Trial {
    let run = move || {
        let different = rows::run(&rows, scope).filter(|(_, differences)| !differences.is_empty());
        let lines: Vec<_> = different.map(|(row, differences)| format!("{row}: {}", differences.join("\n"))).collect();
        if lines.is_empty() { Ok(()) } else { Err(lines.join("\n").into()) }
    };
    Trial::test(name, run).with_ignored_flag(true)
}
