//! Volumes that several workloads mount.

use std::fs;
use std::os::unix::fs::symlink;

use nova_testkit::oci::{Layer, busybox};

use crate::common::Host;

const CONTAINER: &str = "run --rm --isolation container";

/// Writes an image whose `/www` belongs to user 33.
fn app_image(host: &Host) -> String {
    let files = Layer::new().owner(33, 33).dir("www", 0o2750).dir("www/sub", 0o755).file("www/sub/seed", 0o640, "");
    busybox().layer(files).write(&host.dir().join("app"))
}

fn check_owners(host: &Host, web_isolation: &str) {
    let app = app_image(host);
    let web = busybox().write(&host.dir().join("web"));
    host.nova(&format!("run -d --name web --isolation {web_isolation} -v www:/www:shared {web} sleep 1d"));

    let output = host.try_nova(&format!("run --rm -u 33:33 --volumes-from web {app} touch /www/new"));
    assert!(output.code == Some(0) && output.stderr.contains("share the volume www"), "{output:?}");

    let stat = "stat -c %u:%g:%a /www /www/sub/seed /www/new";
    assert_eq!(host.nova(&format!("exec web {stat}")), "33:33:2750\n33:33:640\n33:33:644\n");
}

#[test]
#[ignore = "variants: needs root, crun and QEMU"]
fn microvm_fills_volume_of_container() {
    let Some(host) = Host::enter(&microvm_fills_volume_of_container).map(Host::rootless) else { return };
    check_owners(&host, "container");
}

#[test]
#[ignore = "variants: needs root, crun and QEMU"]
fn microvms_share_volume() {
    let Some(host) = Host::enter(&microvms_share_volume).map(Host::rootless) else { return };
    check_owners(&host, "microvm");
}

#[test]
#[ignore = "variants: needs root, crun and QEMU"]
fn remedy_shares_data_of_disk() {
    let Some(host) = Host::enter(&remedy_shares_data_of_disk) else { return };
    let app = app_image(&host);
    host.nova(&format!("run --name old -u 33:33 -v www:/www {app} touch /www/row"));

    let error = host.error(&format!("run -v www:/www:shared {app} true"));
    let remedy = error.split('`').nth(1).unwrap().trim_start_matches("nova ");
    host.nova(&remedy.replace("busybox", &app));

    let stat = "stat -c %u:%a /www /www/row";
    assert_eq!(host.nova(&format!("{CONTAINER} -v www-shared:/www {app} {stat}")), "33:2750\n33:644\n");
}

#[test]
#[ignore = "needs root and nova tools"]
fn symlinks_stay_in_volume() {
    let Some(host) = Host::enter(&symlinks_stay_in_volume) else { return };
    let app = app_image(&host);
    let outside = host.dir().join("outside");
    fs::create_dir(&outside).unwrap();

    assert_eq!(host.nova(&format!("{CONTAINER} -v www:/www:nocopy {app} ls /www")), "");
    host.nova(&format!("{CONTAINER} -v www:/www {app} ln -s {} /www/out", outside.display()));

    let list = |subpath| format!("{CONTAINER} --mount src=www,dst=/x,volume-subpath={subpath} {app} ls /x");
    assert_eq!(host.nova(&list("sub")), "seed\n");
    assert!(host.error(&list("out")).contains("No such file"));

    // A microVM's kernel can write to the whole directory.
    let planted = host.nova_home().join("volumes/planted");
    fs::create_dir(&planted).unwrap();
    symlink(&outside, planted.join("data")).unwrap();
    host.error(&format!("{CONTAINER} -v planted:/www {app} touch /www/x"));

    fs::remove_file(planted.join("data")).unwrap();
    symlink(outside.join("created"), planted.join("filled")).unwrap();
    host.error(&format!("{CONTAINER} -v planted:/www {app} true"));
    assert_eq!(fs::read_dir(outside).unwrap().count(), 0);
}
