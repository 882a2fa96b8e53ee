//! The files that define a project. A service that can write to one must not be able to change the project unnoticed.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use sha2::{Digest, Sha256};

use crate::home::Home;
use crate::output;
use crate::shares::SharedPaths;

/// The digest of each file when it was last used.
const RECORD: &str = "compose-files.json";

/// A reader that remembers the files of a project.
#[derive(Default)]
pub(super) struct Sources {
    pub(super) shared: SharedPaths,
    /// The digest of each file, which is `None` if it is missing, and whether it lies in a share.
    files: RefCell<Vec<(PathBuf, Option<String>, bool)>>,
}

impl Sources {
    pub(super) fn new(home: &Home) -> anyhow::Result<Self> {
        Ok(Self { shared: SharedPaths::load(home)?, files: RefCell::default() })
    }

    pub(super) fn read(&self, path: &Path) -> io::Result<String> {
        let real = self.shared.resolve(path)?;
        let text = self.shared.read(&real);
        let digest = text.as_ref().ok().map(|text| hex::encode(Sha256::digest(text)));
        self.files.borrow_mut().push((std::path::absolute(path)?, digest, self.shared.contains(&real)?));
        text
    }

    /// Records the files that were read. If one in a share has changed, first prints `effects` and asks, unless `yes`.
    pub(super) fn accept(&self, home: &Home, yes: bool, effects: &str) -> anyhow::Result<()> {
        let (files, known) = (self.files.borrow(), home.read_json::<BTreeMap<PathBuf, Option<String>>>(RECORD)?);
        let changed = files.iter().filter(|(path, digest, is_shared)| {
            *is_shared && known.get(path).and_then(Option::as_ref) != digest.as_ref()
        });
        let mut changed: Vec<_> = changed.map(|(path, ..)| output::escape(&path.to_string_lossy())).collect();
        changed.sort();
        changed.dedup();

        if !changed.is_empty() {
            let list = changed.join("\n  ");
            output::note(&format!("nova: a workload may have made the latest changes to:\n  {list}\n{effects}"));
            if !yes {
                output::confirm("Use these files?")?;
            }
        }

        let lock = home.lock()?;
        let mut known: BTreeMap<PathBuf, Option<String>> = home.read_json(RECORD)?;
        known.extend(files.iter().map(|(path, digest, _)| (path.clone(), digest.clone())));
        home.write_json(&lock, RECORD, &known)
    }
}
