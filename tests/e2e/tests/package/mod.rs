//! Tests the files of `cargo xtask dist`, following docs/install.md and docs/node/install.md.

mod machine;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use nova_testkit::audit_export::{CREATE_TLS_FILES, example};
use nova_testkit::programs::{copy_program, installed, try_run};
use nova_testkit::{oci, workspace_root};
use serde_json::Value;

use self::machine::Machine;
use crate::platform;

const UNITS: &str = "nova-supervisor@a nova-supervisor@b nova-syscall-supervisor nova-agent";

/// Fails unless some kind of workload can run. The machine has no KVM, and its `/dev/net/tun` may be open only to root.
const DOCTOR: &str = "NOVA_ALLOW_EMULATION=1 nova doctor";

/// Capability masks, as in `/proc/PID/status`.
const NET_BIND_SERVICE: &str = "0000000000000400";
const NET_ADMIN: &str = "0000000000001000";

const PLACEMENTS: &str = r#"
endpoints:
  - workload_id: web
    tenant: shop
    pod_uid: web-1
    workload_ip: 10.64.3.21
    guest: { image: "IMAGE", user: nobody, command: [httpd, -f, -p, "8080"] }
    ports: [{ name: https, port: 8443, target_port: 8080, mode: mtls, protocol: http }]
"#;

/// Issues the SVID of the workload in [`PLACEMENTS`], and makes the supervisors use it instead of SPIRE.
const ISSUE_SVID: &str = r#"
key='-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes'
cd /etc/nova/certificates
openssl req -x509 $key -subj /CN=ca -addext keyUsage=critical,keyCertSign -keyout /root/ca.key -out bundle.pem
openssl req -x509 $key -subj /CN=web -CA bundle.pem -CAkey /root/ca.key -keyout web.shop.key -out web.shop.crt \
    -addext subjectAltName=URI:spiffe://example.org/t/shop/w/web -addext basicConstraints=critical,CA:FALSE \
    -addext keyUsage=critical,digitalSignature -addext extendedKeyUsage=serverAuth,clientAuth
chown nova web.shop.key
sed -i 's/^source = .*/source = "files"/' ../supervisor-?.toml
sed -i 's|^socket = "/run/spire.*|dir = "/etc/nova/certificates"|' ../supervisor-?.toml
systemctl restart nova-supervisor@a nova-supervisor@b
"#;

const WAIT_UNTIL_SERVING: &str = r#"
for instance in a b; do
    eventually "nova-supervisor endpoints --json --socket /run/nova/$instance/admin.sock | grep '\"phase\":\"SERVING\"'"
done
"#;

/// Repacks the package as a later version, with a different supervisor.
const BUILD_UPGRADE: &str = r#"
dpkg-deb --raw-extract /mnt/nova.deb /var/tmp/next
sed -i 's/^Version: .*/&+next/' /var/tmp/next/DEBIAN/control
echo next >> /var/tmp/next/usr/lib/nova/nova-supervisor
dpkg-deb -Znone --build /var/tmp/next /var/tmp/next.deb
"#;

#[test]
#[ignore = "package: needs the files of `cargo xtask dist`"]
fn checksums_and_sbom_cover_release() {
    let checked = try_run(Command::new("sha256sum").args(["--check", "SHA256SUMS"]).current_dir(dist())).unwrap();
    assert_eq!(checked.lines().count() + 1, fs::read_dir(dist()).unwrap().count(), "{checked}");

    assert!(checked.contains(".tgz: OK"), "{checked}");
    for image in ["nova-node", "nova-controller", "nova-uds-csi"] {
        assert!(checked.contains(&format!("{image}-{}.tar: OK", oci::ARCH)), "{checked}");
    }

    let sbom: Value = serde_json::from_slice(&fs::read(release_file(".cdx.json")).unwrap()).unwrap();
    assert_eq!(sbom["bomFormat"], "CycloneDX");

    let has = |name: &str| sbom["components"].as_array().unwrap().iter().any(|component| component["name"] == name);
    for name in ["rustls", "kube", "virtiofsd", "vhost-device-vsock", "linux-kernel"] {
        assert!(has(name), "{name} is missing");
    }

    assert!(!has("proptest"), "test dependencies are not released");
}

