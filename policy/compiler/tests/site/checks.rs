//! Site modules that are rejected before they run.

use std::path::Path;

use nova_engine::site::SiteModule;
use nova_policy::site::{SiteFileError, SiteFiles};

use super::{DENY_ALL, module};

#[track_caller]
fn assert_rejected(text: &str, expected: &str) {
    let error = SiteModule::new("a.rego", text).err().map(|error| error.to_string());
    assert!(error.as_ref().is_some_and(|error| error.contains(expected)), "{text}: {error:?}");
}

#[test]
fn site_rejects_other_packages() {
    for package in ["nova.authz", "nova", "nova.site.more", "nova.sites", r#"nova["site.x"]"#] {
        assert_rejected(&format!("# package nova.site\npackage {package}\n{DENY_ALL}"), "another package");
    }
}

#[test]
fn site_needs_a_deny_set() {
    for rules in [
        "",
        "denny contains 1",
        "deny := true",
        "default deny := []",
        "deny.a contains 1",
        "deny(x) := x",
        "deny[x] if x := 1",
    ] {
        assert_rejected(&module(rules), "must be a set");
    }
}

#[test]
fn site_rejects_silent_errors() {
    for (rules, expected) in [
        ("denny contains 1", "a.rego:3: `denny` has no effect"),
        ("allow := true", "`allow` has no effect"),
        ("data.nova.authz.decision := true", "site module a.rego"),
        ("import data.nova.authz", "only read `input`"),
        ("deny contains 1 if data.nova.node", "only read `input`"),
        ("deny contains 1 if input.path with input as {}", "only for tests"),
        ("deny contains 1 if input.headers.a", "input.headers never exists"),
        (r#"deny contains 1 if [x | x := input["pth"]]"#, "input.pth never exists"),
        ("deny contains 1 if blocked", "blocked"),
        ("deny contains 1 if startswith(input.path)", "pass 2"),
        ("deny contains 1 if regex.match(`(`, input.path)", "regular expression"),
        ("deny contains 1 if regex.match(`.{900}`, input.path)", "regular expression"),
        ("deny contains f(input)\nf(c) := c.peer if c.method\nelse := 1", "skips the `else`"),
        ("deny contains v\nv := y.n if y := [{}][_]", "forgets earlier results"),
        ("deny contains 0.5", "use integers"),
        ("deny contains 1 if )", "line 3"),
    ] {
        assert_rejected(&module(&format!("\n{rules}\n{DENY_ALL}")), expected);
    }
}

#[test]
fn site_rejects_recursion() {
    assert_rejected(&module("f(x) := g(x)\ng(x) := f(x)\ndeny contains f(1)"), "recursive");
    assert_rejected(&module("deny contains 1 if count(deny) == 0"), "recursive");
}

#[test]
fn site_explains_refused_builtins() {
    for (call, cause) in [
        (r#"rand.intn("a", 2)"#, "decisions are cached"),
        ("time.now_ns()", "decisions are cached"),
        ("print(1)", "it would write"),
        ("http.send({})", "a decision cannot wait"),
        (r#"crypto.sha256("")"#, "regorus has no cryptography"),
        (r#"glob.match("", [], "")"#, "it matches other strings"),
        (r#"units.parse_bytes("")"#, "regorus parses numbers"),
        ("numbers.range(1, 2)", "it is not among"),
        ("object.subset([1], [])", "it is not among"),
        ("starts_with(1, 2)", "it is not among"),
    ] {
        let (name, _) = call.split_once('(').unwrap();
        let rules = format!("deny contains 1 if every x in [1] {{ x == {call} }}");
        assert_rejected(&module(&rules), &format!("{name} is not available: {cause}"));
    }
}

#[test]
fn site_bounds_cost_of_builtins() {
    for (call, expected) in [
        (r#"concat(input.path, split(input.path, ""))"#, "argument 1 of concat must be a string literal"),
        (r#"replace(input.path, "", input.path)"#, "argument 3 of replace"),
        ("trim(input.path, input.path)", "argument 2 of trim"),
        (r#"regex.match(input.path, "")"#, "argument 1 of regex.match"),
        ("sprintf(input.path, [1])", "argument 1 of sprintf"),
        (r#"sprintf("%%%999999999d", [1])"#, "use only %s"),
    ] {
        assert_rejected(&module(&format!("deny contains {call}")), expected);
    }
}

#[test]
fn site_rejects_divergent_regex() {
    for (pattern, syntax) in [
        ("[a&&b]", "&&"),
        ("[a-z--b]", "--"),
        ("[]a~~b]", "~~"),
        ("[[a]]", "["),
        (r"\<a", r"\<"),
        (r"\p{Greek}", r"\p"),
        ("(?ix)a b", "(?ix)"),
        ("a{1, 2}", "{1, 2}"),
        ("a{2}{3}", "{3}"),
    ] {
        let rules = format!("deny contains 1 if regex.match(`{pattern}`, input.path)");
        assert_rejected(&module(&rules), &format!("regorus reads `{syntax}`"));
    }
}

#[test]
fn site_rejects_object_patterns() {
    for body in [
        r#"{"phase": _} := input"#,
        r#"input = {"phase": _}"#,
        r#"some [{"phase": _}] in [[input]]"#,
        r#"{input}[{"phase": _}]"#,
    ] {
        assert_rejected(&module(&format!("deny contains 1 if {{ {body} }}")), "object pattern");
    }
}

#[test]
fn site_files_share_no_names() {
    let text = module("limit := 1\ndeny contains limit");
    let mut files = SiteFiles::default();
    files.add(Path::new("a.rego"), &text).unwrap();

    assert!(matches!(files.add(Path::new("b/a.rego"), &text), Err(SiteFileError::Duplicate(_))));
    assert!(matches!(files.add(Path::new("b.rego"), &text), Err(SiteFileError::SharedRule { .. })));
    assert!(matches!(files.add(Path::new("data.json"), &text), Err(SiteFileError::Name)));
}
