//! What the mount table says after each call.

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
use nova_uds_csi::carrier::Carrier;
use nova_uds_csi::wire::csi::NodeUnpublishVolumeRequest;
use tokio::task::JoinSet;
use tonic::Code;

use super::fixture::{A, B, C, GROUP, Node, Row};

fn rows<'r>(mounted: &'r [Row], place: &Path) -> Vec<&'r Row> {
    mounted.iter().filter(|row| row.place == place).collect()
}

fn system_error<T>(result: std::io::Result<T>) -> Option<Errno> {
    result.err().and_then(|error| error.raw_os_error()).map(Errno::from_raw)
}

fn put(kind: &str, at: &Path) {
    fs::create_dir_all(at).expect("made");
    mount(Some("other"), at, Some(kind), MsFlags::empty(), None::<&str>).expect("mounted");
}

#[tokio::test]
#[ignore = "root: needs root"]
async fn a_pod_has_a_small_file_system_of_its_own_in_which_no_link_is_followed() {
    let node = Node::with_mounts();
    let (folder, target) = (node.folder(A), node.target(A, "uds"));
    node.driver().await.node_publish_volume(node.volume(A, "uds", GROUP)).await.expect("published");
    let mounted = node.mounted();
    assert_eq!(mounted.len(), 2, "{mounted:?}");
    for place in [&folder, &target] {
        let [row] = rows(&mounted, place)[..] else { panic!("{mounted:?}") };
        let flags: BTreeSet<&str> = row.flags.split(',').collect();
        assert_eq!(flags, BTreeSet::from(["rw", "nosuid", "nodev", "noexec", "nosymfollow", "relatime"]));
        assert_eq!(row.kind, "tmpfs");
        for option in ["size=1024k", "nr_inodes=64", "mode=2770", "gid=65532"] {
            assert!(row.options.split(',').any(|own| own == option), "{option}: {row:?}");
        }
    }
    let folders: Vec<_> = fs::read_dir(node.path("uds")).expect("a folder").flatten().collect();
    assert_eq!(folders.len(), 1, "{folders:?}");

    let _app = UnixListener::bind(folder.join("app.sock")).expect("bound");
    fs::write(target.join("file"), "own").expect("written");
    symlink(folder.join("app.sock"), folder.join("far.sock")).expect("made");
    symlink("app.sock", folder.join("near.sock")).expect("made");
    symlink("file", folder.join("link")).expect("made");
    UnixStream::connect(folder.join("app.sock")).expect("the socket itself");
    assert_eq!(fs::read_to_string(folder.join("file")).expect("the file itself"), "own");
    for link in ["far.sock", "near.sock"] {
        assert_eq!(system_error(UnixStream::connect(folder.join(link))), Some(Errno::ELOOP), "{link}");
    }
    for place in [&folder, &target] {
        assert_eq!(system_error(File::open(place.join("link"))), Some(Errno::ELOOP), "{}", place.display());
    }
}

#[tokio::test]
#[ignore = "root: needs root"]
async fn no_device_program_or_foreign_file_works_there_and_all_is_the_groups() {
    let node = Node::with_mounts();
    node.driver().await.node_publish_volume(node.volume(A, "uds", GROUP)).await.expect("published");
    let folder = node.folder(A);
    let of = |name: &str| fs::metadata(folder.join(name)).expect("it is there");
    assert_eq!((of("").uid(), of("").gid(), of("").mode() & 0o7777), (0, 65532, 0o2770));
    let _app = UnixListener::bind(folder.join("app.sock")).expect("bound");
    assert_eq!(of("app.sock").gid(), 65532, "whatever the group of its maker is");

    mknod(&folder.join("null"), SFlag::S_IFCHR, Mode::S_IRWXU, makedev(1, 3)).expect("made");
    assert_eq!(system_error(File::open(folder.join("null"))), Some(Errno::EACCES));
    fs::write(node.path("outside"), "").expect("written");
    assert_eq!(system_error(fs::hard_link(node.path("outside"), folder.join("hard"))), Some(Errno::EXDEV));
    fs::write(folder.join("program"), "#!/bin/sh\n").expect("written");
    fs::set_permissions(folder.join("program"), Permissions::from_mode(0o6755)).expect("set");
    assert_eq!(system_error(Command::new(folder.join("program")).status()), Some(Errno::EACCES));
}

