//! Users for VMMs: each pod has one of its own as long as it is placed.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard, PoisonError};

use super::IdRange;
use crate::launch::leave_nobody;

/// The users.
#[derive(Debug)]
pub struct Users {
    /// None: VMMs run as we do.
    range: Option<IdRange>,
    /// Our own program, which ends what VMMs have left behind.
    self_exe: PathBuf,
    given: Mutex<Given>,
}

#[derive(Debug, Default)]
struct Given {
    by_pod: BTreeMap<String, u32>,
    last: Option<u32>,
}

impl Users {
    /// Gives users out of `range`, or none at all.
    #[must_use]
    pub fn new(range: Option<IdRange>, self_exe: PathBuf) -> Self {
        Self { range, self_exe, given: Mutex::default() }
    }

    /// The user for the next boot of the pod, which stays the same until it is taken back; none: its VMM runs as we do. Nobody else runs as
    /// that user.
    ///
    /// # Errors
    /// When all are taken, or somebody may be left of those who had it before. The next try gets another one then.
    pub async fn give(&self, pod_uid: &str) -> Result<Option<u32>, String> {
        let Some(user) = self.choose(pod_uid)? else { return Ok(None) };
        if let Err(why) = leave_nobody(&self.self_exe, user).await {
            self.lock().by_pod.remove(pod_uid);
            return Err(why);
        }
        Ok(Some(user))
    }

    fn choose(&self, pod_uid: &str) -> Result<Option<u32>, String> {
        let Some(range) = self.range else { return Ok(None) };
        let mut given = self.lock();
        if let Some(user) = given.by_pod.get(pod_uid) {
            return Ok(Some(*user));
        }
        let user = range.next_free(given.last, |user| given.by_pod.values().any(|taken| *taken == user));
        let user = user.ok_or("every user for VMMs is taken: widen --vmm-users")?;
        given.by_pod.insert(pod_uid.to_owned(), user);
        given.last = Some(user);
        Ok(Some(user))
    }

    /// The user that the pod's VMM was given, if any.
    #[must_use]
    pub fn of(&self, pod_uid: &str) -> Option<u32> {
        self.lock().by_pod.get(pod_uid).copied()
    }

    /// The user that supervisors see when the pod's guest dials.
    #[must_use]
    pub fn seen(&self, pod_uid: &str) -> u32 {
        self.of(pod_uid).unwrap_or_else(|| nix::unistd::geteuid().as_raw())
    }

    /// Notes the user of a VMM that runs already. Says whether it may go on as that one.
    pub(crate) fn keep(&self, pod_uid: &str, user: Option<u32>) -> bool {
        match (self.range, user) {
            (None, None) => true,
            (Some(range), Some(user)) if range.contains(user) => {
                self.lock().by_pod.insert(pod_uid.to_owned(), user);
                true
            }
            _ => false,
        }
    }

    /// The pod is gone, and so is what its VMM has left behind: its user may become another one's.
    pub(crate) async fn take_back(&self, pod_uid: &str) {
        let Some(user) = self.of(pod_uid) else { return };
        if let Err(why) = leave_nobody(&self.self_exe, user).await {
            tracing::warn!(pod = pod_uid, "{why}");
        }
        self.lock().by_pod.remove(pod_uid);
    }

    fn lock(&self) -> MutexGuard<'_, Given> {
        // Every change under the lock is complete before anything can panic.
        self.given.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RANGE: IdRange = IdRange { first: 10, last: 12 };

    #[tokio::test]
    async fn each_pod_has_a_user_of_its_own_and_one_that_was_given_back_is_used_again_last() {
        let users = Users::new(Some(RANGE), "/bin/true".into());
        for (pod, user) in [("a", 10), ("b", 11), ("a", 10)] {
            assert_eq!(users.give(pod).await, Ok(Some(user)));
        }
        users.take_back("a").await;
        assert_eq!((users.give("c").await, users.give("d").await), (Ok(Some(12)), Ok(Some(10))));
        assert!(users.give("e").await.expect_err("all are taken").contains("--vmm-users"));
        assert_eq!(users.seen("b"), 11);
        assert!(users.keep("b", Some(11)) && !users.keep("x", Some(13)) && !users.keep("x", None));
    }

    #[tokio::test]
    async fn a_user_whose_processes_do_not_end_is_nobodys() {
        let users = Users::new(Some(RANGE), "/bin/false".into());
        for user in [10, 11] {
            assert!(users.give("a").await.expect_err("nobody ends them").contains(&format!("user {user}:")));
            assert_eq!(users.of("a"), None);
        }
    }

    #[tokio::test]
    async fn without_a_range_vmms_run_as_the_agent() {
        let users = Users::new(None, "/bin/false".into());
        assert_eq!(users.give("a").await, Ok(None));
        assert_eq!(users.seen("a"), nix::unistd::geteuid().as_raw());
    }
}
