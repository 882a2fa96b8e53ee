//! The supervisor of the latest release, which the upgrade test starts from.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::tools::cache::Entry;
use crate::{paths, report};

const PROGRAM: &str = "nova-supervisor";

/// Builds the latest release into the cache. Returns `None` if there is no release, or no git history.
pub(crate) fn build() -> anyhow::Result<Option<PathBuf>> {
    let Some(tag) = latest_release(&paths::root())? else {
        eprintln!("no release tag found: the upgrade test starts from the current build");
        return Ok(None);
    };

    let commit = report::quiet(git(&paths::root()).args(["rev-parse", "--short=12", &tag]))?;
    let dir = Entry::new(PROGRAM, &format!("{tag}-{}", commit.trim()))?.get_or_install(|dir| {
        let source = dir.join("source");
        report::quiet(git(&paths::root()).args(["clone", "--branch", &tag, "."]).arg(&source))?;
        let mut cargo = paths::cargo();
        cargo.args(["build", "--locked", "--package", PROGRAM, "--target-dir", "target"]).current_dir(&source);
        report::build(&format!("building {PROGRAM} {tag}"), &mut cargo)?;
        fs::rename(source.join("target/debug").join(PROGRAM), dir.join(PROGRAM))?;
        Ok(fs::remove_dir_all(source)?)
    })?;
    Ok(Some(dir.join(PROGRAM)))
}

/// Returns the highest `vX.Y.Z` tag among the ancestors of `HEAD`. A tag on `HEAD` is the release under test.
fn latest_release(root: &Path) -> anyhow::Result<Option<String>> {
    if !root.join(".git").exists() {
        return Ok(None);
    }
    let shallow = report::quiet(git(root).args(["rev-parse", "--is-shallow-repository"]))?;
    anyhow::ensure!(shallow.trim() == "false", "a shallow clone hides releases; run `git fetch --unshallow --tags`");
    let list = ["tag", "--list", "v[0-9]*", "--merged", "HEAD", "--no-contains", "HEAD", "--sort=-version:refname"];
    Ok(report::quiet(git(root).args(list))?.lines().find(|tag| !tag.contains('-')).map(str::to_owned))
}

fn git(dir: &Path) -> Command {
    let mut git = Command::new("git");
    git.current_dir(dir);
    git
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "needs interop tools (git)"]
    fn finds_latest_release_before_head() -> anyhow::Result<()> {
        let dir = tempfile::tempdir()?;
        let run =
            |args: &str| report::quiet(git(dir.path()).env("GIT_CONFIG_GLOBAL", "/dev/null").args(args.split(' ')));
        assert_eq!(latest_release(dir.path())?, None);

        run("init")?;
        for tag in ["v0.9.0", "v0.10.0", "v0.11.0-rc1", "v0.11.0"] {
            run("-c user.name=test -c user.email=test@example.org commit --allow-empty -m release")?;
            run(&format!("tag {tag}"))?;
        }

        assert_eq!(latest_release(dir.path())?.as_deref(), Some("v0.10.0"));
        Ok(())
    }
}
