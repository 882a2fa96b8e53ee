//! Transparency tests: real clients call real servers both directly and through the supervisor, and must see no
//! difference.
//!
//! `table` lists the pairs. CI runs a sample, one test per row; `--all` runs the full table, one test per server.
//! `cargo xtask transparency` prints the full table.

mod compare;
pub(crate) mod report;
mod requests;
mod rows;
mod table;

use libtest_mimic::Trial;

use self::rows::{Row, Scope};
use crate::trial::{INTEROP, LONG};

pub(crate) fn trials() -> Vec<Trial> {
    let mut trials = Vec::new();
    for row in rows::list(Scope::Sample) {
        trials.push(trial(row.name(), vec![row], Scope::Sample).with_kind(INTEROP));
    }

    for rows in rows::by_server(&rows::list(Scope::Full)) {
        let name = format!("all clients to {}", rows[0].server.name);
        trials.push(trial(name, rows.to_vec(), Scope::Full).with_kind(LONG));
    }

    trials
}

fn trial(name: String, rows: Vec<Row>, scope: Scope) -> Trial {
    let run = move || {
        let different = rows::run(&rows, scope).filter(|(_, differences)| !differences.is_empty());
        let lines: Vec<_> = different.map(|(row, differences)| format!("{row}: {}", differences.join("\n"))).collect();
        if lines.is_empty() { Ok(()) } else { Err(lines.join("\n").into()) }
    };
    Trial::test(format!("transparency::{name}"), run).with_ignored_flag(true)
}