#[test]
#[ignore = "package: needs the files of `cargo xtask dist`"]
fn guest_programs_are_static_and_stripped() {
    let dir = tempfile::tempdir().unwrap();
    try_run(Command::new("dpkg-deb").arg("--extract").arg(release_file(".deb")).arg(dir.path())).unwrap();
    let mut readelf = Command::new("readelf");
    readelf.args(["--sections", "nova-init", "prestart/nova-init", "poststop/nova-init", "nova-relay", "nova-shim"]);
    readelf.current_dir(dir.path().join("usr/lib/nova"));
    let sections = try_run(&mut readelf).unwrap();
    assert!(sections.contains(".text") && !sections.contains(".symtab") && !sections.contains(".interp"), "{sections}");
}

#[test]
#[ignore = "package: needs root, systemd-nspawn and mmdebstrap"]
fn package_lifecycle() {
    let machine = boot();
    machine.run(&format!(
        "apt-get install --yes /mnt/nova.deb
        fails systemctl is-active {UNITS}
        ls /usr/share/man/man1/nova{{,-run,-agent,-supervisor}}.1.gz
        (source /usr/share/bash-completion/completions/nova; complete -p nova)
        for part in virtiofsd vhost-device-vsock 'guest kernel'; do
            grep -q \"^====.*$part\" /usr/share/doc/nova-runtime/THIRD-PARTY
        done"
    ));
    run_image_as_new_user(&machine);
    run_smoke_test(&machine);
    start_node(&machine);
    start_pod(&machine);
    assert_eq!(supervisor_capabilities(&machine, "Prm|Eff|Bnd"), [NET_BIND_SERVICE]);
    machine.run(&format!(
        "runuser --login user --command '{DOCTOR}' > /tmp/doctor
        grep '^warn  access.denied' /tmp/doctor"
    ));
    upgrade(&machine);

    machine.reboot();
    machine.run(&format!("{WAIT_UNTIL_SERVING} for unit in {UNITS}; do systemctl is-active $unit; done"));
    share_audit_logs(&machine);
    export_audit_logs(&machine);
    remove(&machine);
}

#[test]
#[ignore = "package: needs root, systemd-nspawn and mmdebstrap"]
fn tarball_starts_node() {
    let machine = boot();
    let tarball = release_file(".tar.gz");
    fs::copy(&tarball, machine.share().join(tarball.file_name().unwrap())).unwrap();
    machine.run(&format!("cd /mnt\n{}", guide_commands("## Install the tarball")));
    machine.run("sed -i 's|--trust-domain|--syscalls /etc/nova/syscalls.toml &|' /etc/nova/agent.env");
    start_node(&machine);
    machine.run("runuser -u nova-syscalls -- cat /run/nova/syscall-endpoints.yaml");

    use_managed_routes(&machine);
    assert_eq!(supervisor_capabilities(&machine, "Prm|Eff"), [NET_BIND_SERVICE, NET_ADMIN]);
}

#[test]
#[ignore = "package: needs root, systemd-nspawn, mmdebstrap and Go"]
fn go_agent_runs_from_package() {
    let machine = boot();

    // The machine has neither Go nor a network, so the host builds the package's example.
    let unpacked = tempfile::tempdir().unwrap();
    try_run(Command::new("dpkg-deb").arg("--extract").arg(release_file(".deb")).arg(unpacked.path())).unwrap();
    platform::prepare(&unpacked.path().join("usr"), &machine.share());

    // Debian's installer writes this file, and each pod mounts its own over it.
    machine.run("echo 127.0.0.1 localhost >> /etc/hosts");
    machine.run("apt-get install --yes /mnt/nova.deb");
    machine.run(&format!("timeout {} bash /mnt/scenarios/users.sh", platform::TIMEOUT_SECONDS));
}

