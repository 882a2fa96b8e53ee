//! Docker's container settings, as an ordinary user.

use std::net::TcpListener;

use nova_testkit::oci::busybox;
use nova_testkit::wait_until_within;

use crate::common::{Host, TIMEOUT};

const FLAGS: &str = "-h box --cap-drop ALL --cap-add chown --cap-add SYS_ADMIN --security-opt no-new-privileges \
    --ulimit nofile=100:200 --ulimit memlock=-1 --ulimit rtprio=99 --group-add 77 --dns 1.1.1.1 \
    --sysctl net.core.somaxconn=99 --sysctl kernel.msgmax=999 --sysctl net.ipv4.ip_default_ttl=9 \
    --add-host db.test:10.1.2.3 --add-host laptop:host-gateway --allow host.docker.internal:7000 \
    -v /dev/shm:/dev/shm --shm-size 3m --tmpfs /a:size=1m,mode=750,uid=5,gid=6 --tmpfs /b:exec,ro -p 8000-8001:80-81";
/// Prints the restrictions of a process.
const PROBE: &str = "echo $(grep -E \"^(Groups|CapEff|CapBnd|NoNewPrivs)\" /proc/self/status; ulimit -n; ulimit -Hn)";
const RESTRICTIONS: &str = "Groups: 0 77 CapEff: 0000000000000001 CapBnd: 0000000000000001 NoNewPrivs: 1 100 200\n";
const CHECKS: &str = "test -e /.dockerenv; grep -q \"^10.1.2.3 db.test\" /etc/hosts
    grep -q \"/dev/shm.*size=3072k\" /etc/mtab; grep -q \" /a .*noexec.*size=1024k\" /etc/mtab
    grep \" /b tmpfs ro,\" /etc/mtab | grep -qv noexec; nc laptop 7000 -e true; cd /proc/sys
    echo $(hostname; stat -c %a:%u:%g /a; ulimit -r; cat net/core/somaxconn kernel/msgmax net/ipv4/ip_default_ttl)";

fn check_settings(host: &Host, isolation: &str) {
    let _server = TcpListener::bind("127.0.0.1:7000").unwrap();
    let image = busybox().write(&host.dir().join("image"));
    let health = format!("--health-interval 1s --health-cmd '{PROBE} > /new; mv /new /health'");
    let command = format!("sh -c '{PROBE} > /main; sleep 1d'");

    let run = host.try_nova(&format!("run -d --name app {isolation} {FLAGS} {health} {image} {command}"));
    assert_eq!(run.code, Some(0), "{run:?}");
    for warning in ["CAP_SYS_ADMIN", "rtprio", "--dns", "ip_default_ttl", "/dev/shm"] {
        assert!(run.stderr.contains(warning), "{warning}: {}", run.stderr);
    }

    let has_run = || host.try_nova("exec app test -s /main -a -s /health").code == Some(0);
    wait_until_within(TIMEOUT, "the probes have run", has_run);
    assert_eq!(host.nova(&format!("exec app sh -c 'cat /main /health; {PROBE}'")), RESTRICTIONS.repeat(3));
    assert_eq!(host.nova(&format!("exec app sh -exc '{CHECKS}'")), "box 750:5:6 0 99 999 64\n");
    assert!(host.error("exec app nc laptop 7001").contains("refused"));
}

#[test]
#[ignore = "needs root and nova tools"]
fn container_applies_settings() {
    let Some(host) = Host::enter(&container_applies_settings).map(Host::rootless) else { return };
    check_settings(&host, "--isolation container");
}

#[test]
#[ignore = "variants: needs root, crun and QEMU"]
fn microvm_applies_settings() {
    let Some(host) = Host::enter(&microvm_applies_settings).map(Host::rootless) else { return };
    check_settings(&host, "-m 20m");

    assert_eq!(host.nova("exec app sh -c 'ulimit -l; cat /sys/fs/cgroup/memory.max'"), "unlimited\n20971520\n");
    assert_eq!(host.try_nova("exec app dd if=/dev/zero of=/dev/null bs=30M count=1").code, Some(137));
}
