//! Anonymous volumes, and shares that cannot hold a database.

mod shared;

use std::fs;

use nova_local::client::Client;
use nova_local::home::Home;
use nova_local_api::Remove;
use nova_testkit::oci::{Layer, busybox};
use rustix::mount::{MountFlags, mount_bind, mount_remount};
use serde_json::json;

use crate::common::Host;

/// Writes an image whose `VOLUME /data` holds a file.
fn image(host: &Host) -> String {
    let files = Layer::new().dir("data", 0o755).file("data/seed", 0o644, "");
    let volumes = json!({"/data/": {}, "x/../data": {}, "/sys/fs/cgroup": {}, "/": {}});
    busybox().layer(files).config("Volumes", volumes).write(&host.dir().join("image"))
}

fn count(host: &Host) -> usize {
    host.json("volume ls --json").as_array().unwrap().len()
}

#[test]
#[ignore = "needs root and nova tools"]
fn removes_volumes_as_docker_does() {
    let Some(host) = Host::enter(&removes_volumes_as_docker_does) else { return };
    let host = host.rootless();
    let image = image(&host);
    let run =
        |flags| host.nova(&format!("run --isolation container --read-only {flags} {image} cp /data/seed /data/a"));

    run("--rm");
    run("--name deleted");
    host.nova("rm -v deleted");
    assert_eq!(count(&host), 0);

    run("--rm -v anonymous-data:/data");
    run("--name stopped");
    run("--name kept");
    host.nova("rm kept");
    assert_eq!(count(&host), 3);

    host.nova("volume prune --yes");
    assert_eq!(count(&host), 2);
}

#[test]
#[ignore = "needs root and nova tools"]
fn volumes_survive_recreation() {
    let Some(host) = Host::enter(&volumes_survive_recreation) else { return };
    image(&host);
    let compose = r#"services: { db: {
        image: "oci:./image", command: sleep 9999, stop_signal: KILL, volumes: [/extra], ports: ["8080:80"],
        x-nova: { isolation: container } } }"#;
    let edit = |from, to| fs::write(host.dir().join("compose.yaml"), compose.replace(from, to)).unwrap();

    edit("", "");
    host.nova("up -d --yes");
    host.nova("exec db touch /data/row /extra/row");

    // A container cannot inherit the disk of a microVM.
    let disk = format!("{}.ext4", host.json("volume ls --json")[0]["path"].as_str().unwrap());
    fs::write(&disk, "").unwrap();
    edit("9999", "9998");
    assert!(host.error("up -d --yes").contains("created for the other isolation"));
    assert_eq!(host.workload("work-db")["state"], "running");
    fs::remove_file(disk).unwrap();

    let frozen = host.dir().join("frozen");
    fs::create_dir(&frozen).unwrap();
    mount_bind(&frozen, &frozen).unwrap();
    mount_remount(&frozen, MountFlags::BIND | MountFlags::RDONLY, "").unwrap();
    edit("/extra", "/extra, './frozen/new:/new'");
    assert!(host.error("up -d --yes").contains("cannot share"));

    // As if `nova up` were interrupted between the removal of the old workload and the creation of the new one.
    let id = host.workload("work-db")["id"].as_str().unwrap().to_owned();
    let client = Client::new(&Home::at(host.nova_home()).unwrap(), || {});
    client.call(Remove { id, force: true, volumes: false, discard: false }).unwrap();
    assert!(host.try_nova("volume prune --yes").stderr.contains("kept for the next"));

    rustix::mount::unmount(&frozen, rustix::mount::UnmountFlags::DETACH).unwrap();
    host.nova("up -d --yes");
    host.nova("exec db ls /data/row /extra/row");

    host.nova("down");
    host.nova("up -d --yes");
    assert_eq!(host.nova("exec db ls /data"), "seed\n");
    assert_eq!(count(&host), 4);

    host.nova("down -v");
    assert_eq!(count(&host), 2);

    host.nova("volume prune --yes");
    assert_eq!(count(&host), 0);

    // Another mount replaces an anonymous volume.
    host.nova("up -d --yes");
    edit("/extra", "'./extra:/extra'");
    host.nova("up -d --yes");
    host.nova("volume prune --yes");
    assert_eq!(count(&host), 1);
}

#[test]
#[ignore = "variants: needs root, crun and QEMU"]
fn microvm_gets_volume_and_lock_warning() {
    let Some(host) = Host::enter(&microvm_gets_volume_and_lock_warning) else { return };
    let image = image(&host);
    let warns = |flags: &str| {
        let output = host.try_nova(&format!("run -d --read-only {flags} {image} sleep 9999"));
        assert_eq!(output.code, Some(0), "{output:?}");
        output.stderr.contains("can both write")
    };

    assert!(!warns("--isolation container -v ./src:/src"));
    assert!(!warns("--isolation container -v ./src:/src"));
    assert!(warns("--name vm -v ./src/db:/db"));
    assert!(!warns("--isolation container -v ./src:/src:ro -v ./src/db2:/db"));
    host.nova("exec vm cp /data/seed /data/copy");
}

#[test]
#[ignore = "needs root and nova tools"]
fn image_volume_hides_no_mount() {
    let Some(host) = Host::enter(&image_volume_hides_no_mount) else { return };
    let cases = [
        (json!({"/a/b/link": {}}), "/data"),
        (json!({"/a/b/link": {}}), "/data/db"),
        (json!({"/a/b/link": {}, "/a/b": {}}), "/data"),
        (json!({"/data/db": {}}), "/short"),
        (json!({"/data/db": {}}), "/dangling"),
    ];

    for (index, (volumes, target)) in cases.into_iter().enumerate() {
        let dirs = Layer::new().dir("data", 0o755).dir("data/db", 0o755).dir("a", 0o755).dir("a/b", 0o755);
        let files = dirs.symlink("a/b/link", "../../data").symlink("short", "/data/db").symlink("dangling", "short/x");
        let image = busybox().layer(files).config("Volumes", volumes).write(&host.dir().join(format!("image{index}")));

        host.nova(&format!("run --rm --isolation container -v ./kept:{target} {image} touch {target}/{index}"));
        assert!(host.dir().join(format!("kept/{index}")).exists(), "case {index}");
    }
}
