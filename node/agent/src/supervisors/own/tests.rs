//! Who gets which user, and what becomes of those that had it.

use std::path::Path;

use super::*;
use crate::children::Records;

fn own_in(folder: &Path, first: u32) -> (Own, Arc<Start>) {
    let own = Own {
        template: folder.join("missing"),
        dir: folder.to_owned(),
        users: Some(IdRange { first, last: first + 9 }),
        first_port: 15_100,
        switch: None,
        guest_root: folder.to_owned(),
        sources: Sources::default(),
        table: Arc::new(Table::new(1)),
        state: Mutex::default(),
        turn: RwLock::default(),
    };
    let records = Records::open(folder, false).expect("opened").0;
    let (run_dir, program) = (folder.to_owned(), PathBuf::new());
    (own, Arc::new(Start { self_exe: "/bin/true".into(), program, namespace: None, run_dir, records }))
}

fn id(workload: &str) -> WorkloadId {
    WorkloadId::new(workload).expect("an id")
}

/// Supervisors that an agent before has left: name, number and user.
fn left<const N: usize>(all: [(&str, u32, u32); N]) -> BTreeMap<String, SupervisorRecord> {
    let record =
        |number, user| SupervisorRecord { number: Some(number), user: Some(user), ..SupervisorRecord::default() };
    all.map(|(name, number, user)| (name.to_owned(), record(number, user))).into()
}

#[tokio::test]
async fn a_supervisor_that_never_started_keeps_no_user_when_its_pod_is_gone() {
    let folder = tempfile::tempdir().expect("a folder");
    let (mut own, start) = own_in(folder.path(), 500);
    own.users = Some(IdRange { first: 500, last: 500 });
    let needs = async |pod: &str, workload: &str| {
        let workload = id(workload);
        assert!(own.no_longer_needed(pod, Some(&workload)).is_none());
        own.need(&workload, &start, || None).await.expect_err("there is no template")
    };
    assert!(needs("pod-a", "a").await.contains("--dedicated-config"));
    assert!(needs("pod-b", "b").await.contains("--dedicated-users"), "a pod still wants the only one");
    assert!(own.no_longer_needed("pod-a", None).is_none());
    assert!(needs("pod-b", "b").await.contains("--dedicated-config"), "it is free again");
}

#[tokio::test]
async fn who_serves_keeps_its_user_when_the_agent_counts_from_another_one() {
    let folder = tempfile::tempdir().expect("a folder");
    let (own, start) = own_in(folder.path(), 500);
    own.remember(&left([("far", 0, 600), ("near", 1, 502)]));
    assert_eq!(own.seat(&id("near"), &start).await, Ok(Seat { number: 1, user: Some(502) }));
    assert_eq!(own.seat(&id("next"), &start).await, Ok(Seat { number: 3, user: Some(503) }));
    assert!(own.seat(&id("far"), &start).await.expect_err("it may be somebody else's").contains("user 600"));
    assert_eq!([502, 504, 600].map(|user| own.is_free(user)), [false, true, false]);
}

#[tokio::test]
async fn a_folder_is_taken_from_who_serves_another_workload_and_nothing_else_is() {
    let folder = tempfile::tempdir().expect("a folder");
    let ours = nix::unistd::geteuid().as_raw();
    let (own, start) = own_in(folder.path(), ours);
    own.remember(&left([("serves", 0, ours)]));
    let both = ["serves", "next"].map(|name| folder.path().join(name).join(OWN));
    for own in &both {
        folders::make(own, 0o755, None, None).expect("made");
    }
    own.seat(&id("next"), &start).await.expect("a seat");
    let modes = both.map(|own| fs::metadata(own).expect("it is there").permissions().mode() & 0o777);
    assert_eq!(modes, [0o755, 0o700]);
}
