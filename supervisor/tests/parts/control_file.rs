//! The control service with an endpoints file as its source.

use std::path::PathBuf;

use nova_daemon::file_watch::POLL_INTERVAL;
use nova_supervisor::control::file::FileSource;
use nova_supervisor::endpoint::EndpointStage;
use nova_testkit::bundles::write_atomic;
use tempfile::TempDir;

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

/// Starts a node that watches a new endpoints file, and waits until its endpoint is serving.
async fn start_watching() -> (TestNode, PathBuf, TempDir) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("endpoints.yaml");
    std::fs::write(&path, ONE_ENDPOINT).unwrap();
    let node = TestNode::start();
    tokio::spawn(FileSource::new(path.clone(), "node-1".into()).run(node.control.clone()));
    until("the endpoint is serving", || serving_generations(&node) == [1]).await;
    (node, path, dir)
}

fn serving_generations(node: &TestNode) -> Vec<u64> {
    let table = node.table.load();
    let serving = table.iter().filter(|endpoint| endpoint.stage() == EndpointStage::Serving);
    serving.map(|endpoint| endpoint.spec().generation).collect()
}

#[tokio::test]
async fn ignores_invalid_file_and_reloads_valid() {
    let (node, path, _dir) = start_watching().await;
    let a = node.endpoint("pod-a");

    // A second endpoint with the same address invalidates the whole file.
    let second = ONE_ENDPOINT.replace("endpoints:", "").replace("service-a", "service-b").replace("pod-a", "pod-b");
    std::fs::write(&path, format!("{ONE_ENDPOINT}{second}")).unwrap();
    assert!(FileSource::new(path.clone(), "node-1".into()).load().is_err(), "duplicate addresses must be rejected");
    let second = second.replace("0.21", "0.22");
    write_atomic(&path, format!("{ONE_ENDPOINT}{second}").as_bytes());
    until("both endpoints are serving", || serving_generations(&node) == [1, 1]).await;
    assert!(std::sync::Arc::ptr_eq(&a, &node.endpoint("pod-a")), "the first endpoint must be unchanged");

    std::fs::write(&path, format!("endpoints:{second}")).unwrap();
    until("the first endpoint is removed", || node.table.load().len() == 1).await;
    assert_eq!(a.stage(), EndpointStage::Closed);
}

#[tokio::test]
async fn drain_waits_for_active_acceptors() {
    let (node, path, _dir) = start_watching().await;
    let a = node.endpoint("pod-a");
    let acceptor = a.register_acceptor();
    std::fs::write(&path, ONE_ENDPOINT.replace("state: ready", "state: draining")).unwrap();
    until("the endpoint is draining", || a.stage() == EndpointStage::Draining).await;
    tokio::time::sleep(std::time::Duration::from_millis(100)).await;
    assert_eq!(a.stage(), EndpointStage::Draining, "the accept queue may still hold connections");

    let late = a.try_admit().unwrap();
    drop(acceptor);
    tokio::time::sleep(std::time::Duration::from_millis(100)).await;
    assert_eq!(a.stage(), EndpointStage::Draining, "the late connection is still open");

    drop(late);
    until("the endpoint is closed", || a.stage() == EndpointStage::Closed).await;
    let status = a.status.load_full().unwrap();
    assert!(status.reason.as_str() != "drain_timeout", "{status:?}");
}

#[tokio::test]
async fn ignores_partially_written_file() {
    let (node, path, _dir) = start_watching().await;
    let a = node.endpoint("pod-a");

    // Simulates a slow in-place write: every poll sees different content that is valid on its own.
    for round in 0..40 {
        std::fs::write(&path, format!("endpoints: []\n{}", "#\n".repeat(round))).unwrap();
        tokio::time::sleep(POLL_INTERVAL / 2).await;
    }

    std::fs::write(&path, ONE_ENDPOINT).unwrap();
    tokio::time::sleep(POLL_INTERVAL * 5).await;
    assert_eq!(a.stage(), EndpointStage::Serving);
    assert!(std::sync::Arc::ptr_eq(&a, &node.endpoint("pod-a")), "the endpoint must be unchanged");
}

#[tokio::test]
async fn survives_fifo_or_device_as_file() {
    let (node, path, _dir) = start_watching().await;
    std::fs::remove_file(&path).unwrap();
    nix::unistd::mkfifo(&path, nix::sys::stat::Mode::S_IRWXU).unwrap();
    assert!(FileSource::new(path.clone(), "node-1".into()).load().is_err(), "a FIFO must be rejected");

    std::fs::remove_file(&path).unwrap();
    std::os::unix::fs::symlink("/dev/zero", &path).unwrap();
    assert!(FileSource::new(path.clone(), "node-1".into()).load().is_err(), "a device must be rejected");

    std::fs::remove_file(&path).unwrap();
    std::fs::write(&path, ONE_ENDPOINT.replace("generation: 1", "generation: 2")).unwrap();
    until("the restored file is loaded", || serving_generations(&node) == [2]).await;
}