#[tokio::test]
#[ignore = "root: needs root"]
async fn a_pod_that_fills_its_folder_keeps_its_socket_and_harms_nobody() {
    let node = Node::with_mounts();
    let mut driver = node.driver().await;
    for pod in [A, B] {
        driver.node_publish_volume(node.volume(pod, "uds", GROUP)).await.expect("published");
    }
    let (folder, other) = (node.folder(A), node.folder(B));
    let _app = UnixListener::bind(folder.join("app.sock")).expect("bound");
    let full = (0..100).find_map(|file| File::create(folder.join(file.to_string())).err()).expect("a limit");
    assert_eq!(full.kind(), ErrorKind::StorageFull);
    UnixStream::connect(folder.join("app.sock")).expect("it still answers");
    let _neighbour = UnixListener::bind(other.join("app.sock")).expect("bound");
    let full = fs::write(other.join("file"), vec![1; (1 << 20) + 1]).expect_err("a limit");
    assert_eq!(full.kind(), ErrorKind::StorageFull);
    UnixStream::connect(other.join("app.sock")).expect("it still answers");
}

#[tokio::test]
#[ignore = "root: needs root"]
async fn a_volume_is_made_once_and_goes_once_whoever_restarts() {
    let mut node = Node::with_mounts();
    let mut driver = node.driver().await;
    driver.node_publish_volume(node.volume(A, "uds", GROUP)).await.expect("published");
    let before = node.mounted();
    let _app = UnixListener::bind(node.target(A, "uds").join("app.sock")).expect("bound");
    for round in 0..10 {
        if round == 5 {
            drop(driver);
            node.terminate();
            node.ended().await;
            assert_eq!(node.mounted(), before, "volumes stay without the driver");
            node.run();
            driver = node.driver().await;
        }
        driver.node_publish_volume(node.volume(A, "uds", GROUP)).await.expect("published again");
    }
    assert_eq!(node.mounted(), before);
    UnixStream::connect(node.folder(A).join("app.sock")).expect("the same folder");
    let changed = driver.node_publish_volume(node.volume(A, "uds", "1000")).await.expect_err("another group");
    assert_eq!(changed.code(), Code::AlreadyExists, "{changed}");
    for _ in 0..2 {
        driver.node_unpublish_volume(node.removal(A, "uds")).await.expect("removed");
        assert!(node.mounted().is_empty(), "{:?}", node.mounted());
        assert!(!node.folder(A).exists() && !node.target(A, "uds").exists());
    }
}

#[tokio::test]
#[ignore = "root: needs root"]
async fn a_volume_goes_also_when_it_is_in_use_mounted_twice_or_lost() {
    let node = Node::with_mounts();
    let mut driver = node.driver().await;
    let (folder, target) = (node.folder(A), node.target(A, "uds"));
    driver.node_publish_volume(node.volume(A, "uds", GROUP)).await.expect("published");
    mount(Some(&folder), &target, None::<&str>, MsFlags::MS_BIND, None::<&str>).expect("mounted twice");
    let held = [File::open(&folder).expect("opened"), File::open(&target).expect("opened")];
    driver.node_unpublish_volume(node.removal(A, "uds")).await.expect("removed");
    assert!(node.mounted().is_empty() && !folder.exists() && !target.exists(), "{:?}", node.mounted());
    assert!(node.said().contains("this volume is still in use"), "{}", node.said());
    drop(held);

    // As after a reboot: the kubelet knows of the volume, and nothing of it is left.
    driver.node_publish_volume(node.volume(A, "uds", GROUP)).await.expect("published");
    for place in [&target, &folder] {
        umount2(place, MntFlags::empty()).expect("unmounted");
    }
    fs::remove_dir_all(node.path("uds")).expect("removed");
    driver.node_unpublish_volume(node.removal(A, "uds")).await.expect("nothing is left to remove");
    driver.node_publish_volume(node.volume(A, "uds", GROUP)).await.expect("published anew");

    let outside = NodeUnpublishVolumeRequest { volume_id: "x".to_owned(), target_path: "/etc".to_owned() };
    let refused = driver.node_unpublish_volume(outside).await.expect_err("no volume");
    assert_eq!(refused.code(), Code::InvalidArgument);
}