fn boot() -> Machine {
    let machine = Machine::boot(&release_file(".deb"));
    fs::create_dir(machine.share().join("busybox")).unwrap();
    oci::busybox().write(&machine.share().join("busybox"));
    try_run(Command::new("chmod").args(["-R", "a+rX"]).arg(machine.share())).unwrap();
    machine
}

fn run_image_as_new_user(machine: &Machine) {
    let output = machine.run(&format!(
        "useradd --create-home user
        runuser --login user --command 'set -e; {DOCTOR}; mkdir src; echo shared > src/file
            nova run --rm --allow-emulation -v ./src:/src oci:/mnt/busybox -- sh -c \"cat /src/file; uname -r\"
            nova node stop'"
    ));
    assert!(output.contains("shared\n") && output.contains(&format!("-cloud-{}\n", oci::ARCH)), "{output}");
}

/// Runs the script of `cargo xtask smoke`, with emulation.
fn run_smoke_test(machine: &Machine) {
    fs::copy(nova_testkit::workspace_root().join("xtask/src/dist/smoke.sh"), machine.share().join("smoke.sh")).unwrap();
    machine.run("runuser --login user --command 'NOVA_ALLOW_EMULATION=1 bash /mnt/smoke.sh oci:/mnt/busybox'");
}

/// Starts the units from the sample configuration, which has no bundle. The machine has no KVM.
fn start_node(machine: &Machine) {
    machine.run("sed -i 's|--trust-domain|--accel auto &|' /etc/nova/agent.env");
    machine.run(&format!(
        "{}
        systemctl enable --now nova-syscall-supervisor
        for unit in {UNITS}; do
            [ $(systemctl show --value --property Type $unit) = notify ]
            systemctl is-active $unit
        done
        nova-supervisor endpoints
        fails nova-supervisor ready",
        guide_commands("## Start a node")
    ));
}

fn start_pod(machine: &Machine) {
    fs::write(machine.share().join("placements.yaml"), PLACEMENTS.replace("IMAGE", &oci::busybox().id())).unwrap();
    machine.run(&format!(
        "{ISSUE_SVID}
        cd /root
        NOVA_HOME=/var/lib/nova/agent nova pull oci:/mnt/busybox
        cp /mnt/placements.yaml /etc/nova
        echo 'rules: []' > rules.yaml
        {}
        runuser -u nova-syscalls -- nova-syscall-supervisor check --config /etc/nova/syscalls.toml
        {WAIT_UNTIL_SERVING}",
        guide_commands("## Publish a policy")
    ));
}

fn use_managed_routes(machine: &Machine) {
    machine.run(&format!(
        r#"systemctl stop nova-agent
        sed -i 's|^mode = "external"|mode = "managed"\nsubnet = "10.64.3.0/24"|' /etc/nova/supervisor-?.toml
        {}"#,
        guide_commands("## Run without an agent")
    ));
}

/// Returns the distinct masks of these capability sets, over all processes of both supervisor units.
fn supervisor_capabilities(machine: &Machine, sets: &str) -> Vec<String> {
    let masks = machine.run(&format!(
        r#"for instance in a b; do
            cgroup=$(systemctl show --value --property ControlGroup nova-supervisor@$instance)
            pids=$(grep . "/sys/fs/cgroup$cgroup/cgroup.procs")
            for pid in $pids; do grep -E '^Cap({sets}):' /proc/$pid/status; done
        done | cut -f 2 | sort -u"#
    ));
    masks.lines().map(str::to_owned).collect()
}

