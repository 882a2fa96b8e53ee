//! A full disk, damaged files and interrupted stops.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use nova_testkit::oci::busybox;
use nova_testkit::programs::try_run;
use nova_testkit::wait_until_within;
use rustix::fs::{Mode, OFlags, mkdirat, open, openat};

use crate::common::{Host, TIMEOUT};

/// Returns the start of a command that runs a shell script in a container.
fn run_script(host: &Host, flags: &str) -> String {
    format!("run --isolation container {flags} {} sh -c", busybox().write(&host.dir().join("busybox")))
}

fn wait_for_state(host: &Host, name: &str, state: &str) {
    wait_until_within(TIMEOUT, &format!("{name} is {state}"), || host.workload(name)["state"] == state);
}

#[test]
#[ignore = "needs root and nova tools"]
fn survives_full_disk() {
    let Some(host) = Host::enter(&survives_full_disk) else { return };
    let home = host.nova_home();
    try_run(Command::new("mount").args(["--mkdir", "-t", "tmpfs", "-o", "size=128m,mode=700", "tmpfs"]).arg(home))
        .unwrap();
    host.nova(&format!("{} 'sleep 9999'", run_script(&host, "-d --name idle -v data:/data")));
    host.nova(&format!("{} 'while :; do cat /dev/zero >> /big; done'", run_script(&host, "-d --name hog")));
    wait_for_state(&host, "hog", "failed");
    let output = host.try_nova("ps");
    assert!(output.stdout.contains("filling the disk") && output.stderr.contains("is full"), "{output:?}");
    assert_eq!(host.workload("idle")["state"], "running");

    let fill =
        || try_run(Command::new("sh").args(["-c", "rm node/reserve; ! cat /dev/zero >> filler"]).current_dir(home));
    fill().unwrap();
    host.nova("rm -f hog");
    assert_eq!(host.nova(&format!("{} 'echo ok'", run_script(&host, "--name job"))), "ok\n");

    // This removal frees too little to publish it.
    fill().unwrap();
    for command in ["rm -f idle", "ps", "volume rm data"] {
        host.nova(command);
    }
    host.nova("node stop");
    fill().unwrap();
    assert!(host.error("node start").contains("is full"));
    assert!(host.nova("ps --all").contains("job"));
    host.nova("rm job");
    host.nova("rmi oci:busybox");
    fs::remove_file(home.join("filler")).unwrap();
    host.nova("node start");
    wait_until_within(TIMEOUT, "the removal ends", || fs::read_dir(home.join("workloads")).unwrap().count() == 0);
}

#[test]
#[ignore = "needs root and nova tools"]
fn counts_inodes_and_deleted_files() {
    let Some(host) = Host::enter(&counts_inodes_and_deleted_files) else { return };
    let host = host.rootless();
    let options = "size=128m,nr_inodes=6000,mode=700,uid=65534,gid=65534";
    try_run(Command::new("mount").args(["--mkdir", "-t", "tmpfs", "-o", options, "tmpfs"]).arg(host.nova_home()))
        .unwrap();
    host.nova(&format!("{} 'while sleep 0.1; do echo row >> /log; done'", run_script(&host, "-d --name db")));

    for script in [
        "exec 3> /big; rm /big; while :; do cat /dev/zero >&3 2>&-; sleep 0.1; done",
        "while :; do i=$((i + 1)); true 2>&- > /$i || sleep 0.1; done",
    ] {
        host.nova(&format!("{} '{script}'", run_script(&host, "-d --name hog")));
        wait_for_state(&host, "hog", "failed");
        assert_eq!(host.workload("db")["state"], "running");
        host.nova("rm -f hog");
    }
}

#[test]
#[ignore = "needs root and nova tools"]
fn kills_workload_that_fills_a_mount() {
    let Some(host) = Host::enter(&kills_workload_that_fills_a_mount) else { return };
    let disk = host.nova_home().parent().unwrap();
    try_run(Command::new("mount").args(["--mkdir", "-t", "tmpfs", "-o", "size=128m,mode=755", "tmpfs"]).arg(disk))
        .unwrap();
    host.nova(&format!("{} 'sleep 9999'", run_script(&host, "-d --name idle")));

    for mount in ["/data".to_owned(), format!("{}/share:/data", disk.display())] {
        let run = run_script(&host, &format!("-d --name hog -v {mount}"));
        host.nova(&format!("{run} 'while :; do cat /dev/zero >> /data/big 2>&-; sleep 0.1; done'"));
        wait_for_state(&host, "hog", "failed");
        assert_eq!(host.workload("idle")["state"], "running");
        host.nova("rm -fv hog");
    }
}

