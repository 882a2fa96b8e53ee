//! Tests how the shim resolves the path of an executed program before reporting it to the node.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use nix::libc::EPERM;
use nova_testkit::programs::{copy_program, write_script};

use super::app::App;
use super::fixture::{Fixture, test_binary};
use super::{exec_targets, node};

/// Paths of glibc's dynamic loader on x86-64 and AArch64.
const LOADERS: [&str; 2] = ["/lib64/ld-linux-x86-64.so.2", "/lib/ld-linux-aarch64.so.1"];

fn loader() -> &'static str {
    LOADERS.into_iter().find(|path| Path::new(path).exists()).expect("this test requires glibc's dynamic loader")
}

#[test]
#[ignore = "needs user namespaces"]
fn resolves_relative_path_and_proc_self_exe() {
    let fixture = Fixture::new();
    fs::create_dir(fixture.path("dir")).unwrap();
    let script = fixture.path("dir/run");
    write_script(&script, "#!/bin/sh\nexit 7\n");
    fixture.node.allow(script.to_str().unwrap());
    fixture.node.allow("/bin/sh");

    let dir = fixture.path("dir").display().to_string();
    for (command, resolved) in
        [("cd \"$1\" && exec ./run", script.as_path()), ("exec /proc/self/exe -c 'exit 7'", Path::new("/bin/sh"))]
    {
        let output = fixture.run(&["/bin/sh", "-c", command, "sh", &dir]);
        assert_eq!(output.status.code(), Some(7), "{command}: {output:?}");
        let target = exec_targets(&fixture).pop().unwrap();
        assert_eq!(target.files[0].path, node::canonical(resolved), "{command}");
    }
}

#[test]
#[ignore = "needs user namespaces"]
fn denies_direct_loader_invocation() {
    let fixture = Fixture::new();
    let loader = loader();
    fixture.node.allow("/bin/true");
    assert_eq!(fixture.run(&[loader, "/bin/true"]).status.code(), Some(126));

    let target = exec_targets(&fixture).pop().unwrap();
    assert_eq!(target.files[0].path, node::canonical(loader));

    let expected = [loader.as_bytes(), b"/bin/true"];
    assert_eq!(target.arguments, expected, "the arguments should name the program passed to the loader");
}

#[test]
#[ignore = "needs user namespaces"]
fn inaccessible_program_fails_with_eacces() {
    let fixture = Fixture::new();
    ["/usr/bin/setpriv", "/usr/bin/env", "/bin/echo"].into_iter().for_each(|program| fixture.node.allow(program));
    let set_mode = |name, mode| fs::set_permissions(fixture.path(name), Permissions::from_mode(mode)).unwrap();

    for dir in ["closed", "open"] {
        fs::create_dir(fixture.path(dir)).unwrap();
        copy_program("/bin/false", fixture.path(dir).join("echo"));
    }

    // Remove execute permission from the owner only.
    set_mode("closed", 0o655);
    set_mode("open/echo", 0o655);

    let env = |arguments: &[&str]| {
        let mut env = fixture.command(&["setpriv", "--bounding-set=-all", "--inh-caps=-all", "/usr/bin/env"]);
        env.args(arguments).current_dir(fixture.path("")).env("LC_ALL", "C").output().unwrap()
    };

    let found = env(&["PATH=closed:open:/bin", "echo", "found"]);
    assert_eq!(found.stdout, b"found\n", "{found:?}");

    for name in ["closed/echo", "closed/none", "open/echo"] {
        let output = env(&[name]);
        assert!(output.stderr.ends_with(b"Permission denied\n"), "{output:?}");
    }

    let dir = node::canonical(fixture.path(""));
    assert!(
        exec_targets(&fixture).iter().all(|target| !target.files[0].path.starts_with(&dir)),
        "inaccessible programs must not be reported, or a recording would list them"
    );

    set_mode("closed", 0o755);
}

#[test]
#[ignore = "needs user namespaces"]
fn reports_custom_loader() {
    let fixture = Fixture::new();
    let loader = loader();
    let [program, custom_loader] = ["program", "ld"].map(|name| fixture.path(name).display().to_string());
    copy_program(loader, &custom_loader);
    fs::write(fixture.path("draft"), with_loader(loader, "./ld")).unwrap();
    copy_program(fixture.path("draft"), &program);
    fs::set_permissions(&program, Permissions::from_mode(0o755)).unwrap();
    fixture.node.allow(&program);
    let run = || fixture.command(&[&program]).current_dir(fixture.path("")).output().unwrap().status;
    fixture.node.restrict_exec_to(&[&program]);
    assert_eq!(run().code(), Some(126), "the loader needs execute permission too");
    assert_eq!(exec_targets(&fixture).pop().unwrap().loader, node::canonical(&custom_loader));

    fixture.node.restrict_exec_to(&[&program, &custom_loader]);
    assert!(run().success());
}

/// Returns a copy of `/bin/true` whose interpreter path is replaced by `other`, which must not be longer than `usual`.
fn with_loader(usual: &str, other: &str) -> Vec<u8> {
    let mut program = fs::read("/bin/true").unwrap();
    let offset = program.windows(usual.len()).position(|bytes| bytes == usual.as_bytes()).unwrap();
    program[offset..offset + usual.len()].fill(0);
    program[offset..offset + other.len()].copy_from_slice(other.as_bytes());
    program
}

#[test]
#[ignore = "needs user namespaces"]
fn resolves_proc_self_to_thread_group_leader() {
    let fixture = Fixture::new();
    fixture.create_dirs(&["thread", "proc"]);

    for program in ["run", "thread/run"] {
        copy_program("/bin/true", fixture.path(program));
    }

    let program = test_binary();
    fixture.node.allow(&program);

    // `proc` belongs to the app's PID namespace, and `/proc` to the forwarder's.
    let mut command = fixture.command_in_namespaces(&["--pid", "--kill-child"], "-t proc proc proc", &[&program]);
    command.current_dir(fixture.path(""));

    let mut app = App::start(command);
    for (path, expected) in [
        ("./run", "thread/run"),
        ("/proc/self/cwd/run", "run"),
        ("/proc/thread-self/cwd/run", "thread/run"),
        ("/proc/thread-self/../../cwd/run", "run"),
        ("/dev/fd/../cwd/run", "run"),
        ("/proc/net/../cwd/run", "run"),
        ("../proc/self/cwd/run", "run"),
        ("../proc/self/../1/cwd/run", "run"),
        ("../proc/thread-self/cwd/run", "thread/run"),
    ] {
        assert_eq!(app.run(&format!("start-in-thread {path}")), EPERM, "{path}");
        let target = exec_targets(&fixture).pop().unwrap();
        assert_eq!(target.files[0].path, node::canonical(fixture.path(expected)), "{path}");
    }
}

#[test]
#[ignore = "needs user namespaces"]
fn dot_dot_leaves_bind_mount_of_root() {
    let fixture = Fixture::new();
    fixture.create_dirs(&["root", "bin"]);
    copy_program("/bin/true", fixture.path("bin/true"));
    fixture.node.allow("/bin/true");
    let path = fixture.path("root/../bin/true").display().to_string();
    let output = fixture.command_with_mount("--rbind / root", &[&path]).output().unwrap();
    assert_eq!(output.status.code(), Some(126), "{output:?}");
    assert_eq!(exec_targets(&fixture).pop().unwrap().files[0].path, node::canonical(fixture.path("bin/true")));
}
