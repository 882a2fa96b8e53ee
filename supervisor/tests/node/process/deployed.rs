//! Runs the files in `deploy` as on a freshly booted machine, in private mount and network namespaces.

use std::process::Command;

use nova_testkit::workspace_root;

/// Shell prelude that simulates a boot, with an empty `/run` and a `nova` user. `$1` is the supervisor binary.
const BOOT: &str = r#"
# Open the binary first, because target/ may be under /run.
exec 9< "$1"
mount -t tmpfs -o mode=755 none /run
echo nova:x:990:990::/:/bin/false | cat - /etc/passwd > /run/passwd
echo nova:x:990: | cat - /etc/group > /run/group
for file in passwd group; do mount --bind /run/$file /etc/$file; done

# Runs the unit's ExecStart commands, unescaping `$$` as systemd does.
create_netns() {
    sed -n 's/\$\$/$/g; s/^ExecStart=//p' deploy/systemd/nova-network.service > /run/commands
    sh -eu /run/commands
}

# Emulates systemd-tmpfiles.
create_dirs() {
    grep -E '^d /run/nova(/guests[^ ]*)? ' deploy/systemd/tmpfiles.conf | while read -r _ path mode user group; do
        install -d -m "$mode" -o "$user" -g "$group" "$path"
    done
}
"#;

/// Shell snippet that installs two instances as described in docs/node/install.md, without starting them.
const INSTANCES: &str = r#"
touch /run/supervisor
mount --no-canonicalize --bind /proc/self/fd/9 /run/supervisor
printf '#!/bin/sh\nexec /run/supervisor "$@"\n' > /run/new
chmod 755 /run/new
echo '{}' > /run/keys.json
for instance in a b; do
    mkdir /run/$instance
    cp /run/new /run/$instance/nova-supervisor
    install -d -m 700 -o nova -g nova /run/nova/$instance /run/$instance/store
    cat > /run/$instance.toml <<END
[node]
id = "node-1"
mode = "dev"
slot = $([ $instance = a ] && echo 0 || echo 1)
[endpoints]
control = "nova/novalet.sock"
[policy]
bundle = "bundle.tar.gz"
keys = "keys.json"
store = "$instance/store"
[identity]
source = "dev"
[guests]
root = "nova/guests"
[audit]
file = "nova/$instance/audit.jsonl"
[admin]
socket = "nova/$instance/admin.sock"
END
done
"#;

/// Runs `script` after the simulated boot and returns its output.
fn run_after_boot(script: &str) -> String {
    assert!(nix::unistd::geteuid().is_root(), "this test needs root");
    let output = Command::new("unshare")
        .args(["--mount", "--net", "--", "sh", "-euc", &format!("exec 2>&1\n{BOOT}{script}"), "sh"])
        .arg(nova_testkit::supervisor_binary())
        .current_dir(workspace_root())
        .output();
    String::from_utf8(output.expect("failed to run unshare").stdout).unwrap()
}

#[test]
#[ignore = "needs root"]
fn netns_allows_ping_and_disables_forwarding() {
    let script = "create_netns; ip netns exec nova sysctl -qw net.ipv4.ip_forward=1\n\
        create_netns; ip netns exec nova sysctl -n net.ipv4.ip_forward net.ipv4.ping_group_range\n\
        ip -n nova link show up";
    let output = run_after_boot(script);
    assert!(output.starts_with("0\n990\t990\n") && output.contains(" lo: "), "{output}");
}

#[test]
#[ignore = "needs root"]
fn upgrade_checks_config_as_service_user() {
    let upgrade =
        "deploy/upgrade/upgrade.sh --config /run/%.toml --installed /run/%/nova-supervisor --timeout 0 /run/new || :";
    let output = run_after_boot(&format!("create_netns; create_dirs\n{INSTANCES}{upgrade}"));
    assert_eq!(output.matches("configuration is valid\n").count(), 2, "{output}");
    assert!(output.contains("a was not changed because b cannot take over"), "no instance is running: {output}");
}
