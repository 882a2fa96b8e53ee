//! The ways in which an app can name a program, and what the node is told then.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use super::app::App;
use super::world::{World, own_program};
use super::{EPERM, copy_program, node, starts, write_script};

/// Where the dynamic loader may be, by architecture.
const LOADERS: [&str; 2] = ["/lib64/ld-linux-x86-64.so.2", "/lib/ld-linux-aarch64.so.1"];

fn loader() -> &'static str {
    LOADERS.into_iter().find(|path| Path::new(path).exists()).expect("this test needs glibc's dynamic loader")
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn a_relative_path_and_the_apps_own_program_are_told_by_their_real_names() {
    let world = World::new();
    fs::create_dir(world.path("folder")).expect("a folder");
    let script = world.path("folder/run");
    write_script(&script, "#!/bin/sh\nexit 7\n");
    world.node.allow(script.to_str().expect("text"));
    world.node.allow("/bin/sh");
    let folder = world.path("folder").display().to_string();
    for (command, real) in
        [("cd \"$1\" && exec ./run", script.as_path()), ("exec /proc/self/exe -c 'exit 7'", Path::new("/bin/sh"))]
    {
        let output = world.run(&["/bin/sh", "-c", command, "sh", &folder]);
        assert_eq!(output.status.code(), Some(7), "{command}: {output:?}");
        let start = starts(&world).pop().expect("a start");
        assert_eq!(start.files[0].path, node::canonical(real), "{command}");
    }
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn a_program_that_the_loader_shall_start_does_not_speak_for_it() {
    let world = World::new();
    let loader = loader();
    world.node.allow("/bin/true");
    assert_eq!(world.run(&[loader, "/bin/true"]).status.code(), Some(126));
    let start = starts(&world).pop().expect("a start");
    assert_eq!(start.files[0].path, node::canonical(loader));
    assert_eq!(start.arguments, [loader.as_bytes(), b"/bin/true"], "the log says what it was to start");
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn what_is_closed_to_the_app_fails_as_in_the_kernel_and_a_search_goes_on() {
    let world = World::new();
    ["/usr/bin/setpriv", "/usr/bin/env", "/bin/echo"].into_iter().for_each(|program| world.node.allow(program));
    let set_mode = |name, mode| fs::set_permissions(world.path(name), Permissions::from_mode(mode)).expect("its mode");
    for folder in ["closed", "open"] {
        fs::create_dir(world.path(folder)).expect("a folder");
        copy_program("/bin/false", world.path(folder).join("echo"));
    }
    // For all but their owner.
    set_mode("closed", 0o655);
    set_mode("open/echo", 0o655);
    let env = |arguments: &[&str]| {
        let mut env = world.command(&["setpriv", "--bounding-set=-all", "--inh-caps=-all", "/usr/bin/env"]);
        env.args(arguments).current_dir(world.path("")).env("LC_ALL", "C").output().expect("nova-shim starts")
    };
    let found = env(&["PATH=closed:open:/bin", "echo", "found"]);
    assert_eq!(found.stdout, b"found\n", "{found:?}");
    for name in ["closed/echo", "closed/none", "open/echo"] {
        let output = env(&[name]);
        assert!(output.stderr.ends_with(b"Permission denied\n"), "{output:?}");
    }
    let folder = node::canonical(world.path(""));
    assert!(starts(&world).iter().all(|start| !start.files[0].path.starts_with(&folder)), "a recording would list it");
    set_mode("closed", 0o755);
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn a_loader_in_a_place_of_its_own_is_told_so_that_landlock_can_let_it() {
    let world = World::new();
    let loader = loader();
    let [program, own_loader] = ["program", "ld"].map(|name| world.path(name).display().to_string());
    copy_program(loader, &own_loader);
    fs::write(world.path("draft"), with_loader(loader, "./ld")).expect("written");
    copy_program(world.path("draft"), &program);
    fs::set_permissions(&program, Permissions::from_mode(0o755)).expect("its mode");
    world.node.allow(&program);
    let run = || world.command(&[&program]).current_dir(world.path("")).output().expect("nova-shim starts").status;
    let mut places: Vec<&str> = vec!["/usr", "/bin", "/lib", "/lib64", &program];
    world.node.execute_only_in(&places);
    assert_eq!(run().code(), Some(126), "the kernel executes the loader as well");
    assert_eq!(starts(&world).pop().expect("a start").loader, node::canonical(&own_loader));
    places.push(&own_loader);
    world.node.execute_only_in(&places);
    assert!(run().success());
}

/// A program that does nothing, but names another loader, by a path that is no longer.
fn with_loader(usual: &str, other: &str) -> Vec<u8> {
    let mut program = fs::read("/bin/true").expect("a program");
    let at = program.windows(usual.len()).position(|bytes| bytes == usual.as_bytes()).expect("it names its loader");
    program[at..at + usual.len()].fill(0);
    program[at..at + other.len()].copy_from_slice(other.as_bytes());
    program
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn resolves_proc_self_to_thread_group_leader() {
    let world = World::new();
    for directory in ["thread", "proc"] {
        fs::create_dir(world.path(directory)).expect("a directory");
    }
    for program in ["run", "thread/run"] {
        copy_program("/bin/true", world.path(program));
    }
    let program = own_program();
    world.node.allow(&program);
    // `proc` shows the app's own PID namespace, and `/proc` the forwarder's.
    let mut command = world.command_in_namespaces(&["--pid", "--kill-child"], "-t proc proc proc", &[&program]);
    command.current_dir(world.path(""));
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
        assert_eq!(app.ask(&format!("start-in-thread {path}")), EPERM, "{path}");
        let start = starts(&world).pop().expect("a start");
        assert_eq!(start.files[0].path, node::canonical(world.path(expected)), "{path}");
    }
}

#[test]
#[ignore = "userns: needs user namespaces"]
fn dot_dot_leaves_bind_mount_of_root() {
    let world = World::new();
    for directory in ["root", "bin"] {
        fs::create_dir(world.path(directory)).expect("a directory");
    }
    copy_program("/bin/true", world.path("bin/true"));
    world.node.allow("/bin/true");
    let path = world.path("root/../bin/true").display().to_string();
    let output = world.command_with_mount("--rbind / root", &[&path]).output().expect("unshare starts");
    assert_eq!(output.status.code(), Some(126), "{output:?}");
    assert_eq!(starts(&world).pop().expect("a start").files[0].path, node::canonical(world.path("bin/true")));
}