fn upgrade(machine: &Machine) {
    machine.run(&format!(
        "{BUILD_UPGRADE}
        echo '# edited' >> /etc/nova/supervisor-a.toml
        snapshot() {{
            sha256sum /etc/nova/*.* /var/lib/nova/?/store/*.tar.gz
            grep -m 1 . /var/log/nova/syscalls/audit.jsonl
            pgrep qemu
        }}
        before=$(snapshot) agent=$(pid nova-agent)
        apt-get install --yes /var/tmp/next.deb | tee /tmp/upgrade.log
        grep 'upgrade complete' /tmp/upgrade.log
        for instance in a b; do
            cmp /proc/$(pid nova-supervisor@$instance)/exe /var/tmp/next/usr/lib/nova/nova-supervisor
        done
        [ $(pid nova-agent) != $agent ]
        {WAIT_UNTIL_SERVING}
        [ \"$(snapshot)\" = \"$before\" ]"
    ));
}

/// Checks that joining `nova-audit` adds read access to the logs, and nothing else.
fn share_audit_logs(machine: &Machine) {
    let gained = machine.run(&format!(
        r#"useradd alice
        find /etc/nova /run/nova* /var/lib/nova /var/log/nova > /tmp/paths
        list='while read -r path; do for test in -r -w; do [ ! $test "$path" ] || echo $test "$path"; done; done'
        runuser -u alice -- sh -c "$list" < /tmp/paths | sort > /tmp/before
        {}
        runuser -u alice -- sh -c "$list" < /tmp/paths | sort | comm -13 /tmp/before -"#,
        example("Let others read the logs")
    ));

    let logs =
        ["a", "b", "syscalls"].map(|dir| format!("-r /var/log/nova/{dir}\n-r /var/log/nova/{dir}/audit.jsonl\n"));
    assert_eq!(gained, logs.concat());
}

fn export_audit_logs(machine: &Machine) {
    copy_program(installed("otelcol"), machine.share().join("otelcol-contrib"));
    fs::write(machine.share().join("receiver.yaml"), example("Start a receiver")).unwrap();

    machine.run(&format!(
        r#"install /mnt/otelcol-contrib /usr/local/bin
        cd /root
        {CREATE_TLS_FILES}
        systemd-run --unit nova-test-receiver --same-dir otelcol-contrib --config /mnt/receiver.yaml
        {}
        for log in $(find /var/log/nova -name audit.jsonl -size +0); do
            eventually "grep -q $log received.jsonl"
        done
        grep -q /var/log/nova/syscalls received.jsonl
        systemctl stop nova-test-receiver"#,
        example("Send from the package")
    ));
}

fn remove(machine: &Machine) {
    machine.run(&format!(
        "apt-get remove --yes nova-runtime
        fails systemctl is-active {UNITS} nova-network nova-audit-export
        eventually \"! pgrep 'nova|qemu|vhost'\"
        fails ls /etc/systemd/system/*/nova*
        grep edited /etc/nova/supervisor-a.toml
        apt-get purge --yes nova-runtime | grep 'kept the audit logs in /var/log/nova'
        [ ! -e /etc/nova/supervisor-a.toml ]
        [ ! -e /usr/lib/nova ]
        [ -s /var/log/nova/syscalls/audit.jsonl ]
        [ -s /var/log/nova/a/audit.jsonl ]"
    ));
}

/// Returns the first shell block after a heading of the installation guides.
fn guide_commands(heading: &str) -> String {
    let pages = ["docs/install.md", "docs/node/install.md"];
    let guide = pages.map(|page| fs::read_to_string(workspace_root().join(page)).unwrap()).concat();
    let (_, section) = guide.split_once(&format!("\n{heading}\n")).unwrap();
    section.split_once("```sh\n").unwrap().1.split_once("```").unwrap().0.to_owned()
}

fn dist() -> PathBuf {
    std::env::var_os("NOVA_DIST").expect("run `cargo xtask test --group package`").into()
}

fn release_file(suffix: &str) -> PathBuf {
    let has_suffix = |path: &Path| path.to_string_lossy().ends_with(suffix);
    fs::read_dir(dist()).unwrap().map(|entry| entry.unwrap().path()).find(|path| has_suffix(path)).expect(suffix)
}
