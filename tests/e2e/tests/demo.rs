//! Runs the demo, which checks its own scenes, and compares it with README.md.

use std::io::{BufRead, BufReader, Read, read_to_string};
use std::process::Stdio;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use nova_testkit::programs::{KillOnDrop, try_run};
use regex::Regex;

use crate::examples::code_blocks;
use crate::source::document;
use crate::{ordinary_user, scenario};

const MAX_LINES: usize = 70;
const MAX_COLUMNS: usize = 80;

/// Also covers `--keep`, to save another three boots.
#[test]
#[ignore = "needs root and QEMU"]
fn prints_readme_output() {
    let mut command = ordinary_user::lab("demo").unwrap();
    command.arg("--keep").stdout(Stdio::piped()).stderr(Stdio::piped());
    // The user's own proxy must not affect the external caller.
    command.env("https_proxy", "http://127.0.0.1:9");
    let mut demo = KillOnDrop(command.spawn().unwrap());

    let stdout = demo.0.stdout.take().unwrap();
    let Some(shell) = read_shell_command(demo.0.stderr.as_mut().unwrap()) else {
        panic!("the demo failed:\n{}", read_to_string(stdout).unwrap());
    };

    let call = format!("{shell} -c 'in-web curl -sS http://orders/v1/orders/7'");
    let response = try_run(ordinary_user::command("sh").args(["-c", &call])).unwrap();
    assert!(response.starts_with("orders: GET /v1/orders/7 "), "{response}");

    kill(Pid::from_raw(demo.0.id().try_into().unwrap()), Signal::SIGINT).unwrap();
    let output = read_to_string(stdout).unwrap();
    assert_eq!(demo.0.wait().unwrap().code(), Some(130));

    check_size(&output);
    check_readme_excerpt(&output);
}

#[test]
#[ignore = "variants: needs root, QEMU and SPIRE"]
fn runs_as_root_with_spire() {
    let output = try_run(scenario::lab("demo").arg("--spire")).unwrap();

    check_size(&output);
    assert!(output.contains("from spiffe://nova.test/t/shop/w/web"), "{output}");
}

#[test]
fn readme_quotes_endpoint_and_rule() {
    let blocks = code_blocks(&document("README.md"), "yaml");

    for section in ["endpoints", "rules"] {
        let block = blocks.iter().find(|block| block.starts_with(section)).expect(section);
        let file = document(&format!("tests/e2e/src/demo/{section}.yaml"));
        assert!(file.contains(block), "{section}.yaml does not contain:\n{block}");
    }
}

/// Forwards the demo's progress, and returns the two-line command that it prints once all scenes have passed.
fn read_shell_command(stderr: impl Read) -> Option<String> {
    let mut lines = BufReader::new(stderr).lines().map(Result::unwrap);
    while let Some(line) = lines.next() {
        eprintln!("{line}");

        if line.starts_with("  nsenter ") {
            return Some(format!("{line}\n{}", lines.next()?));
        }
    }

    None
}

fn check_size(output: &str) {
    assert!(output.lines().count() <= MAX_LINES, "{output}");
    assert!(output.lines().all(|line| line.chars().count() <= MAX_COLUMNS), "{output}");
}

/// Checks that the output has the README's lines in order. A line of three dots stands for omitted ones.
fn check_readme_excerpt(output: &str) {
    let blocks = code_blocks(&document("README.md"), "console");
    let [excerpt] = blocks.as_slice() else { panic!("expected one console block in README.md") };

    let output = mask_random_values(output);
    let mut rest = output.as_str();
    for part in mask_random_values(excerpt).split("...\n") {
        let Some((_, after)) = rest.split_once(part) else {
            panic!("README.md has:\n{part}\nbut the demo printed:\n{output}");
        };
        rest = after;
    }
}

/// Replaces decision IDs and the API key, which differ in each run.
fn mask_random_values(text: &str) -> String {
    Regex::new("[0-9a-f]{8,}(-[0-9a-f]+)+").unwrap().replace_all(text, "ID").into_owned()
}
