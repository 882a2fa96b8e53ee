//! Tests `nova-init` running a container in a process guest: its console, lifecycle and environment.

mod fixture;
mod isolation;
mod syscalls;
mod trust;

use nix::sys::signal::Signal;
use nova_proto::container::{Message, WindowSize};
use nova_proto::hello::HelloKind;
use nova_proto::link::{CONSOLE_PORT, STOP_PORT};
use nova_testkit::wait_until;
use serde_json::json;

use self::fixture::{Container, IDLE, SIZE};
use crate::common::{TOKEN, send_signal};

#[test]
#[ignore = "needs root and nova tools"]
fn carries_streams_and_exit_code() {
    let mut container = Container::new("su web -c 'cat >/dev/stdout; echo error >/dev/stderr'; exit 42");
    container.config()["process"]["stdin"] = json!(true);
    let session = container.start();
    assert_eq!(session.receive(), Message::Started);

    // Several times the capacity of all buffers on the way.
    let input: String = (0..500_000).map(|number| format!("{number}\n")).collect();
    let output = std::thread::scope(|scope| {
        scope.spawn(|| {
            input.as_bytes().chunks(100_000).for_each(|chunk| session.send(&Message::Stdin(chunk.to_vec())));
            session.send(&Message::StdinClosed);
        });
        session.finish()
    });
    assert!(output.stdout == input, "got {} of {} bytes", output.stdout.len(), input.len());
    assert_eq!((output.stderr.as_str(), output.code, container.wait()), ("error\n", 42, 42));
}

#[test]
#[ignore = "needs root and nova tools"]
fn provides_resizable_terminal() {
    // crun sets the size of an exec's terminal just after starting the process.
    let script = "trap 'exit 7' INT; until stty size 2>&- | grep -q 30; do :; done; echo $TERM $(stty size)
                  read -r line; echo $line $(stty size) >/dev/stdout; while :; do sleep 1; done";
    let process = json!({"args": ["sh", "-c", script], "tty": true, "stdin": true, "user": "web"});
    let mut container = Container::new("");
    container.config()["process"] = process.clone();
    container.config()["process"]["user"] = json!("1000");
    let main = container.start();
    main.expect("xterm 30 100\r\n");
    let exec = container.exec(&process);
    exec.expect("xterm 30 100\r\n");

    for session in [exec, main] {
        session.send(&Message::Resize(WindowSize { rows: 5, columns: 6 }));
        session.send(&Message::Stdin(b"size\n".to_vec()));
        session.expect("size 5 6\r\n");
        session.send(&Message::Stdin(b"\x03".to_vec()));
        assert_eq!(session.finish().code, 7);
    }
}

#[test]
#[ignore = "needs root and nova tools"]
fn sets_user_directory_and_environment() {
    let mut container = Container::new(&format!("echo $(id -u) $(id -G) $PWD $HOME $HOSTNAME $A; {IDLE}"));
    let process = &mut container.config()["process"];
    process["user"] = json!("web");
    process["workdir"] = json!("/a/b");
    process["env"] = json!(["A=0", "A=1"]);
    let main = container.start();
    main.expect("33 33 101 /a/b /var/www x 1\n");
    let script =
        "echo $(id -u) $PWD $HOME $A $B $(cat /etc/hostname); test -c /dev/stdin; env | grep -ic 'proxy\\|java'";
    let output = container.exec(&json!({"args": ["sh", "-ec", script], "user": "root", "env": ["B=2"]})).finish();
    assert_eq!(output.stdout, "0 /a/b /root 1 2 x\n0\n");
    assert_eq!(container.shell("kill -37 $$").code, 128 + 37);
    container.open(&Message::Start(SIZE)).finish().expect_error(125, "first Start");
}

#[test]
#[ignore = "needs root and nova tools"]
fn reports_start_failures() {
    let cases = [
        (json!({"args": ["missing"]}), 127, "missing"),
        (json!({"args": ["/etc"]}), 126, "executable"),
        (json!({"args": ["/missing"], "tty": true}), 127, "/missing"),
        (json!({"args": ["true"], "user": "ghost"}), 125, "\"ghost\" is not in"),
    ];

    let mut container = Container::new(IDLE);
    let main = container.start();
    main.expect("up");
    cases.iter().for_each(|(process, code, text)| container.exec(process).finish().expect_error(*code, text));
    container.open(&Message::Signal(9));
    assert_eq!((main.finish().code, container.wait()), (137, 137));

    for (process, code, text) in cases {
        container.config()["process"] = process;
        container.run().expect_error(code, text);
    }

    container.mount("/data", json!({"volume": {"directory": "/missing"}}), false);
    container.run().expect_error(125, "failed to mount \"/data\"");
    container.config()["mounts"] = json!([]);
    container.guest.config["relay"] = json!("/missing");
    container.run().expect_error(125, "the relay");
}

#[test]
#[ignore = "needs root and nova tools"]
fn stops_with_stop_signal_then_kills() {
    let mut container = Container::new(&format!("trap 'echo bye; exit 3' QUIT; {IDLE}"));
    for (signal, timeout, stdout, code) in [(3, 600, "bye\n", 3), (15, 0, "", 137)] {
        container.config()["stop_signal"] = json!(signal);
        container.config()["options"]["stop_timeout_s"] = json!(timeout);
        let main = container.start();
        main.expect("up\n");
        let exec = container.exec(&json!({"args": ["sh", "-c", IDLE]}));
        exec.expect("up\n");
        container.request_stop();
        assert_eq!(exec.finish().code, 137);

        let output = main.finish();
        assert_eq!((output.stdout.as_str(), output.code, container.wait()), (stdout, code, code.into()));
    }

    container.boot();
    container.request_stop();
    assert_eq!(container.wait(), 128 + 15, "a stop request must also work before the start");
}

