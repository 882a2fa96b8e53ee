//! Tests of UID allocation and reuse for dedicated supervisors.

use std::path::Path;

use super::*;
use crate::children::RecordStore;

fn fixture(dir: &Path, first: u32) -> (DedicatedSupervisors, Arc<SupervisorLauncher>) {
    let supervisors = DedicatedSupervisors {
        template: dir.join("missing"),
        dir: dir.to_owned(),
        users: Some(IdRange { first, last: first + 9 }),
        audit_gid: None,
        first_port: 15_100,
        switch: None,
        guest_root: dir.to_owned(),
        is_jailed: false,
        spire: None,
        secrets: None,
        table: Arc::new(EndpointTable::new(1)),
        state: Mutex::default(),
        allocation_lock: AsyncMutex::default(),
    };

    let records = RecordStore::open(dir, false).unwrap().0;
    let self_exe = "/bin/true".into();
    let program = PathBuf::new();
    let run_dir = dir.to_owned();
    (
        supervisors,
        Arc::new(SupervisorLauncher {
            self_exe,
            program,
            namespace: None,
            run_dir,
            is_jailed: false,
            system_roots: None,
            drain_timeout: nova_model::DEFAULT_DRAIN_TIMEOUT,
            records,
        }),
    )
}

fn id(workload: &str) -> WorkloadKey {
    format!("t/{workload}").parse().unwrap()
}

/// Builds the records of a previous agent process from `(name, index, uid)` tuples.
fn records<const N: usize>(entries: [(&str, u32, u32); N]) -> BTreeMap<String, SupervisorRecord> {
    let record = |index, user| SupervisorRecord { index: Some(index), user: Some(user), ..SupervisorRecord::default() };
    entries.map(|(name, index, user)| (instance_name(&id(name)), record(index, user))).into()
}

#[tokio::test]
async fn releases_uid_after_failed_start() {
    let dir = tempfile::tempdir().unwrap();
    let (mut supervisors, launcher) = fixture(dir.path(), 500);
    supervisors.users = Some(IdRange { first: 500, last: 500 });

    let try_start = async |pod: &str, workload: &str| {
        let workload = id(workload);
        supervisors.reassign(pod, Some(&workload)).await;
        supervisors.ensure_running(&workload, &launcher, || None).await.unwrap_err().to_string()
    };
    assert!(try_start("pod-a", "a").await.contains("--dedicated-config"));
    assert!(try_start("pod-b", "b").await.contains("--dedicated-users"), "the only UID is still allocated");
    supervisors.reassign("pod-a", None).await;
    assert!(try_start("pod-b", "b").await.contains("--dedicated-config"), "the UID was released");
}

#[tokio::test]
async fn waits_for_uid_of_stopping_supervisor() {
    let dir = tempfile::tempdir().unwrap();
    let (mut supervisors, launcher) = fixture(dir.path(), 500);
    supervisors.users = Some(IdRange { first: 500, last: 500 });

    let [old, new] = [id("old"), id("new")];
    supervisors.reassign("pod", Some(&old)).await;
    supervisors.allocate(&old, &launcher).await.unwrap();
    let running =
        ManagedSupervisor::new(&launcher, instance_name(&old), old.to_string(), PathBuf::new(), None, None, None);
    lock(&supervisors.state).running.insert(old, (running, JoinSet::new()));

    // The runtime has one thread, so the stop cannot finish before the start is polled.
    let stop = supervisors.reassign("pod", None);
    let start = supervisors.ensure_running(&new, &launcher, || None);
    let ((), result) = tokio::join!(biased; stop, start);

    assert!(matches!(result, Err(StartError::ReadTemplate(..))), "{result:?}");
    assert_eq!(supervisors.lookup(&new).unwrap().0.uid, 500);
}

#[tokio::test]
async fn separates_same_name_in_two_tenants() {
    let dir = tempfile::tempdir().unwrap();
    let (supervisors, launcher) = fixture(dir.path(), 500);
    let keys = [id("a"), "u/a".parse().unwrap()];
    for key in &keys {
        supervisors.allocate(key, &launcher).await.unwrap();
    }

    let [(first, first_ports), (second, second_ports)] = keys.map(|key| supervisors.lookup(&key).unwrap());
    assert!(first.uid != second.uid && first.socket != second.socket && first_ports != second_ports);
}

#[tokio::test]
async fn keeps_uids_when_range_changes() {
    let dir = tempfile::tempdir().unwrap();
    let (supervisors, launcher) = fixture(dir.path(), 500);
    supervisors.restore(&records([("far", 0, 600), ("near", 1, 502)]));
    assert_eq!(supervisors.allocate(&id("near"), &launcher).await.unwrap(), Allocation { index: 1, user: Some(502) });
    assert_eq!(supervisors.allocate(&id("next"), &launcher).await.unwrap(), Allocation { index: 3, user: Some(503) });
    assert!(supervisors.allocate(&id("far"), &launcher).await.unwrap_err().to_string().contains("user 600"));
    assert_eq!([502, 504, 600].map(|user| supervisors.is_free(user)), [false, true, false]);
}

#[tokio::test]
async fn locks_dir_owned_by_reassigned_uid() {
    let dir = tempfile::tempdir().unwrap();
    let agent_uid = nix::unistd::geteuid().as_raw();
    let (supervisors, launcher) = fixture(dir.path(), agent_uid);
    supervisors.restore(&records([("serves", 0, agent_uid)]));

    let dirs = ["serves.t", "next.t"].map(|name| dir.path().join(name).join(PRIVATE_DIR));
    for path in &dirs {
        dirs::create(path, 0o755, None, None).unwrap();
    }

    supervisors.allocate(&id("next"), &launcher).await.unwrap();
    let modes = dirs.map(|path| fs::metadata(path).unwrap().permissions().mode() & 0o777);
    assert_eq!(modes, [0o755, 0o700]);
}
