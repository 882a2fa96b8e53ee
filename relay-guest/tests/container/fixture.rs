//! A process guest that runs a BusyBox container, with the test acting as the host's monitor.

use std::fs;
use std::io::{Read, Write};
use std::os::unix::fs::symlink;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::Command;

use nova_proto::container::{HEADER_LEN, Message, WindowSize};
use nova_proto::frame::Framing;
use nova_proto::hello::{Hello, HelloKind};
use nova_proto::link::{CONSOLE_PORT, STOP_PORT};
use nova_testkit::programs::{KillOnDrop, copy_program, installed, try_run, write_script};
use nova_testkit::{TIMEOUT, wait_for};
use serde_json::{Value, json};

use crate::common::process_guest::ProcessGuest;
use crate::common::{TOKEN, read_exact};

pub(super) const CONSOLE_TOKEN: [u8; 16] = [0x5c; 16];
pub(super) const SIZE: WindowSize = WindowSize { rows: 30, columns: 100 };
/// A script that prints `up` once it handles signals, and then runs until it is killed.
pub(super) const IDLE: &str = "echo up; while :; do sleep 1000 & wait; done";

pub(super) struct Container {
    /// Declared first, so that the guest ends before its directory is removed.
    init: Option<KillOnDrop>,
    pub(super) guest: ProcessGuest,
}

/// One console connection.
pub(super) struct Session(UnixStream);

/// The output and exit status of a session.
#[derive(Debug, Default)]
pub(super) struct Output {
    pub(super) stdout: String,
    pub(super) stderr: String,
    pub(super) error: String,
    pub(super) code: u8,
}

impl Container {
    /// Creates a guest whose container runs a shell script as root.
    pub(super) fn new(script: &str) -> Self {
        let mut guest = ProcessGuest::service();
        guest.config["framed"] = json!(false);

        guest.config["container"] = json!({
            "console_token": CONSOLE_TOKEN,
            "root": {"image": {"directory": guest.path("image")}, "writable": {"directory": guest.path("writable")}},
            "process": {"args": ["sh", "-c", script]}, "allow_root": true, "mounts": [],
            "stop_signal": 15, "options": {"stop_timeout_s": 600}, "runtime": installed("crun"),
        });

        let container = Self { init: None, guest };
        container.write("image/etc/passwd", "root:x:0:0::/root:/bin/sh\nweb:x:33:33::/var/www:/bin/sh\n");
        container.write("image/etc/group", "root:x:0:\nweb:x:33:\nssl:x:101:web\n");
        let bin = container.dir("image/bin");
        let busybox = installed("busybox");
        container.dir("writable");
        copy_program(&busybox, bin.join("busybox"));

        for applet in try_run(Command::new(busybox).arg("--list")).unwrap().lines().filter(|name| *name != "busybox") {
            symlink("busybox", bin.join(applet)).unwrap();
        }

        container
    }

    pub(super) fn config(&mut self) -> &mut Value {
        &mut self.guest.config["container"]
    }

    /// Creates a directory in the guest's directory on the host.
    pub(super) fn dir(&self, name: &str) -> PathBuf {
        fs::create_dir_all(self.guest.path(name)).unwrap();
        self.guest.path(name)
    }

    pub(super) fn write(&self, name: &str, text: &str) {
        fs::create_dir_all(self.guest.path(name).parent().unwrap()).unwrap();
        write_script(&self.guest.path(name), text);
    }

    pub(super) fn read(&self, name: &str) -> String {
        fs::read_to_string(self.guest.path(name)).unwrap()
    }

    pub(super) fn mount(&mut self, target: &str, source: Value, read_only: bool) {
        let mount = json!({"target": target, "source": source, "read_only": read_only});
        self.config()["mounts"].as_array_mut().unwrap().push(mount);
    }

    /// Shares the host's directory `source`, which may be relative to the guest's directory.
    pub(super) fn share(&mut self, source: &str, target: &str, read_only: bool) {
        self.mount(target, json!({"bind": {"storage": {"directory": self.dir(source)}}}), read_only);
    }

    /// Starts `nova-init` with a private `/run`.
    pub(super) fn boot(&mut self) {
        let script = "mount -t tmpfs tmpfs /run && umask 077 && exec \"$@\" >&2";
        let wrapper = ["unshare", "--net", "--pid", "--kill-child", "--mount-proc", "sh", "-c", script, "sh"];
        self.init = Some(KillOnDrop(self.guest.start_under(&wrapper)));
    }

    /// Boots the guest and asks it to start the container.
    pub(super) fn start(&mut self) -> Session {
        self.boot();
        self.open(&Message::Start(SIZE))
    }

