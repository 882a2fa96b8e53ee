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
    files: RefCell<Vec<SourceFile>>,
}

struct SourceFile {
    path: PathBuf,
    /// `None` if the file is missing.
    digest: Option<String>,
    /// Whether the file lies in a share.
    is_shared: bool,
}

impl Sources {
    pub(super) fn new(home: &Home) -> anyhow::Result<Self> {
        Ok(Self { shared: SharedPaths::load(home)?, files: RefCell::default() })
    }

    pub(super) fn read(&self, path: &Path) -> io::Result<String> {
        let real = self.shared.resolve(path)?;
        let text = self.shared.read(&real);

        let file = SourceFile {
            path: std::path::absolute(path)?,
            digest: text.as_ref().ok().map(|text| hex::encode(Sha256::digest(text))),
            is_shared: self.shared.contains(&real)?,
        };
        self.files.borrow_mut().push(file);

        text
    }

    /// Records the files that were read. If one in a share has changed, first prints `effects` and asks, unless `yes`.
    pub(super) fn accept(&self, home: &Home, yes: bool, effects: &str) -> anyhow::Result<()> {
        let files = self.files.borrow();
        let known: BTreeMap<PathBuf, Option<String>> = home.read_json(RECORD)?;

        let mut changed = Vec::new();
        for file in files.iter() {
            let known_digest = known.get(&file.path).and_then(Option::as_ref);
            if file.is_shared && known_digest != file.digest.as_ref() {
                changed.push(output::escape(&file.path.to_string_lossy()));
            }
        }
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
        known.extend(files.iter().map(|file| (file.path.clone(), file.digest.clone())));
        home.write_json(&lock, RECORD, &known)
    }
}
