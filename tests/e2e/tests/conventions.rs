//! Checks that keep the test suite and the book trustworthy.

use regex::Regex;

use crate::examples::markdown_files;
use crate::source::{document, rust_files};

/// Pages for contributors, and generated pages that cite their tests.
const PAGES_ABOUT_SOURCE: [&str; 3] = ["docs/contributing/", "docs/concepts/evidence.md", "docs/concepts/benchmarks"];
/// A Rust file, a source directory, an item, a crate, or the repository's copy of an installed file.
const SOURCE_REFERENCE: &str = r"(?x)
    \w\.rs(?:[^\w/]|$) | \b(?:common|frontends|images|policy|proto|relay-guest|supervisor|tests|xtask)(?:/[\w-]+)*/src\b
    | \bnova_\w+::\w | `nova[\w-]+`\s+crate | crate\s+`nova
    | \bproto/proto\b | \bdeploy/(?:kata|nginx|observability|ovs)\b";
/// The constants whose names a reference page repeats, as the source file, a pattern for the constants, and the page.
const DOCUMENTED_LISTS: [(&str, &str, &str); 4] = [
    ("policy/engine/src/credential_names.rs", r"\w+", "credentials.md"),
    ("policy/profile/src/tables.rs", "RISKY_SYSCALLS", "syscalls.md"),
    ("proto/src/syscalls/never.rs", "ALWAYS_DENIED|GUARDS", "syscalls.md"),
    ("relay-guest/src/init/container/seccomp.rs", "DEBUGGING|ALSO_DENIED", "guest.md"),
];

#[test]
fn guides_do_not_cite_source() {
    let pattern = Regex::new(SOURCE_REFERENCE).unwrap();
    for sample in ["`push.rs`", "proto/src/admin", "nova_kata::push", "the `nova-kata` crate", "deploy/nginx/a.conf"] {
        assert!(pattern.is_match(sample), "{sample}");
    }

    let mut errors = Vec::new();
    for (path, mut text) in markdown_files() {
        let is_for_users = path.starts_with("docs/") || path.starts_with("deploy/");
        if !is_for_users || PAGES_ABOUT_SOURCE.iter().any(|prefix| path.starts_with(prefix)) {
            continue;
        }

        // Log targets look like Rust paths, and users type them into filters.
        if path == "docs/reference/logging.md" {
            text = text.replace("nova_supervisor::", "");
        }

        for found in pattern.find_iter(&text) {
            let line = text[..found.start()].split('\n').count();
            errors.push(format!("{path}:{line}: {}", found.as_str()));
        }
    }

    assert!(errors.is_empty(), "state the fact, or name the installed file:\n{}", errors.join("\n"));
}

#[test]
fn documented_lists_are_complete() {
    let literal = Regex::new(r#""(\w+)""#).unwrap();
    for (file, constants, page) in DOCUMENTED_LISTS {
        let definition = Regex::new(&format!(r"(?s)const (?:{constants}):.*?\];")).unwrap();
        let lists: String = definition.find_iter(&document(file)).map(|found| found.as_str()).collect();
        assert!(literal.is_match(&lists), "{file} has no {constants}");

        let text = document(&format!("docs/reference/{page}"));
        for name in literal.captures_iter(&lists) {
            assert!(text.contains(&format!("`{}`", &name[1])), "add {} to {page}", &name[1]);
        }
    }
}

#[test]
fn conformance_names_existing_tests() {
    let page = document("docs/contributing/design-conformance.md");
    let names: Vec<&str> = code_spans(&page).filter(|span| span.starts_with("go_agent_")).collect();
    assert!(!names.is_empty(), "the page names no test of the example agent");

    let sources = rust_files();
    for name in names {
        assert!(sources.values().any(|source| has_test(source, name)), "{name} is not a test");
    }
}

/// With `autotests = false`, cargo silently leaves out a file that `tests/main.rs` does not declare.
#[test]
fn every_test_file_is_compiled() {
    let files = rust_files();
    for (main, declarations) in files.iter().filter(|(path, _)| path.ends_with("/tests/main.rs")) {
        for path in files.keys() {
            let Some(relative) = path.strip_prefix(main.trim_end_matches("main.rs")) else { continue };
            let module = relative.trim_end_matches(".rs").trim_end_matches("/mod");
            let is_declared = declarations.contains(&format!("\nmod {module};"));
            assert!(module == "main" || module.contains('/') || is_declared, "add `mod {module};` to {main}");
        }
    }
}

#[test]
fn tests_do_not_run_cargo() {
    // The last one runs cargo as a proxy client on a package of its own, and compiles nothing.
    let allowed = ["xtask/", "tests/e2e/tests/mutations/", "tests/interop/suites/tools.rs"];
    forbid(&[r#"("CARGO")"#, r#"("cargo")"#], &allowed, "use the binaries of the current build");
}

#[test]
fn tests_do_not_skip_at_run_time() {
    forbid(&["SKIPPED", r#"("CI")"#, "ignorable_test"], &[], r#"use #[ignore = "needs ..."]"#);
}

fn has_test(source: &str, name: &str) -> bool {
    let Some((before, _)) = source.split_once(&format!("fn {name}(")) else { return false };
    let attributes = before.rsplit("\n\n").next().unwrap_or_default();
    attributes.contains("#[test]") || attributes.contains("#[tokio::test")
}

/// Returns the text between each pair of backticks.
fn code_spans(markdown: &str) -> impl Iterator<Item = &str> {
    markdown.split('`').skip(1).step_by(2)
}

fn forbid(tokens: &[&str], allowed: &[&str], remedy: &str) {
    for (path, text) in rust_files() {
        let is_allowed = path == file!() || allowed.iter().any(|prefix| path.starts_with(prefix));
        for token in tokens {
            assert!(is_allowed || !text.contains(token), "{path} contains {token}; {remedy}");
        }
    }
}
