//! A registry of a daemon's components, which drives readiness, warnings, metrics and file reloads.

use std::sync::Arc;
use std::time::SystemTime;

use arc_swap::ArcSwapOption;
use nova_proto::admin::{Problem, ProblemCode, Readiness, ReadinessCheck};
use tokio::task::JoinSet;

use crate::error_chain::{BoxError, format_error_chain};
use crate::file_watch::{FileVersions, FileWatcher};
use crate::metrics::MetricsSnapshot;

/// A long-lived part of a daemon.
pub trait Component: Send + Sync + 'static {
    /// Returns the name used in messages, such as `audit` or `certificate web`.
    fn name(&self) -> String;

    /// Returns `true` if a [`Self::problem`] with this component makes the daemon not ready.
    fn is_required(&self) -> bool {
        false
    }

    /// Describes why a required component is not working, and how to fix it.
    fn problem(&self) -> Option<Problem> {
        None
    }

    /// Returns warnings for the operator, as complete sentences.
    fn warnings(&self, _now: SystemTime) -> Vec<Problem> {
        Vec::new()
    }

    /// Adds this component's metrics to the snapshot.
    fn collect_metrics(&self, _snapshot: &mut MetricsSnapshot) {}

    /// Returns the current versions of the files that this component is loaded from.
    fn watched_files(&self) -> FileVersions {
        Vec::new()
    }

    /// Reloads the watched files. A failed reload must leave the component unchanged.
    ///
    /// # Errors
    /// Describes the failure and the state that remains in effect. It is shown as a warning until a reload succeeds.
    fn reload(&self) -> Result<(), BoxError> {
        Ok(())
    }

    /// Returns the code of the warning about a failed reload.
    fn reload_error_code(&self) -> ProblemCode {
        ProblemCode::ReloadFailed
    }
}

/// A failed reload that left the previous state in effect.
#[derive(Debug, thiserror::Error)]
#[error("keeping the previous {kept}")]
pub struct ReloadError {
    kept: &'static str,
    source: BoxError,
}

impl ReloadError {
    /// Creates an error. `kept` names the state that remains in effect, such as `keys`.
    pub fn keeping(kept: &'static str, source: impl Into<BoxError>) -> Self {
        Self { kept, source: source.into() }
    }
}

/// The components of a daemon.
#[derive(Default)]
pub struct ComponentRegistry(Vec<Entry>);

struct Entry {
    component: Arc<dyn Component>,
    /// The error from the most recent reload, if it failed.
    reload_error: ArcSwapOption<String>,
}

impl ComponentRegistry {
    /// Creates a registry. Components are reported to the operator in the given order.
    pub fn new(components: Vec<Arc<dyn Component>>) -> Arc<Self> {
        let to_entry = |component| Entry { component, reload_error: ArcSwapOption::empty() };
        Arc::new(Self(components.into_iter().map(to_entry).collect()))
    }

    /// Returns the response to `ready`.
    pub fn readiness(&self) -> Readiness {
        Readiness::new(self.checks().collect(), self.warnings(SystemTime::now()))
    }

    /// Returns the state of each required component.
    pub fn checks(&self) -> impl Iterator<Item = ReadinessCheck> {
        let required = self.0.iter().map(|entry| &entry.component).filter(|component| component.is_required());
        required.map(|component| ReadinessCheck::new(component.name(), component.problem()))
    }

    /// Returns the reload errors and warnings of all components.
    pub fn warnings(&self, now: SystemTime) -> Vec<Problem> {
        let mut warnings = Vec::new();
        for Entry { component, reload_error } in &self.0 {
            if let Some(error) = reload_error.load().as_deref() {
                warnings.push(Problem::new(component.reload_error_code(), format!("{}: {error}", component.name())));
            }
            warnings.extend(component.warnings(now));
        }
        warnings
    }

    /// Collects the metrics and warnings of all components, and the readiness of the required ones.
    pub fn collect_metrics(&self) -> MetricsSnapshot {
        let mut snapshot = MetricsSnapshot::default();
        for entry in &self.0 {
            entry.component.collect_metrics(&mut snapshot);
        }

        for ReadinessCheck { name, ok, .. } in self.checks() {
            // Some components are named after their configuration section.
            let check = name.trim_matches(['[', ']']);
            let help = "Whether the readiness check passes.";
            snapshot.gauge("nova_ready", help, &[("check", &check)], ok.into());
        }

        let warnings = self.warnings(SystemTime::now());
        for code in ProblemCode::ALL {
            let is_active = warnings.iter().any(|warning| warning.code == *code);
            let help = "Whether the daemon has a warning with this code.";
            snapshot.gauge("nova_warning", help, &[("code", code)], is_active.into());
        }

        snapshot
    }

    /// Watches the files of all components and reloads them on change. Runs indefinitely.
    ///
    /// [`crate::file_watch::check_now`] covers the components from this call on, even before the future is polled.
    pub fn watch(self: Arc<Self>) -> impl Future<Output = ()> {
        let watchers: Vec<_> = self.0.iter().map(|_| FileWatcher::default()).collect();
        async move {
            let mut tasks = JoinSet::new();
            for (index, watcher) in watchers.into_iter().enumerate() {
                let components = Arc::clone(&self);
                tasks.spawn(async move { components.0[index].watch(watcher).await });
            }
            tasks.join_all().await;
        }
    }
}

impl Entry {
    async fn watch(&self, mut watcher: FileWatcher) -> std::convert::Infallible {
        let component = &self.component;
        loop {
            watcher.next(|| component.watched_files()).await;
            let reload_error = component.reload().err().map(|error| Arc::new(format_error_chain(&*error)));
            if reload_error.is_some() {
                watcher.schedule_retry();
            }

            match (self.reload_error.swap(reload_error.clone()), reload_error) {
                // Reloads are retried periodically, so log each distinct error only once.
                (previous, Some(error)) if previous.as_ref() != Some(&error) => {
                    tracing::error!("{}: {error}", component.name());
                }
                (Some(_), None) => tracing::info!("{}: reloaded successfully", component.name()),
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

        fn reload(&self) -> Result<(), BoxError> {
            let word = std::fs::read_to_string(&self.0)?;
            if word == "good" {
                Ok(())
            } else {
                Err(ReloadError::keeping("word", format!("{word:?} is invalid")).into())
            }
        }
    }

    #[tokio::test]
    async fn warns_until_reload_succeeds() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("word");
        std::fs::write(&path, "bad").unwrap();
        let components = ComponentRegistry::new(vec![Arc::new(WordFile(path.clone()))]);
        let watch_task = tokio::spawn(Arc::clone(&components).watch());

        let wait_for_warnings = async |expected: &[Problem]| {
            while components.warnings(SystemTime::now()) != expected {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };

        let limit = Duration::from_secs(60);
        let reload_error =
            [Problem::new(ProblemCode::ReloadFailed, "word: keeping the previous word: \"bad\" is invalid")];
        tokio::time::timeout(limit, wait_for_warnings(&reload_error)).await.unwrap();
        std::fs::write(&path, "good").unwrap();
        tokio::time::timeout(limit, wait_for_warnings(&[])).await.unwrap();
        watch_task.abort();
    }
}