#[test]
#[ignore = "needs root and nova tools"]
fn late_stop_keeps_exit_code() {
    let mut container = Container::new(IDLE);

    // The guest chooses at random between events that are ready together.
    for _ in 0..10 {
        let main = container.start();
        main.expect("up\n");

        // The guest waits for its relay between the container's exit and the report.
        let relay = container.relay_pid();
        send_signal(relay, Signal::SIGSTOP);
        container.open(&Message::Signal(9));
        wait_until("the console to close", || !container.socket_path(CONSOLE_PORT).exists());

        let _request = container.send_hello(STOP_PORT, HelloKind::Stop, TOKEN);
        send_signal(relay, Signal::SIGCONT);

        assert_eq!(main.finish().code, 137);
        assert_eq!(container.wait(), 137);
    }
}

#[test]
#[ignore = "needs root and nova tools"]
fn stop_ends_wait_for_stalled_host() {
    let mut container = Container::new("exit 3");
    let main = container.start();
    assert!(matches!([main.receive(), main.receive()], [Message::Started, Message::Exit(3)]));

    container.request_stop();
    assert_eq!(container.wait(), 3);
}

#[test]
#[ignore = "needs root and nova tools"]
fn disconnect_ends_process() {
    let mut container = Container::new(&format!("trap 'exit 3' TERM; {IDLE}"));
    let main = container.start();
    main.expect("up");

    for (tty, input) in [(false, 0), (true, 0), (false, 100_000)] {
        let exec = container.exec(&json!({"args": ["sh", "-c", "echo up; sleep 777; :"], "tty": tty, "stdin": true}));
        exec.expect("up");
        // More than a pipe holds, so the guest stops reading the connection.
        exec.send(&Message::Stdin(vec![0; input]));
        drop(exec);
        wait_until("the process to be killed", || container.shell("ps | grep 'sleep 77[7]'").code == 1);
    }

    assert_eq!(container.shell("sleep 1000 & echo detached").success(), "detached\n");
    drop(main);
    assert_eq!(container.wait(), 3);
}

#[test]
#[ignore = "needs root and nova tools"]
fn kills_container_when_relay_exits() {
    let mut container = Container::new(IDLE);
    let main = container.start();
    main.expect("up\n");
    send_signal(container.relay_pid(), Signal::SIGKILL);
    main.finish().expect_error(70, "the relay exited");
}

#[test]
#[ignore = "needs root and nova tools"]
fn reports_health_changes() {
    let mut container = Container::new("sleep 1000");
    let check = ["sh", "-c", "seq 100000; test ! -e /hang || sleep 1000"];
    container.config()["healthcheck"] =
        json!({"args": check, "interval_ms": 10, "timeout_ms": 1000, "start_period_ms": 600_000, "retries": 1});
    let main = container.start();
    assert_eq!([main.receive(), main.receive()], [Message::Started, Message::Health(true)]);

    container.shell("touch /hang").success();
    assert_eq!(main.receive(), Message::Health(false));

    container.shell("rm /hang").success();
    assert_eq!(main.receive(), Message::Health(true));
}

#[test]
#[ignore = "needs root and nova tools"]
fn mounts_volumes_and_shares() {
    let mut container = Container::new(
        "cd /app; stat -c %u deps; echo $(ls deps) $(cat deps/runs /count /file source); echo x | tee -a deps/runs /count
         echo out > result; touch /tmpfs/new; ! touch /ro/new /file 2>/dev/null",
    );
    container.write("image/app/deps/runs", "image\n");
    container.write("image/count", "image\n");
    container.write("share/source", "host\n");
    std::os::unix::fs::chown(container.dir("image/app/deps"), Some(33), None).unwrap();
    container.share("share", "/app", false);
    container.share("share", "/ro", true);
    let volume = container.dir("volume");
    let share = container.dir("share");
    container.mount("/app/deps", json!({"volume": {"directory": volume}}), false);
    container.mount("/file", json!({"bind": {"storage": {"directory": share}, "file": "source"}}), true);
    container.mount("/tmpfs", json!("tmpfs"), false);
    assert_eq!(container.run().success(), "33\nruns image image host host\nx\n");
    assert_eq!(container.run().success(), "33\nruns image x image x host host\nx\n");
    assert_eq!((container.read("share/result"), container.read("image/count")), ("out\n".into(), "image\n".into()));
    assert!(!share.join("new").exists() && !container.guest.path("writable/upper/tmpfs/new").exists());

    container.config()["options"]["read_only"] = json!(true);
    container.config()["process"]["args"][2] =
        json!("touch /app/deps/new /tmpfs/new /dev/shm/new && ! touch /new 2>&-");
    container.run().success();

    // The kernel omits the default size.
    container.config()["process"]["args"][2] = json!("grep -cE ' (/tmpfs|/dev/shm) .*size=' /proc/mounts");
    assert_eq!(container.run().success(), "2\n");
}
