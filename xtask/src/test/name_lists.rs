//! Checks every list that refers to tests by name. An entry that matches nothing would silently stop applying.

use anyhow::ensure;

use super::list::{HTTP1_MODULES, Test};
use crate::{bench, claims};

const NEXTEST_CONFIG: &str = include_str!("../../../.config/nextest.toml");

/// Fails if an entry matches none of `all`, which are the tests of the whole workspace.
pub(super) fn check(all: &[Test]) -> anyhow::Result<()> {
    let names: Vec<_> = all.iter().map(|test| test.name.as_str()).collect();
    claims::check_names(&names)?;

    check_patterns(&nextest_patterns(NEXTEST_CONFIG), &names, ".config/nextest.toml")?;
    check_patterns(&[bench::ISOLATION_SCENARIOS, bench::FAILOVER_SCENARIOS].concat(), &names, "xtask/src/bench.rs")?;

    let repeated = all.iter().filter(|test| test.covers_both_paths());
    let repeated: Vec<_> = repeated.map(|test| test.name.as_str()).collect();
    let modules: Vec<_> = HTTP1_MODULES.iter().map(|module| format!("^{module}")).collect();
    check_patterns(&modules, &repeated, "xtask/src/test/list.rs")
}

/// Fails unless each pattern occurs in one of `names`. After `^`, it must occur at the start.
fn check_patterns(patterns: &[impl AsRef<str>], names: &[&str], file: &str) -> anyhow::Result<()> {
    let is_matched = |pattern: &str| match pattern.strip_prefix('^') {
        Some(prefix) => names.iter().any(|name| name.starts_with(prefix)),
        None => names.iter().any(|name| name.contains(pattern)),
    };

    let stale: Vec<_> = patterns.iter().map(AsRef::as_ref).filter(|pattern| !is_matched(pattern)).collect();
    ensure!(stale.is_empty(), "no test matches {stale:?}; update {file}");
    Ok(())
}

/// Returns a pattern for each alternative of the `test(=NAME)` and `test(/REGEX/)` filters in a nextest configuration.
///
/// A regular expression may have only literals, `^` and one list of alternatives. Any other matches no test.
fn nextest_patterns(config: &str) -> Vec<String> {
    let mut patterns = Vec::new();

    for filter in config.split("test(").skip(1) {
        let Some((regex, _)) = filter.strip_prefix('/').and_then(|rest| rest.split_once("/)")) else {
            patterns.extend(filter.split(')').next().map(|name| name.replacen('=', "^", 1)));
            continue;
        };

        let regex = regex.replace('\\', "");
        let (prefix, rest) = regex.split_once('(').unwrap_or(("", &regex));
        let (alternatives, suffix) = rest.split_once(')').unwrap_or((rest, ""));
        patterns.extend(alternatives.split('|').map(|alternative| format!("{prefix}{alternative}{suffix}")));
    }

    patterns
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_unmatched_alternative() {
        let patterns = nextest_patterns(r"filter = 'test(=a::b) | test(/^c::(d|e)::/) & test(/f|g/) | test(/^\[h/)'");
        assert_eq!(patterns, ["^a::b", "^c::d::", "^c::e::", "f", "g", "^[h"]);

        assert!(check_patterns(&patterns, &["a::b", "c::d::f", "c::e::g", "[h"], "list").is_ok());

        let error = check_patterns(&patterns, &["a::b", "c::d::f", "x::c::e::g", "[h"], "list").unwrap_err();
        assert_eq!(error.to_string(), r#"no test matches ["^c::e::"]; update list"#);
    }
}