    /// Runs the container and waits for the guest to exit with the same code.
    pub(super) fn run(&mut self) -> Output {
        let output = self.start().finish();
        assert_eq!(self.wait(), i32::from(output.code), "{output:?}");
        output
    }

    pub(super) fn wait(&mut self) -> i32 {
        let mut init = self.init.take().unwrap();
        wait_for("nova-init to exit", || init.0.try_wait().unwrap()).code().unwrap()
    }

    /// Returns the relay's PID on the host. It is the first child of `nova-init`, which is the child of `unshare`.
    pub(super) fn relay_pid(&self) -> u32 {
        let first_child = |pid: u32| {
            let children = fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).unwrap();
            children.split_whitespace().next().unwrap().parse().unwrap()
        };
        first_child(first_child(self.init.as_ref().unwrap().0.id()))
    }

    pub(super) fn exec(&self, process: &Value) -> Session {
        self.open(&Message::Exec(SIZE, process.to_string().into_bytes()))
    }

    pub(super) fn shell(&self, script: &str) -> Output {
        self.exec(&json!({"args": ["sh", "-c", script]})).finish()
    }

    pub(super) fn open(&self, first: &Message) -> Session {
        let (status, stream) = self.dial(CONSOLE_PORT, HelloKind::Console, CONSOLE_TOKEN);
        assert_eq!(status, 0);
        let session = Session(stream);
        session.send(first);
        session
    }

    pub(super) fn request_stop(&self) {
        assert_eq!(self.dial(STOP_PORT, HelloKind::Stop, TOKEN).0, 0);
    }

    /// Sends a hello and returns the status byte.
    pub(super) fn dial(&self, port: u32, kind: HelloKind, token: [u8; 16]) -> (u8, UnixStream) {
        let stream = self.send_hello(port, kind, token);
        (read_exact(&stream, 1)[0], stream)
    }

    /// Sends a hello without waiting for the guest to accept the connection.
    pub(super) fn send_hello(&self, port: u32, kind: HelloKind, token: [u8; 16]) -> UnixStream {
        let path = self.socket_path(port);
        let mut stream = wait_for("the guest to listen", || UnixStream::connect(&path).ok());
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        stream
            .write_all(&Hello { kind, framing: Framing::Raw, token, target: String::new() }.encode().unwrap())
            .unwrap();
        stream
    }

    /// Returns the socket of a guest port. It exists while the guest listens.
    pub(super) fn socket_path(&self, port: u32) -> PathBuf {
        self.guest.path(&format!("guest_{port}"))
    }
}

impl Session {
    pub(super) fn send(&self, message: &Message) {
        (&self.0).write_all(&message.encode().unwrap()).unwrap();
    }

    pub(super) fn receive(&self) -> Message {
        let mut bytes = read_exact(&self.0, HEADER_LEN);
        let length = u32::from_be_bytes(bytes[1..].try_into().unwrap());
        (&self.0).take(length.into()).read_to_end(&mut bytes).unwrap();
        Message::parse(&bytes).unwrap().unwrap().0
    }

    /// Reads standard output until it contains `text`.
    #[track_caller]
    pub(super) fn expect(&self, text: &str) {
        let mut stdout = String::new();
        while !stdout.contains(text) {
            match self.receive() {
                Message::Started => {}
                Message::Stdout(data) => stdout += &String::from_utf8_lossy(&data),
                other => panic!("expected {text:?}, got {stdout:?} and {other:?}"),
            }
        }
    }

    /// Reads up to the exit code.
    pub(super) fn finish(&self) -> Output {
        let mut output = Output::default();
        loop {
            match self.receive() {
                Message::Stdout(data) => output.stdout += &String::from_utf8_lossy(&data),
                Message::Stderr(data) => output.stderr += &String::from_utf8_lossy(&data),
                Message::Error(error) => output.error = error,
                Message::Exit(code) => {
                    self.0.shutdown(std::net::Shutdown::Both).unwrap();
                    return Output { code, ..output };
                }
                _ => {}
            }
        }
    }
}

impl Output {
    /// Returns standard output. Panics unless the process succeeded without any error output.
    #[track_caller]
    pub(super) fn success(self) -> String {
        assert!(self.code == 0 && self.stderr.is_empty() && self.error.is_empty(), "{self:?}");
        self.stdout
    }

    /// Panics unless the guest reported an error that contains `text`, and `code`.
    #[track_caller]
    pub(super) fn expect_error(&self, code: u8, text: &str) {
        assert!(self.code == code && self.error.contains(text) && self.stdout.is_empty(), "{self:?}");
    }
}
