//! The parts of a daemon, as one list. Each part says which files it follows, what an operator should know, whether it
//! works, and its metrics.

use std::sync::Arc;
use std::time::SystemTime;

use arc_swap::ArcSwapOption;
use tokio::task::JoinSet;

use crate::file_watch::{Changes, Versions};
use crate::metrics::Sheet;

/// Something that a daemon has for as long as it runs.
pub trait Part: Send + Sync + 'static {
    /// What it is called in messages: `audit`, `certificate web`.
    fn name(&self) -> String;

    /// Whether the daemon is ready only without a [`Part::problem`] of this part.
    fn is_needed(&self) -> bool {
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
    fn measure(&self, _sheet: &mut Sheet) {}

    /// The files that it is made from, as they are now.
    fn files(&self) -> Versions {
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
pub struct Parts(Vec<Kept>);

struct Kept {
    part: Arc<dyn Part>,
    /// Why its files, as they are now, are not in force.
    refused: ArcSwapOption<String>,
}

impl Parts {
    /// Takes the parts in the order in which an operator reads of them.
    #[must_use]
    pub fn new(parts: Vec<Arc<dyn Part>>) -> Arc<Self> {
        let keep = |part| Kept { part, refused: ArcSwapOption::empty() };
        Arc::new(Self(parts.into_iter().map(keep).collect()))
    }

    /// Each part that is needed, and what keeps it from working.
    pub fn needed(&self) -> impl Iterator<Item = (String, Option<String>)> {
        self.0.iter().filter(|kept| kept.part.is_needed()).map(|kept| (kept.part.name(), kept.part.problem()))
    }

    /// What an operator should know now.
    #[must_use]
    pub fn warnings(&self, now: SystemTime) -> Vec<String> {
        let of_one = |kept: &Kept| {
            let refused = kept.refused.load();
            let refused = refused.as_deref().map(|problem| format!("{}: {problem}", kept.part.name()));
            refused.into_iter().chain(kept.part.warnings(now)).collect::<Vec<_>>()
        };
        self.0.iter().flat_map(of_one).collect()
    }

    /// The numbers of all parts.
    #[must_use]
    pub fn measure(&self) -> Sheet {
        let mut sheet = Sheet::default();
        self.0.iter().for_each(|kept| kept.part.measure(&mut sheet));
        sheet
    }

    /// Follows the files of all parts, for ever.
    pub async fn follow(self: Arc<Self>) {
        let mut all = JoinSet::new();
        for at in 0..self.0.len() {
            let parts = Arc::clone(&self);
            all.spawn(async move { parts.0[at].follow().await });
        }
        all.join_all().await;
    }
}

impl Kept {
    async fn follow(&self) -> std::convert::Infallible {
        let (mut changes, part) = (Changes::default(), &self.part);
        loop {
            changes.next(|| part.files()).await;
            let refused = part.reload().err().map(Arc::new);
            if refused.is_some() {
                changes.try_again();
            }
            match (self.refused.swap(refused.clone()), refused) {
                // The files are tried again and again, but the same problem is told once.
                (before, Some(problem)) if before.as_ref() != Some(&problem) => {
                    tracing::error!("{}: {problem}", part.name());
                }
                (Some(_), None) => tracing::info!("{}: its files can be used again", part.name()),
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

    struct Word(PathBuf);

    impl Part for Word {
        fn name(&self) -> String {
            "word".to_owned()
        }

        fn files(&self) -> Versions {
            versions([self.0.clone()])
        }

        fn reload(&self) -> Result<(), String> {
            let word = std::fs::read_to_string(&self.0).map_err(|error| error.to_string())?;
            if word == "good" { Ok(()) } else { Err(format!("{word:?} is refused, the old word stays")) }
        }
    }

    #[tokio::test]
    async fn a_part_whose_files_cannot_be_used_is_named_until_they_can() {
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().join("word");
        std::fs::write(&path, "bad").expect("written");
        let parts = Parts::new(vec![Arc::new(Word(path.clone()))]);
        let following = tokio::spawn(Arc::clone(&parts).follow());
        let until = async |told: &[&str]| {
            while parts.warnings(SystemTime::now()) != told {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        let limit = Duration::from_secs(60);
        let refused = ["word: \"bad\" is refused, the old word stays"];
        tokio::time::timeout(limit, until(&refused)).await.expect("it is told");
        std::fs::write(&path, "good").expect("written");
        tokio::time::timeout(limit, until(&[])).await.expect("it is taken back");
        following.abort();
    }
}
