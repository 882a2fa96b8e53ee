//! `nova cp`. The tests of `nova_archive` cover hostile archives.

use nova_testkit::oci::{Image, Layer, busybox};

use crate::common::Host;

/// Copies from and to an exited workload, and checks that only `nova start` runs its command again.
fn check_exited_workload(host: &Host, isolation: &str) {
    let image = busybox().write(&host.dir().join("busybox"));
    let script = "echo run >> /data/runs; cat /input || exit 3";
    host.error(&format!("run --name job --isolation {isolation} -v data:/data {image} sh -c '{script}'"));
    let before = host.workload("job");

    assert_eq!(host.script("echo new > input; nova cp input job:/; nova cp job:/data/runs .; cat runs"), "run\n");
    assert_eq!(host.workload("job"), before);
    assert_eq!(host.script("nova start job; nova wait job; nova logs job"), "job\n0\nnew\n");
}

#[test]
#[ignore = "needs root and nova tools"]
fn follows_docker_path_rules() {
    let Some(host) = Host::enter(&follows_docker_path_rules).map(Host::rootless) else { return };
    let layer = Layer::new().program("sleep").dir("to", 0o755).symlink("alias", "/to").symlink("host", "/mnt/user");
    let image = Image::new().layer(layer).config("User", "7:8").write(&host.dir().join("image"));
    host.nova(&format!("run -d --name app --isolation container {image} sleep 1d"));

    host.script(
        "mkdir dir; head -c 3000000 /dev/urandom > dir/a; chmod 755 dir/a; ln -s a dir/link
         nova cp dir app:/to; nova cp dir app:to/renamed; nova cp dir/. app:/alias; nova cp -L dir/link app:/to/b
         echo c > c; tar cz c | nova cp - app:/to
         nova cp app:/to copy; diff -r dir copy/renamed; cmp dir/a copy/b; test -x copy/a -a -L copy/link
         nova cp -L app:/alias copy; nova cp app:/to/c copy/a; cmp c copy/a; nova cp app:/to/dir/. .; cmp a dir/a",
    );
    assert_eq!(host.script("echo $(ls copy)"), "a alias b c dir link renamed\n");
    assert!(host.script("nova cp app:/to/c - | tar tv --numeric-owner").contains(" 7/8 "));

    for (args, expected) in [
        ("app:/missing .", "no such file"),
        ("app:/host/work/c .", "no such file"),
        ("app:/alias .", "use -L"),
        ("app:/to c", "is a file"),
        ("app:/to/c missing/", "does not exist"),
        ("dir app:/to/c", "is a file"),
        ("dir app:/host/dir", "No such file"),
        ("c dir", "exactly one path"),
    ] {
        let error = host.error(&format!("cp {args}"));
        assert!(error.contains(expected), "{args}: {error}");
    }

    host.nova(&format!("run -d --name fixed --isolation container --read-only --tmpfs /tmp {image} sleep 1d"));
    assert!(host.error("cp c fixed:/to").contains("Read-only"));
    host.nova("cp c fixed:/tmp");
}

#[test]
#[ignore = "needs root and nova tools"]
fn accepts_foreign_archive() {
    let Some(host) = Host::enter(&accepts_foreign_archive).map(Host::rootless) else { return };
    let image = busybox().write(&host.dir().join("busybox"));
    host.nova(&format!("run -d --name app --isolation container {image} sleep 1d"));

    // The name is absolute, and a rootless container has no such user.
    host.script("echo text > file; tar -cP --owner 1000000 --transform 's|^|/tmp/|' file | nova cp -a - app:/");
    assert_eq!(host.nova("exec app sh -c 'cat /tmp/file; stat -c %u /tmp/file'"), "text\n0\n");
}

#[test]
#[ignore = "needs root and nova tools"]
fn copies_with_exited_container() {
    let Some(host) = Host::enter(&copies_with_exited_container).map(Host::rootless) else { return };
    check_exited_workload(&host, "container");
}

#[test]
#[ignore = "variants: needs root and the tools of nova"]
fn copies_with_exited_microvm() {
    let Some(host) = Host::enter(&copies_with_exited_microvm).map(Host::rootless) else { return };
    check_exited_workload(&host, "microvm");
}
