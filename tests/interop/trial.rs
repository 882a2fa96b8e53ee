//! Test registration. This binary generates tests from tables, so it uses libtest-mimic instead of `#[test]`.

use libtest_mimic::Trial;

// xtask reads a test's prerequisites from its kind, which takes the place of the `#[ignore]` reason.
pub(crate) const INTEROP: &str = "needs user namespaces and interop tools";
pub(crate) const LONG: &str = "long: takes minutes";

/// Creates a test for each function, named by its path.
macro_rules! trials {
    ($($test:ident),+ $(,)?) => {
        vec![$($crate::trial::trial(module_path!(), stringify!($test), $test)),+]
    };
}
pub(crate) use trials;

/// Creates a test that fails by panicking. `module` is the caller's `module_path!()`.
pub(crate) fn trial(module: &str, name: &str, test: impl FnOnce() + Send + 'static) -> Trial {
    let (_crate_name, module) = module.split_once("::").unwrap();
    let trial = Trial::test(format!("{module}::{name}"), move || {
        test();
        Ok(())
    });
    trial.with_kind(INTEROP).with_ignored_flag(true)
}
