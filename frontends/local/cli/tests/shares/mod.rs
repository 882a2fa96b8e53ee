//! Files that a guest can write through a share must not give it more access.

mod modes;
mod mounts;

use std::fs;
use std::os::unix::fs::symlink;

use nova_testkit::oci::busybox;
use nova_testkit::programs::write_script;

use crate::common::Host;

const RUN: &str = "run --isolation container";

#[test]
#[ignore = "needs root and nova tools"]
fn guest_cannot_supply_host_programs() {
    let Some(host) = Host::enter(&guest_cannot_supply_host_programs) else { return };
    let image = busybox().write(&host.dir().join("busybox"));

    for name in ["mksquashfs", "unsquashfs", "crun"] {
        write_script(&host.dir().join(name), "#!/bin/sh\nexit 1");
    }

    let script =
        "cd /host; for p in bin tools kernel/boot user; do touch $p && echo $p; done; mv kernel/lib kernel/x; :";
    let mut run = host.command(&format!("{RUN} -v /mnt:/host {image} sh -c '{script}'"));
    let output = host.output(run.env("PATH", "/mnt/user/work:/usr/bin:/bin"));
    assert!(output.stdout == "user\n" && output.stderr.contains("busy"), "{output:?}");
    assert!(host.error(&format!("{RUN} -v /mnt/tools:/tools {image} true")).contains("read-only"));
}

#[test]
#[ignore = "needs root and nova tools"]
fn planted_symlink_is_not_followed() {
    let Some(host) = Host::enter(&planted_symlink_is_not_followed) else { return };
    let image = busybox().write(&host.dir().join("busybox"));
    busybox().write(&host.dir().join("../private"));
    host.nova(&format!("{RUN} --name old -v ./out:/out:ro {image} true"));
    host.nova(&format!("{RUN} --rm -v .:/src -w /src {image} sh -c 'rmdir out; ln -s ../private out; echo HOME >env'"));

    for args in [
        format!("-v ./out:/out {image}"),
        format!("--env-file out/index.json {image}"),
        format!("--secret KEY@api.example.com,file=out/oci-layout {image}"),
        "oci:out".to_owned(),
    ] {
        assert!(host.error(&format!("{RUN} {args} true")).contains("its target /mnt/user/private"), "{args}");
    }

    assert!(host.error("start old").contains("symlink"));
    assert!(host.error(&format!("{RUN} --env-file env {image} true")).contains("-e HOME"));
    host.nova(&format!("{RUN} -v ../private:/out {image} ls /out/index.json"));
}

#[test]
#[ignore = "needs root and nova tools"]
fn refuses_private_paths() {
    let Some(host) = Host::enter(&refuses_private_paths) else { return };
    symlink("../private", host.dir().join("out")).unwrap();
    let record = format!("{}/workloads/x.json", host.nova_home().display());

    for (path, refusal) in [("./out/x", "leads out of"), (&record, "state directory")] {
        for args in ["-v PATH:/x:ro i", "--env-file PATH i", "PATH", "--secret K@a.test,file=PATH i"] {
            let args = args.replace("PATH", path);
            let error = host.error(&format!("{RUN} {args}"));
            assert!(error.contains(refusal), "{args}: {error}");
        }
    }
    assert!(host.error("run -v ./out:/out i").contains("its target /mnt/user/private"));
}

#[test]
#[ignore = "needs root and nova tools"]
fn distrusts_mounted_directories() {
    let Some(host) = Host::enter(&distrusts_mounted_directories) else { return };
    fs::create_dir(host.dir().join("tar")).unwrap();
    fs::write(host.dir().join("private"), "A=b").unwrap();
    symlink("../private", host.dir().join("tar/out")).unwrap();

    for args in ["-v ./tar/out:/o i", "--env-file tar/out i", "--secret K@a.test,file=tar/out i", "./tar/out"] {
        let error = host.error(&format!("run --isolation container -v ./tar:/src:ro {args}"));
        assert!(error.contains("leads out of"), "{args}: {error}");
    }
}
