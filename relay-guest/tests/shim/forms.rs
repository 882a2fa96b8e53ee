//! The ways in which an app can name a program, and what the node is told then.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use super::app::App;
use super::world::{Fixture, test_binary};
use super::{EPERM, copy_program, node, exec_targets, write_script};

/// Where the dynamic loader may be, by architecture.
const LOADERS: [&str; 2] = ["/lib64/ld-linux-x86-64.so.2", "/lib/ld-linux-aarch64.so.1"];

fn loader() -> &'static str {
    LOADERS.into_iter().find(|path| Path::new(path).exists()).expect("this test needs glibc's dynamic loader")
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn resolves_relative_path_and_proc_self_exe() {
    let fixture = Fixture::new();
    fs::create_dir(fixture.path("folder")).expect("a folder");
    let script = fixture.path("folder/run");
    write_script(&script, "#!/bin/sh\nexit 7\n");
    fixture.node.allow(script.to_str().expect("text"));
    fixture.node.allow("/bin/sh");
    let dir = fixture.path("folder").display().to_string();
    for (command, resolved) in
        [("cd \"$1\" && exec ./run", script.as_path()), ("exec /proc/self/exe -c 'exit 7'", Path::new("/bin/sh"))]
    {
        let output = fixture.run(&["/bin/sh", "-c", command, "sh", &dir]);
        assert_eq!(output.status.code(), Some(7), "{command}: {output:?}");
        let target = exec_targets(&fixture).pop().expect("a start");
        assert_eq!(target.files[0].path, node::canonical(resolved), "{command}");
    }
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn denies_direct_loader_invocation() {
    let fixture = Fixture::new();
    let loader = loader();
    fixture.node.allow("/bin/true");
    assert_eq!(fixture.run(&[loader, "/bin/true"]).status.code(), Some(126));
    let target = exec_targets(&fixture).pop().expect("a start");
    assert_eq!(target.files[0].path, node::canonical(loader));
    assert_eq!(target.arguments, [loader.as_bytes(), b"/bin/true"], "the log says what it was to start");
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn inaccessible_program_fails_with_eacces() {
    let fixture = Fixture::new();
    ["/usr/bin/setpriv", "/usr/bin/env", "/bin/echo"].into_iter().for_each(|program| fixture.node.allow(program));
    let set_mode = |name, mode| fs::set_permissions(fixture.path(name), Permissions::from_mode(mode)).expect("its mode");
    for dir in ["closed", "open"] {
        fs::create_dir(fixture.path(dir)).expect("a folder");
        copy_program("/bin/false", fixture.path(dir).join("echo"));
    }
    // For all but their owner.
    set_mode("closed", 0o655);
    set_mode("open/echo", 0o655);
    let env = |arguments: &[&str]| {
        let mut env = fixture.command(&["setpriv", "--bounding-set=-all", "--inh-caps=-all", "/usr/bin/env"]);
        env.args(arguments).current_dir(fixture.path("")).env("LC_ALL", "C").output().expect("nova-shim starts")
    };
    let found = env(&["PATH=closed:open:/bin", "echo", "found"]);
    assert_eq!(found.stdout, b"found\n", "{found:?}");
    for name in ["closed/echo", "closed/none", "open/echo"] {
        let output = env(&[name]);
        assert!(output.stderr.ends_with(b"Permission denied\n"), "{output:?}");
    }
    let dir = node::canonical(fixture.path(""));
    assert!(exec_targets(&fixture).iter().all(|target| !target.files[0].path.starts_with(&dir)), "a recording would list it");
    set_mode("closed", 0o755);
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn reports_custom_loader() {
    let fixture = Fixture::new();
    let loader = loader();
    let [program, custom_loader] = ["program", "ld"].map(|name| fixture.path(name).display().to_string());
    copy_program(loader, &custom_loader);
    fs::write(fixture.path("draft"), with_loader(loader, "./ld")).expect("written");
    copy_program(fixture.path("draft"), &program);
    fs::set_permissions(&program, Permissions::from_mode(0o755)).expect("its mode");
    fixture.node.allow(&program);
    let run = || fixture.command(&[&program]).current_dir(fixture.path("")).output().expect("nova-shim starts").status;
    let mut allowed_paths: Vec<&str> = vec!["/usr", "/bin", "/lib", "/lib64", &program];
    fixture.node.restrict_exec_to(&allowed_paths);
    assert_eq!(run().code(), Some(126), "the kernel executes the loader as well");
    assert_eq!(exec_targets(&fixture).pop().expect("a start").loader, node::canonical(&custom_loader));
    allowed_paths.push(&custom_loader);
    fixture.node.restrict_exec_to(&allowed_paths);
    assert!(run().success());
}

/// A program that does nothing, but names another loader, by a path that is no longer.
fn with_loader(usual: &str, other: &str) -> Vec<u8> {
    let mut program = fs::read("/bin/true").expect("a program");
    let offset = program.windows(usual.len()).position(|bytes| bytes == usual.as_bytes()).expect("it names its loader");
    program[offset..offset + usual.len()].fill(0);
    program[offset..offset + other.len()].copy_from_slice(other.as_bytes());
    program
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn resolves_proc_self_to_thread_group_leader() {
    let fixture = Fixture::new();
    for directory in ["thread", "proc"] {
        fs::create_dir(fixture.path(directory)).expect("a directory");
    }
    for program in ["run", "thread/run"] {
        copy_program("/bin/true", fixture.path(program));
    }
    let program = test_binary();
    fixture.node.allow(&program);
    // `proc` shows the app's own PID namespace, and `/proc` the forwarder's.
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
        let target = exec_targets(&fixture).pop().expect("a start");
        assert_eq!(target.files[0].path, node::canonical(fixture.path(expected)), "{path}");
    }
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn dot_dot_leaves_bind_mount_of_root() {
    let fixture = Fixture::new();
    for directory in ["root", "bin"] {
        fs::create_dir(fixture.path(directory)).expect("a directory");
    }
    copy_program("/bin/true", fixture.path("bin/true"));
    fixture.node.allow("/bin/true");
    let path = fixture.path("root/../bin/true").display().to_string();
    let output = fixture.command_with_mount("--rbind / root", &[&path]).output().expect("unshare starts");
    assert_eq!(output.status.code(), Some(126), "{output:?}");
    assert_eq!(exec_targets(&fixture).pop().expect("a start").files[0].path, node::canonical(fixture.path("bin/true")));
}
