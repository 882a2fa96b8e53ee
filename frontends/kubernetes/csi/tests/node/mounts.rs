//! Tests that check the mount table after each CSI call.

use std::collections::BTreeSet;
use std::fs::{self, File, Permissions};
use std::io::ErrorKind;
use std::os::fd::AsFd;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::process::Command;

use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::stat::{Mode, SFlag, makedev, mknod};
use nova_proto::ids::PodUid;
use nova_uds_csi::provisioner::VolumeProvisioner;
use nova_uds_csi::wire::csi::NodeUnpublishVolumeRequest;
use tokio::task::JoinSet;
use tonic::Code;

use super::fixture::{FS_GROUP, MountEntry, POD_A, POD_B, POD_C, TestNode};

fn mounts_at<'r>(mounts: &'r [MountEntry], path: &Path) -> Vec<&'r MountEntry> {
    mounts.iter().filter(|entry| entry.mount_point == path).collect()
}

fn errno<T>(result: std::io::Result<T>) -> Option<Errno> {
    result.err().and_then(|error| error.raw_os_error()).map(Errno::from_raw)
}

fn mount_foreign(fs_type: &str, path: &Path) {
    fs::create_dir_all(path).unwrap();
    mount(Some("other"), path, Some(fs_type), MsFlags::empty(), None::<&str>).unwrap();
}

