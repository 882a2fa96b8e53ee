//! The LLVM programs that match the compiler's version of LLVM.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context;

use crate::report;

/// Finds a program of rustup's component `llvm-tools`, and installs that if it is missing.
pub(crate) fn find(name: &str) -> anyhow::Result<PathBuf> {
    let libdir = report::quiet(Command::new("rustc").args(["--print", "target-libdir"]))?;
    let program = Path::new(libdir.trim()).with_file_name("bin").join(name);

    if !program.is_file() {
        let mut install = Command::new("rustup");
        report::command("installing llvm-tools", install.args(["component", "add", "llvm-tools"]))
            .with_context(|| format!("the {name} of this compiler must be at {}", program.display()))?;
    }

    Ok(program)
}