#[tokio::test]
#[ignore = "root: needs root"]
async fn what_others_have_mounted_is_no_folder_for_a_pod() {
    let node = Node::with_mounts();
    let mut driver = node.driver().await;
    put("tmpfs", &node.folder(A));
    Carrier::verify(File::open(node.folder(A)).expect("opened").as_fd()).expect_err("links are followed there");
    driver.node_publish_volume(node.volume(A, "uds", GROUP)).await.expect("replaced: nobody used it");
    let mounted = node.mounted();
    let [made] = rows(&mounted, &node.folder(A))[..] else { panic!("{mounted:?}") };
    assert!(made.flags.contains("nosymfollow"), "{made:?}");
    Carrier::verify(File::open(node.folder(A)).expect("opened").as_fd()).expect("no link is followed there");

    put("ramfs", &node.folder(B));
    let refused = driver.node_publish_volume(node.volume(B, "uds", GROUP)).await.expect_err("not ours");
    assert_eq!(refused.code(), Code::AlreadyExists, "{refused}");
    put("ramfs", &node.target(C, "uds"));
    let refused = driver.node_publish_volume(node.volume(C, "uds", GROUP)).await.expect_err("not ours");
    assert_eq!(refused.code(), Code::FailedPrecondition, "{refused}");
    assert!(!node.folder(C).exists());
}

#[tokio::test]
#[ignore = "root: needs root"]
async fn a_second_volume_of_a_pod_is_refused_and_the_first_one_stays() {
    let node = Node::with_mounts();
    let mut driver = node.driver().await;
    driver.node_publish_volume(node.volume(A, "uds", GROUP)).await.expect("published");
    let before = node.mounted();
    let refused = driver.node_publish_volume(node.volume(A, "more", GROUP)).await.expect_err("one is enough");
    assert_eq!(refused.code(), Code::FailedPrecondition);
    assert!(refused.message().contains("mount that one in each of its containers"), "{refused}");
    driver.node_unpublish_volume(node.removal(A, "more")).await.expect("it is not there");
    assert_eq!(node.mounted(), before);
}

#[tokio::test]
#[ignore = "root: needs root"]
async fn many_calls_at_once_leave_nothing_behind() {
    let node = Node::with_mounts();
    let mut driver = node.driver().await;
    let pods: Vec<String> = (0..20).map(|pod| format!("{pod:08x}{}", &A[8..])).collect();
    let mut calls = JoinSet::new();
    for _ in 0..5 {
        for pod in &pods {
            let (volume, removal) = (node.volume(pod, "uds", GROUP), node.removal(pod, "uds"));
            let (mut one, mut other) = (driver.clone(), driver.clone());
            calls.spawn(async move { one.node_publish_volume(volume).await.map(drop) });
            calls.spawn(async move { other.node_unpublish_volume(removal).await.map(drop) });
        }
    }
    let ended = calls.join_all().await;
    assert_eq!(ended.len(), 200);
    assert!(ended.iter().all(Result::is_ok), "{ended:?}");
    for pod in &pods {
        driver.node_unpublish_volume(node.removal(pod, "uds")).await.expect("removed");
    }
    assert!(node.mounted().is_empty(), "{:?}", node.mounted());
    assert_eq!(fs::read_dir(node.path("uds")).expect("a folder").count(), 0);
}

#[tokio::test]
#[ignore = "root: needs root"]
async fn the_carrier_alone_makes_a_folder_once_and_removes_it() {
    let node = Node::with_mounts();
    let carrier = Carrier { root: node.path("pods"), size: 1 << 20, inodes: 16 };
    let pod = PodUid::new("pod-a").expect("a uid");
    let folder = carrier.make(&pod, 7).expect("made");
    assert_eq!(folder, carrier.folder(&pod));
    fs::write(folder.join("file"), "").expect("written");
    carrier.make(&pod, 7).expect("there already");
    assert!(folder.join("file").exists() && node.mounted().len() == 1);
    carrier.remove(&pod).expect("removed");
    carrier.remove(&pod).expect("gone already");
    assert!(!folder.exists() && node.mounted().is_empty());
}
