//! Endpoints from a file: the same service, another source.

use nova_daemon::file_watch::POLL_INTERVAL;
use nova_supervisor::control::file::FileSource;
use nova_supervisor::endpoint::EndpointStage;

use crate::control_support::{TestNode, until};

const ONE_ENDPOINT: &str = "
endpoints:
  - workload_id: service-a
    tenant: t
    pod_uid: pod-a
    generation: 1
    workload_ip: 127.0.0.21
    backend: {hybrid: {file: v.sock, half_close: false}}
    ports: [{name: https, port: 8443, target_port: 8080, mode: mtls, protocol: http}]
    state: ready
    boot_token: 000102030405060708090a0b0c0d0e0f
";

#[tokio::test]
async fn ignores_invalid_file_and_reloads_valid() {
    let dir = tempfile::tempdir().expect("a folder");
    let path = dir.path().join("endpoints.yaml");
    std::fs::write(&path, ONE_ENDPOINT).expect("writable");
    let node = TestNode::start();
    let watcher = tokio::spawn(FileSource::new(path.clone(), "node-1".into()).run(node.control.clone()));
    until("the endpoint is known", || !node.table.load().is_empty()).await;
    let a = node.endpoint("pod-a");
    until("it serves", || a.stage() == EndpointStage::Serving).await;

    // A second valid endpoint beside a broken row: nothing of the file counts.
    let second = ONE_ENDPOINT.replace("endpoints:", "").replace("service-a", "service-b").replace("pod-a", "pod-b");
    std::fs::write(&path, format!("{ONE_ENDPOINT}{second}")).expect("writable");
    assert!(FileSource::new(path.clone(), "node-1".into()).load().is_err(), "two endpoints with one address");
    let renamed = dir.path().join("new");
    let second = second.replace("0.21", "0.22");
    std::fs::write(&renamed, format!("{ONE_ENDPOINT}{second}")).expect("writable");
    std::fs::rename(&renamed, &path).expect("same folder");
    until("the second serves", || node.table.load().iter().filter(|e| e.stage() == EndpointStage::Serving).count() == 2).await;
    assert!(std::sync::Arc::ptr_eq(&a, &node.endpoint("pod-a")), "the first was not touched");

    std::fs::write(&path, format!("endpoints:{second}")).expect("writable");
    until("the first is drained and gone", || node.table.load().len() == 1).await;
    assert_eq!(a.stage(), EndpointStage::Closed);
    watcher.abort();
}

#[tokio::test]
async fn drain_waits_for_active_acceptors() {
    let dir = tempfile::tempdir().expect("a folder");
    let path = dir.path().join("endpoints.yaml");
    let node = TestNode::start();
    let watcher = watch_until_serving(&path, &node).await;
    let a = node.endpoint("pod-a");
    let acceptor = a.register_acceptor();
    std::fs::write(&path, ONE_ENDPOINT.replace("state: ready", "state: draining")).expect("writable");
    until("it drains", || a.stage() == EndpointStage::Draining).await;
    tokio::time::sleep(std::time::Duration::from_millis(100)).await;
    assert_eq!(a.stage(), EndpointStage::Draining, "somebody may be in a queue");
    let late = a.try_admit().expect("one of them");
    drop(acceptor);
    tokio::time::sleep(std::time::Duration::from_millis(100)).await;
    assert_eq!(a.stage(), EndpointStage::Draining, "and is served now");
    drop(late);
    until("it is closed", || a.stage() == EndpointStage::Closed).await;
    let status = a.status.load_full().expect("told");
    assert!(status.reason != "drain_timeout", "{status:?}");
    watcher.abort();
}

/// Watches `path` like a running supervisor, until the endpoint of `ONE` serves.
async fn watch_until_serving(path: &std::path::Path, node: &TestNode) -> tokio::task::JoinHandle<std::convert::Infallible> {
    std::fs::write(path, ONE_ENDPOINT).expect("writable");
    let source = FileSource::new(path.to_owned(), "node-1".into());
    let watcher = tokio::spawn(source.run(node.control.clone()));
    until("it serves", || node.table.load().iter().any(|endpoint| endpoint.stage() == EndpointStage::Serving)).await;
    watcher
}

#[tokio::test]
async fn ignores_partially_written_file() {
    let dir = tempfile::tempdir().expect("a folder");
    let path = dir.path().join("endpoints.yaml");
    let node = TestNode::start();
    let watcher = watch_until_serving(&path, &node).await;
    let a = node.endpoint("pod-a");
    // Somebody writes in place and is never done for long: at every look the file is another beginning of a list.
    for round in 0..40 {
        std::fs::write(&path, format!("endpoints: []\n{}", "#\n".repeat(round))).expect("writable");
        tokio::time::sleep(POLL_INTERVAL / 2).await;
    }
    std::fs::write(&path, ONE_ENDPOINT).expect("writable");
    tokio::time::sleep(POLL_INTERVAL * 5).await;
    assert_eq!(a.stage(), EndpointStage::Serving);
    assert!(std::sync::Arc::ptr_eq(&a, &node.endpoint("pod-a")), "it was not touched");
    watcher.abort();
}

#[tokio::test]
async fn survives_fifo_or_device_as_file() {
    let dir = tempfile::tempdir().expect("a folder");
    let path = dir.path().join("endpoints.yaml");
    let node = TestNode::start();
    let watcher = watch_until_serving(&path, &node).await;
    std::fs::remove_file(&path).expect("removable");
    nix::unistd::mkfifo(&path, nix::sys::stat::Mode::S_IRWXU).expect("a pipe");
    assert!(FileSource::new(path.clone(), "node-1".into()).load().is_err(), "a pipe is no list");
    std::fs::remove_file(&path).expect("removable");
    std::os::unix::fs::symlink("/dev/zero", &path).expect("a link");
    assert!(FileSource::new(path.clone(), "node-1".into()).load().is_err(), "a device is no list");
    std::fs::remove_file(&path).expect("removable");
    std::fs::write(&path, ONE_ENDPOINT.replace("generation: 1", "generation: 2")).expect("writable");
    until("the mended file is followed", || {
        node.table.load().iter().any(|e| e.spec().generation == 2 && e.stage() == EndpointStage::Serving)
    })
    .await;
    watcher.abort();
}
