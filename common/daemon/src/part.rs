//! The parts of a daemon, as one list. Each part says which files it follows, what an operator should know, whether it
//! works, and its metrics.

use std::sync::Arc;
use std::time::SystemTime;

use arc_swap::ArcSwapOption;
use tokio::task::JoinSet;

use crate::file_watch::{FileWatcher, FileVersions};
use crate::metrics::MetricsSnapshot;

/// Something that a daemon has for as long as it runs.
pub trait Component: Send + Sync + 'static {
    /// What it is called in messages: `audit`, `certificate web`.
    fn name(&self) -> String;

    /// Whether the daemon is ready only without a [`Part::problem`] of this part.
    fn is_required(&self) -> bool {
        false
    }

    /// What keeps a part that is needed from working, and what to do about it.
    fn problem(&self) -> Option<String> {
        None
    }

    /// What an operator should know, in whole sentences.
    fn warnings(&self, _now: SystemTime) -> Vec<String> {
        Vec::new()
    }

    /// Writes its metrics into the sheet.
    fn collect_metrics(&self, _snapshot: &mut MetricsSnapshot) {}

    /// The files that it is made from, as they are now.
    fn watched_files(&self) -> FileVersions {
        Vec::new()
    }

    /// Reads these files again. Files that cannot be used change nothing.
    ///
    /// # Errors
    /// What cannot be used, and what stays in force instead. It is told to the operator until a later reading is good.
    fn reload(&self) -> Result<(), String> {
        Ok(())
    }
}

/// All parts of a daemon.
#[derive(Default)]
pub struct ComponentRegistry(Vec<Entry>);

struct Entry {
    component: Arc<dyn Component>,
    /// Why its files, as they are now, are not in force.
    reload_error: ArcSwapOption<String>,
}

impl ComponentRegistry {
    /// Takes the parts in the order in which an operator reads of them.
    #[must_use]
    pub fn new(components: Vec<Arc<dyn Component>>) -> Arc<Self> {
        let to_entry = |component| Entry { component, reload_error: ArcSwapOption::empty() };
        Arc::new(Self(components.into_iter().map(to_entry).collect()))
    }

    /// Each part that is needed, and what keeps it from working.
    pub fn required(&self) -> impl Iterator<Item = (String, Option<String>)> {
        self.0.iter().filter(|entry| entry.component.is_required()).map(|entry| (entry.component.name(), entry.component.problem()))
    }

    /// What an operator should know now.
    #[must_use]
    pub fn warnings(&self, now: SystemTime) -> Vec<String> {
        let entry_warnings = |entry: &Entry| {
            let reload_error = entry.reload_error.load();
            let reload_error = reload_error.as_deref().map(|error| format!("{}: {error}", entry.component.name()));
            reload_error.into_iter().chain(entry.component.warnings(now)).collect::<Vec<_>>()
        };
        self.0.iter().flat_map(entry_warnings).collect()
    }

    /// The numbers of all parts.
    #[must_use]
    pub fn collect_metrics(&self) -> MetricsSnapshot {
        let mut snapshot = MetricsSnapshot::default();
        self.0.iter().for_each(|entry| entry.component.collect_metrics(&mut snapshot));
        snapshot
    }

    /// Follows the files of all parts, for ever.
    pub async fn watch(self: Arc<Self>) {
        let mut tasks = JoinSet::new();
        for index in 0..self.0.len() {
            let components = Arc::clone(&self);
            tasks.spawn(async move { components.0[index].watch().await });
        }
        tasks.join_all().await;
    }
}

impl Entry {
    async fn watch(&self) -> std::convert::Infallible {
        let (mut watcher, component) = (FileWatcher::default(), &self.component);
        loop {
            watcher.next(|| component.watched_files()).await;
            let reload_error = component.reload().err().map(Arc::new);
            if reload_error.is_some() {
                watcher.schedule_retry();
            }
            match (self.reload_error.swap(reload_error.clone()), reload_error) {
                // The files are tried again and again, but the same problem is told once.
                (previous, Some(error)) if previous.as_ref() != Some(&error) => {
                    tracing::error!("{}: {error}", component.name());
                }
                (Some(_), None) => tracing::info!("{}: its files can be used again", component.name()),
                _ => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;
    use std::time::Duration;

    use super::*;
    use crate::file_watch::versions;

    struct WordFile(PathBuf);

    impl Component for WordFile {
        fn name(&self) -> String {
            "word".to_owned()
        }

        fn watched_files(&self) -> FileVersions {
            versions([self.0.clone()])
        }

        fn reload(&self) -> Result<(), String> {
            let word = std::fs::read_to_string(&self.0).map_err(|error| error.to_string())?;
            if word == "good" { Ok(()) } else { Err(format!("{word:?} is refused, the old word stays")) }
        }
    }

    #[tokio::test]
    async fn warns_until_reload_succeeds() {
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().join("word");
        std::fs::write(&path, "bad").expect("written");
        let components = ComponentRegistry::new(vec![Arc::new(WordFile(path.clone()))]);
        let watch_task = tokio::spawn(Arc::clone(&components).watch());
        let wait_for_warnings = async |expected: &[&str]| {
            while components.warnings(SystemTime::now()) != expected {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        let limit = Duration::from_secs(60);
        let reload_error = ["word: \"bad\" is refused, the old word stays"];
        tokio::time::timeout(limit, wait_for_warnings(&reload_error)).await.expect("it is told");
        std::fs::write(&path, "good").expect("written");
        tokio::time::timeout(limit, wait_for_warnings(&[])).await.expect("it is taken back");
        watch_task.abort();
    }
}
