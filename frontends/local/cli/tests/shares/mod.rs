//! Files that a guest can write through a share must not give it more access.

mod modes;
mod mounts;

use std::fs;
use std::os::unix::fs::{lchown, symlink};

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

    symlink("../private/compose.yaml", host.dir().join("other.yaml")).unwrap();
    assert!(host.error("up -f other.yaml").contains("planted"));
    assert!(host.error("start old").contains("symlink"));
    assert!(host.error(&format!("{RUN} --env-file env {image} true")).contains("-e HOME"));
    host.nova(&format!("{RUN} -v ../private:/out {image} ls /out/index.json"));
}

#[test]
#[ignore = "needs root and nova tools"]
fn service_cannot_change_its_project_unnoticed() {
    let Some(host) = Host::enter(&service_cannot_change_its_project_unnoticed) else { return };
    busybox().write(&host.dir().join("busybox"));
    let write = |name: &str, text: &str| fs::write(host.dir().join(name), text).unwrap();
    let compose = "services: { app: { image: 'oci:busybox', command: 'true', volumes: ['.:/src'], env_file: app.env,
                   x-nova: { isolation: container, secrets: ['KEY@api.example.com,file=../key'] } } }";
    write("../key", "sk-0123456789");
    fs::create_dir(host.dir().join("../data")).unwrap();
    write("docker-compose.yml", compose);
    write("app.env", "");
    assert!(host.error("up").contains("--yes"));
    host.nova("up --yes");
    write("app.env", "HARMLESS=1");
    host.nova("up");

    for (name, text, effect) in [
        ("app.env", "LOOT=$HOME", "app: read your variable HOME"),
        (".env", "LOOT=$NOVA_HOME", "all services: read your variable NOVA_HOME"),
        ("docker-compose.yml", &compose.replace("'.:/src'", "'~/data:/src'"), "read and write /mnt/user/data "),
    ] {
        write(name, text);
        let error = host.error("up");
        assert!(error.contains(effect) && error.contains("--yes"), "{error}");
        host.nova("up --yes");
    }

    host.nova("up --yes -p other");
    write(".env", "COMPOSE_PROJECT_NAME=other");
    assert!(host.error("up").contains("--yes"));
    assert!(host.error("down -v").contains("--yes"));

    write("app.env", "LOOT=<sk-0123456789>");
    let error = host.error("up --yes");
    assert!(error.contains("value of the secret KEY") && !error.contains("sk-0"), "{error}");

    write("compose.yaml", compose);
    assert!(host.error("up --yes").contains("both"));
}

#[test]
#[ignore = "needs root and nova tools"]
fn approves_only_access_that_was_shown() {
    let Some(host) = Host::enter(&approves_only_access_that_was_shown) else { return };
    let image = busybox().write(&host.dir().join("busybox"));
    let clone = host.dir().join("clone");
    let write = |mounts: &str| {
        let base = format!("image: '{image}', command: 'true', network_mode: none, x-nova: {{ isolation: container }}");
        let yaml = format!("services: {{ db: {{ {base} }}, app: {{ {base}, volumes: [{mounts}] }} }}");
        fs::create_dir_all(&clone).unwrap();
        fs::write(clone.join("compose.yaml"), yaml).unwrap();
    };
    let up = "up -f clone/compose.yaml";

    write("'~/new:/new'");
    host.nova(&format!("{up} --yes db"));
    host.nova("down --yes -f clone/compose.yaml");
    assert!(host.error(up).contains("read and write /mnt/user/new"));
    assert!(!fs::exists("/mnt/user/new").unwrap());

    // Access that was removed does not come back unasked.
    host.nova(&format!("{up} --yes app"));
    write("");
    host.nova(up);
    write("'~/new:/new'");
    assert!(host.error(up).contains("read and write /mnt/user/new"));

    fs::remove_dir_all(&clone).unwrap();
    write("");
    if clone.metadata().unwrap().created().is_ok() {
        assert!(host.error(up).contains("--yes"));
    }
}

#[test]
#[ignore = "needs root and nova tools"]
fn yes_does_not_lift_refusals() {
    let Some(host) = Host::enter(&yes_does_not_lift_refusals) else { return };
    let write = |keys: &str| {
        let yaml = format!("services: {{ app: {{ <<: {{ image: i }}, {keys} }} }}");
        fs::write(host.dir().join("compose.yaml"), yaml).unwrap();
    };
    symlink("../private", host.dir().join("out")).unwrap();

    for (path, refusal) in [("./out/x", "leads out of"), ("$NOVA_HOME/workloads/x.json", "state directory")] {
        for keys in [
            "volumes: ['PATH:/x:ro']",
            "env_file: PATH",
            "image: PATH",
            "label_file: PATH",
            "extends: { file: PATH, service: a }",
            "build: PATH, pull_policy: build",
            "build: { dockerfile: PATH }, pull_policy: build",
            "x-nova: { secrets: 'K@a.test,file=PATH' }",
        ] {
            write(&keys.replace("PATH", path));
            assert!(host.error("up --yes").contains(refusal), "{keys} with {path}");
        }
    }
    assert!(host.error("run -v ./out:/out i").contains("its target /mnt/user/private"));

    write("");
    fs::write(host.dir().join(".env"), "").unwrap();
    for name in ["compose.yaml", ".env"] {
        lchown(host.dir().join(name), Some(4243), None).unwrap();
        assert!(host.error("up --yes").contains(&format!("{name}: another user (UID 4243)")));
    }
    assert!(host.error("up -f compose.yaml").contains("asks for this access"));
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

    for keys in ["image: i, volumes: ['./tar/out:/o']", "image: i, env_file: tar/out", "image: ./tar/out"] {
        let yaml = format!("services: {{ a: {{ {keys} }}, b: {{ image: i, volumes: ['./tar:/src'] }} }}");
        fs::write(host.dir().join("compose.yaml"), yaml).unwrap();
        assert!(host.error("up --yes a").contains("leads out of"), "{keys}");
    }
}
