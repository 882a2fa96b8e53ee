//! Anonymous volumes, and shares that cannot hold a database.

mod shared;

use std::fs;

use nova_testkit::oci::{Layer, busybox};
use serde_json::json;

use crate::common::Host;
use crate::images::Cache;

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
fn damaged_record_prevents_pruning() {
    let cache = Cache::new();
    cache.nova("volume ls");

    let volume = cache.path("home/volumes/anonymous-0123456789ab-0");
    let record = cache.path("home/workloads/0123456789ab.json");
    fs::create_dir_all(&volume).unwrap();
    fs::write(&record, "half").unwrap();

    cache.assert_error("volume prune --yes", "is damaged");
    cache.assert_error("rmi --dangling", "is damaged");
    assert!(volume.exists());

    fs::remove_file(record).unwrap();
    cache.nova("volume prune --yes");
    assert!(!volume.exists());
}

#[test]
#[ignore = "needs root and nova tools"]
fn uses_created_volumes() {
    let Some(host) = Host::enter(&uses_created_volumes).map(Host::rootless) else { return };
    let run = format!("run --rm --isolation container -v a:/data {}", image(&host));

    host.nova("volume create a unused");
    host.nova(&format!("{run} touch /data/kept"));
    host.nova("volume create a");
    assert_eq!(host.nova(&format!("{run} ls /data")), "kept\nseed\n");
    assert_eq!(count(&host), 2);

    host.nova("volume rm a unused");
    assert_eq!(count(&host), 0);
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
