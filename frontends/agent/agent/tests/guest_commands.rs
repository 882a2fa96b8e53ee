//! Tests for `nova-agent guest`.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::fs::symlink;
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use nova_proto::push::{HEADER_LEN, PushResponse, parse_header};
use nova_testkit::kata::{FakeShim, GO_AGENT_URL, with_body};
use nova_testkit::programs::{KillOnDrop, WaitingInit};
use nova_testkit::wait_until;
use serde_json::{Value, json};

const TOKEN: &str = "a5b6a5b6a5b6a5b6a5b6a5b6a5b6a5b6";

fn spawn(dir: &Path, args: &str, input: &Value) -> Child {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, input.to_string()).unwrap();

    let mut command = Command::new(env!("CARGO_BIN_EXE_nova-agent"));
    command.args(args.split(' ')).current_dir(dir);
    command.stdin(file.into_file()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

/// Checks a command's exit code and output, which must never have the token or an escape sequence.
#[track_caller]
fn assert_exit(child: Child, code: i32, expected: &str) {
    let output = child.wait_with_output().unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();

    assert_eq!(output.status.code(), Some(code), "{text}");
    assert!(text.contains(expected), "{text}");
    assert!(!text.to_lowercase().contains(TOKEN) && !text.contains('\x1b'), "{text:?}");
}

/// Serves one push on the hybrid socket `path`.
fn respond_once(path: &Path, response: Vec<u8>) {
    let listener = UnixListener::bind(path).unwrap();
    std::thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        BufReader::new(&stream).read_line(&mut String::new()).unwrap();
        stream.write_all(b"OK 1\n").unwrap();

        let mut header = [0; HEADER_LEN];
        stream.read_exact(&mut header).unwrap();
        stream.read_exact(&mut vec![0; parse_header(header).unwrap()]).unwrap();
        stream.write_all(&response).unwrap();
    });
}

#[test]
fn locates_and_links_guests() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let muxer = dir.join("clh.sock");
    FakeShim::start(&dir.join("qemu"), with_body(GO_AGENT_URL, "vsock://55:1024"));
    FakeShim::with_muxer(&dir.join("clh"), &muxer);
    let locate = |args: &str| spawn(dir, &format!("guest locate --kata-shims . {args}"), &Value::Null);

    assert_exit(locate("qemu"), 0, "cid 55\n");
    assert_exit(locate("qemu --json --link v.sock"), 0, r#"{"cid":55}"#);
    assert!(!dir.join("v.sock").is_symlink());

    assert_exit(locate("clh --json --link v.sock"), 0, &json!({"socket": muxer}).to_string());
    assert_eq!(fs::read_link(dir.join("v.sock")).unwrap(), muxer);
    for port in [15001, 15002, 15010] {
        assert_eq!(fs::read_link(dir.join(format!("clh.sock_{port}"))).unwrap(), dir.join(format!("v.sock_{port}")));
    }

    assert_exit(locate("clh --link missing/v.sock"), 1, "existing directory");
    assert_exit(locate("absent --timeout 0"), 1, "cannot locate");
    assert_exit(locate("../clh"), 2, "invalid sandbox ID");
}

#[test]
fn reports_push_results_without_token() {
    let rejection = PushResponse::Rejected(format!("\x1b[2J{TOKEN} {}", TOKEN.to_uppercase()));
    for (response, option, code, expected) in [
        (PushResponse::Ready.encode(), "", 0, "ready\n"),
        (rejection.encode(), "", 3, "<boot token>"),
        (rejection.encode(), " --json", 3, r#""result":"rejected""#),
        (PushResponse::AlreadyConfigured.encode(), " --json", 5, r#""result":"destroy_vm""#),
        (Vec::new(), "", 5, "destroy its VM"),
    ] {
        let dir = tempfile::tempdir().unwrap();
        respond_once(&dir.path().join("v.sock"), response);

        let push = spawn(dir.path(), &format!("guest push --socket v.sock{option}"), &json!({"boot_token": TOKEN}));
        assert_exit(push, code, expected);
    }
}

#[test]
fn rejects_bad_guest_input() {
    let dir = tempfile::tempdir().unwrap();
    for input in [json!({}), json!(TOKEN), json!({"boot_token": TOKEN, "ready_timeout_s": TOKEN})] {
        assert_exit(spawn(dir.path(), "guest push --socket v.sock", &input), 2, "invalid guest.json");
    }
    for args in ["guest push", "guest stop --cid 2", "guest push --cid 3 --socket v.sock"] {
        assert_exit(spawn(dir.path(), args, &Value::Null), 2, "--cid");
    }
}

#[test]
fn sends_no_token_through_symlink() {
    let dir = tempfile::tempdir().unwrap();
    respond_once(&dir.path().join("other.sock"), PushResponse::Ready.encode());
    symlink("other.sock", dir.path().join("v.sock")).unwrap();

    for args in ["guest push --socket v.sock", "guest stop --socket v.sock"] {
        assert_exit(spawn(dir.path(), args, &json!({"boot_token": TOKEN})), 4, "is a link");
    }
}

#[test]
#[ignore = "needs user namespaces"]
fn pushes_to_late_guest_and_stops_it() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let app = format!("cd {}; trap 'touch stopped; exit' TERM; touch started; sleep 600 & wait", dir.display());
    let config = json!({
        "workload": "x", "workload_ip": "10.64.3.11", "boot_token": TOKEN, "link": {"unix": {"dir": dir}},
        "host_ports": [15001], "guest_port": 15080, "framed": true, "proxy_port": 3128, "ready_timeout_s": 60,
        "command": ["/bin/sh", "-c", app],
    });

    // The first push keeps waiting while others time out: first without a socket, then without a guest.
    let push = spawn(dir, "guest push --socket v.sock", &config);
    assert_exit(spawn(dir, "guest push --socket v.sock --timeout 1", &config), 4, "did not listen");
    let _mux = KillOnDrop(spawn(dir, "mux --socket v.sock --guest .", &Value::Null));
    assert_exit(spawn(dir, "guest push --socket v.sock --timeout 1", &config), 4, "did not listen");
    assert_exit(spawn(dir, "guest stop --socket v.sock", &config), 4, "stop the VM instead");

    let _guest = WaitingInit::start(&dir.join("guest_15079"));
    assert_exit(push, 0, "ready\n");
    wait_until("the app starts", || dir.join("started").exists());

    assert_exit(spawn(dir, "guest stop --socket v.sock", &json!({"boot_token": "11".repeat(16)})), 3, "this boot");
    assert_exit(spawn(dir, "guest stop --socket v.sock", &config), 0, "stopping\n");
    wait_until("the app receives SIGTERM", || dir.join("stopped").exists());
}

#[test]
fn derives_ticket() {
    let image = format!("sha256:{:064}", 1);
    let ticket = |image: &str| spawn(Path::new("/"), &format!("guest ticket {image}"), &json!({"boot_token": TOKEN}));

    assert_exit(
        ticket(&image),
        0,
        &format!("{image}/e9880766c957f614f98055a2203a712799bd380dd31732c6e9796f3e0adb7f10\n"),
    );
    assert_exit(ticket("latest"), 2, "sha256");
}
