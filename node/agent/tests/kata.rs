//! Pods of Kata Containers: the shim is played, and the guest is a real nova-init behind the emulated muxer.

use std::fs;
use std::io::{Read, Write};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use nova_agent::admin::client::ask;
use nova_agent::admin::{Request, Status};
use nova_agent::failure::Failure;
use nova_agent::history::Step;
use nova_agent::mux::Mux;
use nova_agent::pods::Phase as PodPhase;
use nova_proto::control::endpoint_update::Op;
use nova_proto::control::{Phase, State};
use serde_json::json;

use crate::common::{Agent, Supervisor, placement};

/// The shim of a sandbox whose machine is behind `muxer`.
fn play_shim(folder: &Path, muxer: &Path) {
    fs::create_dir_all(folder).expect("a folder");
    let listener = UnixListener::bind(folder.join("shim-monitor.sock")).expect("bound");
    let place = format!("hvsock://{}:1024", muxer.display());
    let answer = format!("HTTP/1.0 200 OK\r\nContent-Length: {}\r\n\r\n{place}", place.len());
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let (mut question, mut byte) = (Vec::new(), [0]);
            while !question.ends_with(b"\r\n\r\n") && stream.read_exact(&mut byte).is_ok() {
                question.extend(byte);
            }
            // Whoever has asked may not wait any more.
            let _gone = stream.write_all(answer.as_bytes());
        }
    });
}

/// A guest whose nova-init waits for its configuration. It ends with the test, and takes its relay along.
struct Guest(Child);

impl Guest {
    fn start(folder: &Path) -> Self {
        let inbox = format!("unix:{}", folder.join("guest_15079").display());
        let mut init = Command::new("unshare");
        init.arg("-Urn").arg(programs().join("nova-init")).args(["--config", &inbox]);
        Self(init.spawn().expect("it starts"))
    }
}

impl Drop for Guest {
    fn drop(&mut self) {
        let _ = kill(Pid::from_raw(i32::try_from(self.0.id()).expect("a pid")), Signal::SIGTERM);
        let _ = self.0.wait();
    }
}

/// Where cargo has put the programs that belong to this test.
fn programs() -> PathBuf {
    let test = std::env::current_exe().expect("the test binary");
    test.parent().and_then(Path::parent).expect("target/<profile>/deps").to_owned()
}

#[tokio::test]
#[ignore = "userns: needs user namespaces"]
async fn containers_wait_for_the_agents_configuration_and_never_start_where_the_guest_had_one_before() {
    let folder = tempfile::tempdir().expect("a folder");
    let root = folder.path().to_owned();
    let path = |name: &str| root.join(name);
    for name in ["vm", "guest"] {
        fs::create_dir(path(name)).expect("a folder");
    }
    for sandbox in ["shims/one", "shims/two"] {
        play_shim(&path(sandbox), &path("vm/clh.sock"));
    }
    let settings = json!({
        "link": {"unix": {"dir": path("guest")}}, "relay": programs().join("nova-relay"), "relay_uid": null,
        "ready_timeout_s": 60,
    });
    fs::write(path("settings.json"), settings.to_string()).expect("written");
    let [shims, settings] = ["shims", "settings.json"].map(|name| path(name).display().to_string());
    let more = ["--guests", "kata", "--kata-shims", shims.as_str(), "--kata-settings", settings.as_str()];
    let agent = Agent::start_with(folder, &[], &placement("a", "10.64.3.21", ""), &more);
    let is_in = |wanted: PodPhase| move |status: &Status| status.pods.iter().any(|pod| pod.status.phase == wanted);
    agent.eventually("it waits for its sandbox", is_in(PodPhase::Starting)).await;
    let mut supervisor = Supervisor::connect(&agent.path("control.sock"), 0).await;
    assert!(matches!(supervisor.next().await.op, Some(Op::Snapshot(snapshot)) if snapshot.endpoints.is_empty()));

    let _guest = Guest::start(&path("guest"));
    let mux = Mux { socket: path("vm/clh.sock"), guest: path("guest"), host_ports: vec![15001] };
    tokio::spawn(mux.run());
    let enter = |sandbox: &str| {
        let (run_dir, request) = (path("run"), Request::Sandbox { pod_uid: "a".into(), sandbox: sandbox.into() });
        tokio::task::spawn_blocking(move || ask(&run_dir, &request))
    };
    let entering = enter("one");
    let pending = supervisor.upsert().await;
    assert_eq!((pending.state(), pending.generation), (State::Pending, 1));
    let pod = entering.await.expect("asked").expect("containers may start").pod.expect("the pod");
    assert_eq!(pod.phase, PodPhase::Pending);
    assert!(path("guest/guest_15080").exists(), "its relay listens");
    assert_eq!(fs::read_link(path("vm/clh.sock_15001")).expect("a link"), path("guests/a/v.sock_15001"));

    // The same machine once more: it runs by another configuration than the one that it is given now.
    let entering = enter("two");
    let draining = supervisor.upsert().await;
    assert_eq!(draining.state(), State::Draining);
    supervisor.ack(&draining, Phase::Drained).await;
    assert_eq!(supervisor.upsert().await.generation, 2);
    let refused = entering.await.expect("asked").expect_err("no container may start there").to_string();
    assert!(refused.contains("destroy its VM"), "{refused}");
    assert!(matches!(supervisor.next().await.op, Some(Op::Remove(_))));
    let status = agent.eventually("it has failed", is_in(PodPhase::Failed)).await;
    assert_eq!(status.pods[0].status.failure, Some(Failure::VmBootFailed));
}

#[tokio::test]
async fn a_sandbox_that_is_named_while_the_address_rests_is_entered_afterwards() {
    let folder = tempfile::tempdir().expect("a folder");
    let root = folder.path().to_owned();
    let addresses = root.join("run/state/addresses");
    fs::create_dir_all(&addresses).expect("a folder");
    // As an agent leaves it that was killed.
    fs::write(addresses.join("10.64.3.21.json"), r#"{"pod": "b", "rests_until_ms": null}"#).expect("written");
    fs::create_dir(root.join("vm")).expect("a folder");
    play_shim(&root.join("shims/one"), &root.join("vm/clh.sock"));
    let shims = root.join("shims").display().to_string();
    let more = ["--guests", "kata", "--kata-shims", shims.as_str(), "--ip-cooldown-ms", "5000"];
    let placed = placement("a", "10.64.3.21", "");
    let agent = Agent::start_with(folder, &[], &placed, &more);
    let has =
        |steps: &'static [Step]| move |status: &Status| status.history.iter().any(|event| steps.contains(&event.step));
    agent.eventually("the pod is there", |status| !status.pods.is_empty()).await;
    let request = Request::Sandbox { pod_uid: "a".into(), sandbox: "one".into() };
    let _entering = tokio::task::spawn_blocking(move || ask(&root.join("run"), &request));
    agent.eventually("it waits for its address", has(&[Step::WaitingForIp, Step::Pending])).await;
    agent.write(&placed.replace("port: 443", "port: 8443"));
    agent.eventually("its guest is told to supervisors", has(&[Step::Pending])).await;
}
