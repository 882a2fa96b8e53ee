//! The output of `cargo xtask transparency`.

use std::process::ExitCode;

use comfy_table::{ContentArrangement, Table};
use serde_json::json;

use super::rows::{self, Scope};

/// Runs the full table. `args` are `--json` and substrings that select rows.
pub(crate) fn run(args: Vec<String>) -> ExitCode {
    let (json, filters): (Vec<_>, Vec<_>) = args.into_iter().partition(|arg| arg == "--json");
    let mut rows = rows::list(Scope::Full);
    rows.retain(|row| filters.iter().all(|filter| row.name().contains(filter)));
    let results = rows::by_server(&rows).flat_map(|rows| rows::run(rows, Scope::Full));
    let results: Vec<_> = results.inspect(|(row, differences)| eprintln!("{row}: {}", summary(differences))).collect();
    let equal = results.iter().filter(|(_, differences)| differences.is_empty()).count();
    let different = results.len() - equal;

    if json.is_empty() {
        let mut table = Table::new();
        table.set_content_arrangement(ContentArrangement::Dynamic).set_width(80).set_header(["row", "result"]);
        table.add_rows(results.iter().map(|(row, differences)| [row.clone(), summary(differences)]));
        println!("{table}\n{equal} equal, {different} different");
    } else {
        let rows = results.iter().map(|(row, all)| json!({"row": row, "result": summary(all), "differences": all}));
        println!("{}", json!({"equal": equal, "different": different, "rows": rows.collect::<Vec<_>>()}));
    }

    if equal > 0 && different == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn summary(differences: &[String]) -> String {
    match differences {
        [] => "equal".to_owned(),
        [first] => first.clone(),
        [first, rest @ ..] => format!("{first} (and {} more)", rest.len()),
    }
}
