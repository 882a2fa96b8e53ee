//! Both shims of Kata, played by a socket: where is the guest?

use std::fs;
use std::io::{Read, Write};
use std::os::unix::net::UnixListener;
use std::path::PathBuf;

use nova_kata::shim::{Place, ShimError, locate_in};
use tempfile::TempDir;

/// The folders of both shims, without any sandbox.
struct Node {
    dir: TempDir,
}

impl Node {
    fn new() -> Self {
        Self { dir: tempfile::tempdir().expect("dir") }
    }

    /// The shim of sandbox `pod1` answers once, with these bytes.
    fn serve(&self, shim: &str, answer: String) {
        let folder = self.dir.path().join(shim).join("pod1");
        fs::create_dir_all(&folder).expect("a folder");
        let listener = UnixListener::bind(folder.join("shim-monitor.sock")).expect("bound");
        std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().expect("somebody asks");
            let mut question = Vec::new();
            while !question.ends_with(b"\r\n\r\n") {
                let mut byte = [0];
                stream.read_exact(&mut byte).expect("a question");
                question.extend(byte);
            }
            if question.starts_with(b"GET /agent-url HTTP/1.") {
                stream.write_all(answer.as_bytes()).expect("answered");
            }
        });
    }

    async fn locate(&self, sandbox: &str) -> Result<Place, ShimError> {
        let folders = ["go", "rust"].map(|shim| self.dir.path().join(shim));
        locate_in(&folders.each_ref().map(PathBuf::as_path), sandbox).await
    }
}

fn http(status: &str, body: &str) -> String {
    format!(
        "HTTP/1.0 {status}\r\nContent-Type: text/plain; charset=utf-8\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    )
}

#[tokio::test]
async fn the_shim_in_go_says_a_cid() {
    let node = Node::new();
    node.serve("go", http("200 OK", "vsock://2628234330:1024"));
    assert_eq!(node.locate("pod1").await.expect("known"), Place::Vsock { cid: 2_628_234_330 });
}

#[tokio::test]
async fn the_shim_in_rust_says_a_socket() {
    let node = Node::new();
    node.serve("rust", http("200 OK", "hvsock:///run/kata/pod1/root/kata.hvsock:1024"));
    let socket = "/run/kata/pod1/root/kata.hvsock".into();
    assert_eq!(node.locate("pod1").await.expect("known"), Place::Hybrid { socket });
}

#[tokio::test]
async fn until_the_sandbox_is_complete_nobody_knows() {
    let node = Node::new();
    assert!(matches!(node.locate("pod1").await, Err(ShimError::NotYet { .. })), "no shim");
    node.serve("rust", http("200 OK", ":1024"));
    assert!(matches!(node.locate("pod1").await, Err(ShimError::NotYet { .. })), "a shim without a guest");
    node.serve("go", String::new());
    assert!(matches!(node.locate("pod1").await, Err(ShimError::NotYet { .. })), "a shim that says nothing");
}

#[tokio::test]
async fn what_is_no_place_is_shown_and_not_dialled() {
    for said in ["vsock://55:1024", "remote:///run/peerpod/pod1:1024", "the sandbox is broken"] {
        let node = Node::new();
        node.serve("go", http("500 Internal Server Error", said));
        match node.locate("pod1").await {
            Err(error @ ShimError::Unknown { .. }) => assert!(error.to_string().contains(said), "{error}"),
            other => unreachable!("{said}: {other:?}"),
        }
    }
    assert!(matches!(Node::new().locate("../pod1").await, Err(ShimError::Id(_))));
}