#[tokio::test]
#[ignore = "needs root"]
async fn mounts_bounded_nosymfollow_tmpfs() {
    let node = TestNode::with_mounts();
    let dir = node.pod_dir(POD_A);
    let target = node.target(POD_A, "uds");
    node.node_client().await.node_publish_volume(node.publish_request(POD_A, "uds", FS_GROUP)).await.unwrap();
    let mounts = node.mounts();
    assert_eq!(mounts.len(), 2, "{mounts:?}");
    for path in [&dir, &target] {
        let [entry] = mounts_at(&mounts, path)[..] else { panic!("{mounts:?}") };
        let flags: BTreeSet<&str> = entry.flags.split(',').collect();
        assert_eq!(flags, BTreeSet::from(["rw", "nosuid", "nodev", "noexec", "nosymfollow", "relatime"]));
        assert_eq!(entry.fs_type, "tmpfs");
        for option in ["size=1024k", "nr_inodes=64", "mode=2770", "gid=65532"] {
            assert!(entry.options.split(',').any(|actual| actual == option), "{option}: {entry:?}");
        }
    }
    let dirs: Vec<_> = fs::read_dir(node.path("uds")).unwrap().flatten().collect();
    assert_eq!(dirs.len(), 1, "{dirs:?}");

    let _app = UnixListener::bind(dir.join("app.sock")).unwrap();
    fs::write(target.join("file"), "own").unwrap();
    symlink(dir.join("app.sock"), dir.join("far.sock")).unwrap();
    symlink("app.sock", dir.join("near.sock")).unwrap();
    symlink("file", dir.join("link")).unwrap();
    UnixStream::connect(dir.join("app.sock")).unwrap();
    assert_eq!(fs::read_to_string(dir.join("file")).unwrap(), "own");
    for link in ["far.sock", "near.sock"] {
        assert_eq!(errno(UnixStream::connect(dir.join(link))), Some(Errno::ELOOP), "{link}");
    }
    for path in [&dir, &target] {
        assert_eq!(errno(File::open(path.join("link"))), Some(Errno::ELOOP), "{}", path.display());
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn blocks_devices_exec_and_hard_links() {
    let node = TestNode::with_mounts();
    node.node_client().await.node_publish_volume(node.publish_request(POD_A, "uds", FS_GROUP)).await.unwrap();
    let dir = node.pod_dir(POD_A);
    let stat = |name: &str| fs::metadata(dir.join(name)).unwrap();
    assert_eq!((stat("").uid(), stat("").gid(), stat("").mode() & 0o7777), (0, 65532, 0o2770));
    let _app = UnixListener::bind(dir.join("app.sock")).unwrap();
    assert_eq!(stat("app.sock").gid(), 65532, "socket should inherit the directory's group");

    mknod(&dir.join("null"), SFlag::S_IFCHR, Mode::S_IRWXU, makedev(1, 3)).unwrap();
    assert_eq!(errno(File::open(dir.join("null"))), Some(Errno::EACCES));
    fs::write(node.path("outside"), "").unwrap();
    assert_eq!(errno(fs::hard_link(node.path("outside"), dir.join("hard"))), Some(Errno::EXDEV));
    fs::write(dir.join("program"), "#!/bin/sh\n").unwrap();
    fs::set_permissions(dir.join("program"), Permissions::from_mode(0o6755)).unwrap();
    assert_eq!(errno(Command::new(dir.join("program")).status()), Some(Errno::EACCES));
}

#[tokio::test]
#[ignore = "needs root"]
async fn full_volume_affects_no_socket() {
    let node = TestNode::with_mounts();
    let mut driver = node.node_client().await;
    for pod in [POD_A, POD_B] {
        driver.node_publish_volume(node.publish_request(pod, "uds", FS_GROUP)).await.unwrap();
    }

    let dir = node.pod_dir(POD_A);
    let other = node.pod_dir(POD_B);
    let _app = UnixListener::bind(dir.join("app.sock")).unwrap();
    let full = (0..100).find_map(|file| File::create(dir.join(file.to_string())).err()).unwrap();
    assert_eq!(full.kind(), ErrorKind::StorageFull);

    UnixStream::connect(dir.join("app.sock")).unwrap();
    let _neighbor = UnixListener::bind(other.join("app.sock")).unwrap();
    let full = fs::write(other.join("file"), vec![1; (1 << 20) + 1]).unwrap_err();
    assert_eq!(full.kind(), ErrorKind::StorageFull);
    UnixStream::connect(other.join("app.sock")).unwrap();
}

#[tokio::test]
#[ignore = "needs root"]
async fn publish_and_unpublish_are_idempotent() {
    let mut node = TestNode::with_mounts();
    let mut driver = node.node_client().await;
    driver.node_publish_volume(node.publish_request(POD_A, "uds", FS_GROUP)).await.unwrap();
    let before = node.mounts();
    let _app = UnixListener::bind(node.target(POD_A, "uds").join("app.sock")).unwrap();

    for round in 0..10 {
        if round == 5 {
            drop(driver);
            node.terminate();
            node.wait_for_exit().await;
            assert_eq!(node.mounts(), before, "volumes should outlive the driver");
            node.start_driver();
            driver = node.node_client().await;
        }
        driver.node_publish_volume(node.publish_request(POD_A, "uds", FS_GROUP)).await.unwrap();
    }

    assert_eq!(node.mounts(), before);
    UnixStream::connect(node.pod_dir(POD_A).join("app.sock")).unwrap();
    let error = driver.node_publish_volume(node.publish_request(POD_A, "uds", "1000")).await.unwrap_err();
    assert_eq!(error.code(), Code::AlreadyExists, "{error}");

    for _ in 0..2 {
        driver.node_unpublish_volume(node.unpublish_request(POD_A, "uds")).await.unwrap();
        assert!(node.mounts().is_empty(), "{:?}", node.mounts());
        assert!(!node.pod_dir(POD_A).exists() && !node.target(POD_A, "uds").exists());
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn unpublishes_busy_or_lost_volume() {
    let node = TestNode::with_mounts();
    let mut driver = node.node_client().await;
    let dir = node.pod_dir(POD_A);
    let target = node.target(POD_A, "uds");
    driver.node_publish_volume(node.publish_request(POD_A, "uds", FS_GROUP)).await.unwrap();
    mount(Some(&dir), &target, None::<&str>, MsFlags::MS_BIND, None::<&str>).unwrap();
    let open_files = [File::open(&dir).unwrap(), File::open(&target).unwrap()];
    driver.node_unpublish_volume(node.unpublish_request(POD_A, "uds")).await.unwrap();
    assert!(node.mounts().is_empty() && !dir.exists() && !target.exists(), "{:?}", node.mounts());
    assert!(node.log().contains("volume is still in use"), "{}", node.log());
    drop(open_files);

    // Simulate a reboot: the kubelet still tracks the volume, but its mounts and directory are gone.
    driver.node_publish_volume(node.publish_request(POD_A, "uds", FS_GROUP)).await.unwrap();
    for path in [&target, &dir] {
        umount2(path, MntFlags::empty()).unwrap();
    }
    fs::remove_dir_all(node.path("uds")).unwrap();
    driver.node_unpublish_volume(node.unpublish_request(POD_A, "uds")).await.unwrap();
    driver.node_publish_volume(node.publish_request(POD_A, "uds", FS_GROUP)).await.unwrap();

    let request = NodeUnpublishVolumeRequest { volume_id: "x".to_owned(), target_path: "/etc".to_owned() };
    let error = driver.node_unpublish_volume(request).await.unwrap_err();
    assert_eq!(error.code(), Code::InvalidArgument);
}

#[tokio::test]
#[ignore = "needs root"]
async fn never_uses_foreign_mounts() {
    let node = TestNode::with_mounts();
    let mut driver = node.node_client().await;
    mount_foreign("tmpfs", &node.pod_dir(POD_A));
    VolumeProvisioner::verify(File::open(node.pod_dir(POD_A)).unwrap().as_fd()).unwrap_err();
    driver.node_publish_volume(node.publish_request(POD_A, "uds", FS_GROUP)).await.unwrap();
    let mounts = node.mounts();
    let [entry] = mounts_at(&mounts, &node.pod_dir(POD_A))[..] else { panic!("{mounts:?}") };
    assert!(entry.flags.contains("nosymfollow"), "{entry:?}");
    VolumeProvisioner::verify(File::open(node.pod_dir(POD_A)).unwrap().as_fd()).unwrap();

    mount_foreign("ramfs", &node.pod_dir(POD_B));
    let error = driver.node_publish_volume(node.publish_request(POD_B, "uds", FS_GROUP)).await.unwrap_err();
    assert_eq!(error.code(), Code::AlreadyExists, "{error}");
    mount_foreign("ramfs", &node.target(POD_C, "uds"));
    let error = driver.node_publish_volume(node.publish_request(POD_C, "uds", FS_GROUP)).await.unwrap_err();
    assert_eq!(error.code(), Code::FailedPrecondition, "{error}");
    assert!(!node.pod_dir(POD_C).exists());
}

#[tokio::test]
#[ignore = "needs root"]
async fn rejects_second_volume() {
    let node = TestNode::with_mounts();
    let mut driver = node.node_client().await;
    driver.node_publish_volume(node.publish_request(POD_A, "uds", FS_GROUP)).await.unwrap();
    let before = node.mounts();
    let error = driver.node_publish_volume(node.publish_request(POD_A, "more", FS_GROUP)).await.unwrap_err();
    assert_eq!(error.code(), Code::FailedPrecondition);
    assert!(error.message().contains("mount that one in each container"), "{error}");

    driver.node_unpublish_volume(node.unpublish_request(POD_A, "more")).await.unwrap();
    assert_eq!(node.mounts(), before);
}

#[tokio::test]
#[ignore = "needs root"]
async fn concurrent_calls_leak_no_mounts() {
    let node = TestNode::with_mounts();
    let mut driver = node.node_client().await;

    let pods: Vec<String> = (0..20).map(|pod| format!("{pod:08x}{}", &POD_A[8..])).collect();
    let mut calls = JoinSet::new();
    for _ in 0..5 {
        for pod in &pods {
            let publish = node.publish_request(pod, "uds", FS_GROUP);
            let unpublish = node.unpublish_request(pod, "uds");
            let mut publisher = driver.clone();
            let mut unpublisher = driver.clone();
            calls.spawn(async move { publisher.node_publish_volume(publish).await.map(drop) });
            calls.spawn(async move { unpublisher.node_unpublish_volume(unpublish).await.map(drop) });
        }
    }

    let results = calls.join_all().await;
    assert_eq!(results.len(), 200);
    assert!(results.iter().all(Result::is_ok), "{results:?}");

    for pod in &pods {
        driver.node_unpublish_volume(node.unpublish_request(pod, "uds")).await.unwrap();
    }

    assert!(node.mounts().is_empty(), "{:?}", node.mounts());
    assert_eq!(fs::read_dir(node.path("uds")).unwrap().count(), 0);
}

#[tokio::test]
#[ignore = "needs root"]
async fn provisioner_is_idempotent() {
    let node = TestNode::with_mounts();
    let provisioner = VolumeProvisioner { root: node.path("pods"), size: 1 << 20, inodes: 16 };
    let pod = PodUid::new("pod-a").unwrap();
    let dir = provisioner.provision(&pod, 7).unwrap();
    assert_eq!(dir, provisioner.dir(&pod));

    fs::write(dir.join("file"), "").unwrap();
    provisioner.provision(&pod, 7).unwrap();
    assert!(dir.join("file").exists() && node.mounts().len() == 1);

    provisioner.remove(&pod).unwrap();
    provisioner.remove(&pod).unwrap();
    assert!(!dir.exists() && node.mounts().is_empty());
}
