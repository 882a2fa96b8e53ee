//! The per-user tool cache, `${XDG_CACHE_HOME:-~/.cache}/nova-runtime/<name>-<version>`.
//!
//! It is outside `target/`, so checkouts share it and it survives `cargo clean`.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use anyhow::Context;

/// Written last. Entries are built in place rather than renamed, because conda prefixes are not relocatable.
const COMPLETE: &str = ".complete";

/// One version of one tool.
pub(crate) struct Entry(PathBuf);

impl Entry {
    pub(crate) fn new(name: &str, version: &str) -> anyhow::Result<Self> {
        let xdg = std::env::var_os("XDG_CACHE_HOME").map(PathBuf::from).filter(|dir| dir.is_absolute());
        let base = xdg.or_else(|| Some(std::env::home_dir()?.join(".cache")));
        let base = base.context("no home directory for the tool cache; set XDG_CACHE_HOME")?;
        Ok(Self(base.join("nova-runtime").join(format!("{name}-{version}"))))
    }

    /// Returns the directory if an installation has completed.
    pub(crate) fn get(&self) -> Option<PathBuf> {
        self.0.join(COMPLETE).exists().then(|| self.0.clone())
    }

    /// Returns the directory, first calling `install` to create it if necessary. Concurrent callers wait for each other.
    pub(crate) fn get_or_install(&self, install: impl FnOnce(&Path) -> anyhow::Result<()>) -> anyhow::Result<PathBuf> {
        if let Some(dir) = self.get() {
            return Ok(dir);
        }

        let cache = self.0.parent().context("cache entry without a parent")?;
        let lock = fs::create_dir_all(cache).and_then(|()| File::create(self.0.with_added_extension("lock")));
        let lock = lock.with_context(|| format!("failed to write to {}; set XDG_CACHE_HOME", cache.display()))?;
        lock.lock()?;

        if self.get().is_none() {
            if self.0.exists() {
                fs::remove_dir_all(&self.0)?;
            }
            install(&self.0)?;
            File::create(self.0.join(COMPLETE))?;
        }

        Ok(self.0.clone())
    }
}

#[cfg(test)]
mod tests {
    use anyhow::bail;

    use super::*;

    #[test]
    fn retries_failed_install_and_reuses_complete_one() -> anyhow::Result<()> {
        let cache = tempfile::tempdir()?;
        let entry = Entry(cache.path().join("tool-1.0"));
        let failed = entry.get_or_install(|dir| {
            fs::create_dir_all(dir.join("partial"))?;
            bail!("interrupted")
        });
        assert!(failed.is_err() && entry.get().is_none());

        let dir = entry.get_or_install(|dir| Ok(fs::create_dir(dir)?))?;
        assert_eq!(entry.get_or_install(|_| bail!("installed twice"))?, dir);
        Ok(())
    }
}
