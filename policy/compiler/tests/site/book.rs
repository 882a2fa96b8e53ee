//! The book's examples of site modules and of `opa build`.

use std::path::Path;
use std::process::Command;
use std::{env, fs};

use nova_engine::input::Input;
use nova_testkit::programs::{installed, try_run};

use crate::cli_support::{assert_rejected, assert_success, fixture, run};

const GUIDE: &str = include_str!("../../../../docs/node/policy.md");
const REFERENCE: &str = include_str!("../../../../docs/reference/rego.md");

/// Returns the code blocks of the section with this heading, without their languages.
fn code_blocks<'a>(page: &'a str, heading: &str) -> Vec<&'a str> {
    let section = page.split("\n## ").find(|section| section.starts_with(heading)).unwrap();
    section.split("```").skip(1).step_by(2).map(|block| block.split_once('\n').unwrap().1).collect()
}

fn shell(dir: &Path, script: &str) -> String {
    let programs = [env!("CARGO_BIN_EXE_nova-policy").into(), installed("opa")];
    let [ours, opa] = programs.map(|program| program.parent().unwrap().display().to_string());
    let path = format!("{ours}:{opa}:{}", env::var("PATH").unwrap());
    try_run(Command::new("sh").args(["-ec", script]).env("PATH", path).current_dir(dir)).unwrap()
}

#[test]
#[ignore = "needs interop tools (OPA)"]
fn rego_examples_run() {
    let dir = fixture();
    let dir = dir.path();
    let guide = code_blocks(GUIDE, "Add your own Rego");
    fs::write(dir.join("site.rego"), guide[0]).unwrap();
    fs::write(dir.join("site_test.rego"), guide[1]).unwrap();

    assert!(shell(dir, guide[2]).contains("PASS: 2/2"));
    assert!(shell(dir, &code_blocks(REFERENCE, "Bundles from").concat()).contains(r#""accepted":true"#));

    let input = code_blocks(REFERENCE, "Input")[0];
    for bundle in ["next.tar.gz", "own.tar.gz"] {
        let decide = |input: &str| run(dir, &["decide", "--bundle", bundle, "--input", input]);
        assert_success(&decide(input));
        assert_rejected(&decide(&input.replace("/42", "/admin")), "site_denied");
    }
}

#[test]
fn reference_lists_every_input_field() {
    let rows: String = REFERENCE.lines().filter_map(|line| line.split('|').nth(1)).collect();
    for name in Input::field_names() {
        assert!(rows.contains(&format!("`{name}`")), "{name}");
    }
}

#[test]
fn reference_lists_every_builtin() {
    for name in nova_engine::BUILT_INS {
        assert!(REFERENCE.contains(&format!("`{name}`")), "{name}");
    }
}

#[test]
#[ignore = "needs interop tools (OPA)"]
fn site_cases_hold_in_opa() {
    let dir = fixture();
    fs::write(dir.path().join("opa_cases.rego"), include_str!("opa_cases.rego")).unwrap();

    let result = shell(dir.path(), "opa eval --strict-builtin-errors -f raw -d opa_cases.rego data.nova.site.deny");
    assert_eq!(result.trim(), r#"["done"]"#);
}
