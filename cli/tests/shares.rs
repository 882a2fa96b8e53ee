//! Files that a guest can write through a share must not give it more access.

use std::fs;
use std::os::unix::fs::symlink;

use nova_testkit::oci::busybox;
use nova_testkit::programs::write_script;

use crate::common::Host;

const RUN: &str = "run --isolation container";

#[test]
#[ignore = "nova: needs root and crun"]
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
#[ignore = "nova: needs root and crun"]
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

    symlink("../private/compose.yaml", host.dir().join("other.yaml")).unwrap();
    assert!(host.error("up -f other.yaml").contains("planted"));
    assert!(host.error("start old").contains("symlink"));
    assert!(host.error(&format!("{RUN} --env-file env {image} true")).contains("-e HOME"));
    host.nova(&format!("{RUN} -v ../private:/out {image} ls /out/index.json"));
}

#[test]
#[ignore = "nova: needs root and crun"]
fn service_cannot_change_its_project_unnoticed() {
    let Some(host) = Host::enter(&service_cannot_change_its_project_unnoticed) else { return };
    busybox().write(&host.dir().join("busybox"));
    let write = |name: &str, text: &str| fs::write(host.dir().join(name), text).unwrap();
    let compose = "services: { app: { image: 'oci:busybox', command: 'true', volumes: ['.:/src'], env_file: app.env,
                   x-nova: { isolation: container, secrets: ['KEY@api.example.com,file=../key'] } } }";
    write("../key", "sk-0123456789");
    write("docker-compose.yml", compose);
    write("app.env", "");
    host.nova("up");
    host.nova("up");

    for (name, text, effect) in [
        ("app.env", "LOOT=$HOME", "host variables: HOME"),
        (".env", "COMPOSE_PROJECT_NAME=work", ".env"),
        ("docker-compose.yml", &compose.replace("'.:/src'", "'~:/src'"), "mounts /mnt/user"),
    ] {
        write(name, text);
        let error = host.error("up");
        assert!(error.contains(effect) && error.contains("--yes"), "{error}");
        host.nova("up --yes");
    }

    write(".env", "COMPOSE_PROJECT_NAME=other");
    assert!(host.error("down -v").contains("--yes"));

    write("app.env", "LOOT=<sk-0123456789>");
    let error = host.error("up --yes");
    assert!(error.contains("value of the secret KEY") && !error.contains("sk-0"), "{error}");

    write("compose.yaml", compose);
    assert!(host.error("up --yes").contains("both"));
}
