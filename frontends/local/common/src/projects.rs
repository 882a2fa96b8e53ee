//! The directory that each Compose project's name belongs to. A file chooses its own project name, so the name alone
//! must not give it another project's workloads and volumes.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::home::{Home, StateError};

/// The file that holds the [`ProjectDirs`].
pub const RECORD: &str = "projects.json";

/// The directories of the projects that have been started, by name.
#[derive(Default, Serialize, Deserialize)]
pub struct ProjectDirs(BTreeMap<String, PathBuf>);

impl ProjectDirs {
    /// Reads [`RECORD`], which need not exist.
    pub fn load(home: &Home) -> Result<Self, StateError> {
        home.read_json(RECORD)
    }

    /// Gives a name to a directory, in memory.
    pub fn insert(&mut self, project: String, dir: PathBuf) {
        self.0.insert(project, dir);
    }

    /// Returns the directory that the name `project` belongs to.
    pub fn get(&self, project: &str) -> Option<&Path> {
        self.0.get(project).map(PathBuf::as_path)
    }

    /// Returns the projects of the current directory, or of its nearest parent that has any.
    pub fn current(&self) -> Vec<&str> {
        let current = std::env::current_dir().unwrap_or_default();
        let nearest = self.0.values().filter(|dir| current.starts_with(dir)).max();
        self.0.iter().filter(|(_, dir)| Some(*dir) == nearest).map(|(project, _)| project.as_str()).collect()
    }
}