#[test]
#[ignore = "needs root and nova tools"]
fn damaged_files_affect_one_workload() {
    let Some(host) = Host::enter(&damaged_files_affect_one_workload) else { return };
    let path =
        |pattern: &str, name| host.nova_home().join(pattern.replace('*', host.workload(name)["id"].as_str().unwrap()));
    let mut web = host.command(&format!(
        "{} 'touch /kept; sleep 9999'",
        run_script(&host, "-d --name web -p 8080:80 --stop-timeout 1 --secret KEY@api.example.com")
    ));
    assert_eq!(host.output(web.env("KEY", "secret")).code, Some(0));
    host.nova(&format!("{} 'echo once'", run_script(&host, "--name job")));
    host.nova(&format!("{} true", run_script(&host, "--name empty")));
    let record = path("workloads/*.json", "web");
    let started_at = host.workload("web")["started_at"].clone();
    fs::write(path("containers/*/status.json", "empty"), "").unwrap();
    fs::write(&record, "{}").unwrap();
    fs::write(host.nova_home().join("workloads/0123456789ab.json"), "half").unwrap();

    // Only a new daemon reads the records.
    let daemon = host.json("node status --json")["pid"].as_i64().unwrap();
    kill(Pid::from_raw(daemon.try_into().unwrap()), Signal::SIGKILL).unwrap();

    assert!(host.nova("ps").contains(record.to_str().unwrap()));
    assert!(host.workload("empty")["error"].as_str().unwrap().contains("status.json"));
    host.nova("rm empty 0123456789ab");
    host.nova("exec web ls /kept");
    assert_eq!(host.workload("web")["started_at"], started_at);

    // A power failure can empty the agent's record of a finished job.
    host.nova("node stop");
    fs::write(path("run/state/pods/*.json", "job"), "").unwrap();
    host.nova("node start");
    wait_for_state(&host, "job", "exited");
    assert_eq!(host.nova("logs job"), "once\n");
    host.nova("rm -f web job");
    assert_eq!(fs::read_dir(host.nova_home().join("node/secrets/_shared/credentials")).unwrap().count(), 0);
}

#[test]
#[ignore = "needs root and nova tools"]
fn interrupted_agent_stop_does_not_rerun_job() {
    let Some(host) = Host::enter(&interrupted_agent_stop_does_not_rerun_job) else { return };
    let script = "trap \"echo stopping\" TERM; echo boot; until [ -e /go ]; do sleep 0.05; done";
    host.nova(&format!("{} '{script}'", run_script(&host, "-d --name job --stop-timeout 600")));
    wait_until_within(TIMEOUT, "the job runs", || host.nova("logs job") == "boot\n");
    let agent = host.json("node status --json")["pid"].as_i64().unwrap();
    let mut stop = host.program("/mnt/bin/nova-agent");
    let mut stop =
        stop.args(["stop", "--run-dir"]).arg(host.nova_home().join("run")).stderr(Stdio::null()).spawn().unwrap();
    wait_until_within(TIMEOUT, "the job is stopping", || host.nova("logs job").contains("stopping"));
    kill(Pid::from_raw(agent.try_into().unwrap()), Signal::SIGKILL).unwrap();
    stop.wait().unwrap();
    host.nova("node start");

    // The job may exit before this does.
    host.try_nova("exec job touch /go");
    wait_for_state(&host, "job", "exited");
    assert_eq!(host.nova("logs job").matches("boot").count(), 1);
}

#[test]
#[ignore = "variants: needs root and crun"]
fn reports_wait_for_hung_supervisor() {
    let Some(host) = Host::enter(&reports_wait_for_hung_supervisor) else { return };
    host.nova(&format!("{} 'sleep 9999'", run_script(&host, "-d --name idle")));
    let status = || host.json("node status --json");
    let supervisor = Pid::from_raw(status()["supervisors"][0]["pid"].as_i64().unwrap().try_into().unwrap());
    kill(supervisor, Signal::SIGSTOP).unwrap();
    wait_until_within(TIMEOUT, "the agent notices", || host.nova("node status").contains("`nova doctor`"));

    assert_eq!(host.workload("idle")["state"], "running");

    let errors = host.dir().join("errors");
    let mut run = host.command(&format!("{} true", run_script(&host, "--rm")));
    let mut run = run.stderr(fs::File::create(&errors).unwrap()).spawn().unwrap();
    wait_until_within(TIMEOUT, "the command says that it waits", || {
        fs::read_to_string(&errors).unwrap().contains("waiting for the node")
    });

    kill(supervisor, Signal::SIGKILL).unwrap();
    assert!(run.wait().unwrap().success());
}

/// Nests more directories in `path` than a recursive deletion has stack for.
fn nest_directories(path: &Path) {
    let mut dir = open(path, OFlags::DIRECTORY, Mode::empty()).unwrap();
    for _ in 0..100_000 {
        mkdirat(&dir, "d", Mode::RWXU).unwrap();
        dir = openat(&dir, "d", OFlags::DIRECTORY, Mode::empty()).unwrap();
    }
}

#[test]
#[ignore = "variants: needs root and crun"]
fn leftover_trees_block_nothing() {
    let Some(host) = Host::enter(&leftover_trees_block_nothing) else { return };
    let home = host.nova_home();
    let mount = |path: &Path| try_run(Command::new("mount").args(["--mkdir", "-ttmpfs", "-omode=700", "x"]).arg(path));
    let run = format!("{} 'ln -s /mnt/user/work /data/link'", run_script(&host, "--name job -v data:/data"));
    let layer = || home.join("containers").join(host.workload("job")["id"].as_str().unwrap()).join("layer");
    mount(home).unwrap();

    host.nova(&run);
    nest_directories(&layer());
    nest_directories(&home.join("volumes/data"));
    host.nova("rm job");
    host.nova("volume rm data");
    for dir in ["containers", "trash"] {
        assert_eq!(fs::read_dir(home.join(dir)).unwrap().count(), 0, "{dir}");
    }

    // A mount point cannot be deleted.
    host.nova(&run);
    mount(&layer().join("stuck")).unwrap();
    assert!(host.try_nova("rm job").stderr.contains("warning: failed to remove"));
    host.nova("volume rm data");
    host.nova(&run);
}
