//! The real program, and guests that say whatever a test wants.
#![allow(clippy::panic, reason = "a test that cannot go on fails")]

mod hostile;
mod world;

use nova_proto::syscalls::{Answer, File, Start};
use nova_testkit::until;
use serde_json::Value;

use world::{A, B, EXECVE, GETPID, MOUNT, SOCKET, SYSLOG, Setting, World, text};

const EPERM: u16 = 1;

fn program(path: &str, byte: u8) -> Start {
    let file = File { path: path.as_bytes().to_vec(), sha256: Some([byte; 32]) };
    Start { files: vec![file], arguments: vec![b"app".to_vec(), b"--now".to_vec()], loader: b"/nix/ld.so".to_vec() }
}

#[test]
fn a_profile_decides_and_a_newer_one_counts_without_a_restart() {
    let world = World::new(Setting::default());
    world.approve("a", 2, &["getpid"]);
    let mut guest = world.guest(A);
    assert!(!guest.plan().expect("a plan").filters.is_empty());
    assert_eq!((guest.call(GETPID), guest.call(SYSLOG), guest.call(MOUNT)), (0, EPERM, EPERM));
    assert_eq!((guest.start(program("/bin/app", 9)), guest.start(program("/bin/app", 8))), (0, EPERM));
    let refused = world.line(&["\"call\":\"syslog\""]);
    assert_eq!((&refused["reason"], &refused["pod_uid"]), (&Value::from("call_not_listed"), &Value::from(A)));
    assert_eq!(world.line(&["\"call\":\"mount\""])["reason"], "never_allowed");
    let other = world.line(&["program_not_listed"]);
    assert_eq!((&other["program"], &other["arguments"][1]), (&Value::from("/bin/app"), &Value::from("--now")));
    assert_eq!(other["loader"], "/nix/ld.so");
    world.approve("a", 3, &["getpid", "syslog"]);
    assert_eq!(guest.call(SYSLOG), 0, "on the connection of before");
}

#[test]
fn an_old_profile_an_unsigned_one_and_half_a_one_change_nothing() {
    let mut world = World::new(Setting::default());
    let old = world.signed("a", 1, &["getpid", "syslog"]);
    world.publish("a.json", &old);
    until("the old one is in force", || world.serial("a") == 1);
    world.approve("a", 2, &["getpid"]);
    for (name, bytes) in [("a.json", old.replace("syslog", "getppid")), ("a.json", old[..old.len() / 2].to_owned())] {
        world.publish(name, &bytes);
        until("it is named", || text(&world.ask("ready", &[])).contains("a.json"));
        assert_eq!(world.serial("a"), 2);
    }
    // Signed, but older than what was in force: also after a restart.
    world.publish("a.json", &old);
    until("nothing is in force", || world.serial("a").is_null());
    assert!(text(&world.ask("ready", &[])).contains("have one with serial 3"), "it is named, with what to do");
    world.restart();
    assert!(world.serial("a").is_null());
    assert_eq!(world.guest(A).call(SYSLOG), EPERM);
}

#[test]
fn a_profile_that_the_policy_bundle_revokes_does_not_count() {
    let world = World::new(Setting { profiles: "bundle = \"bundle.tar.gz\"", ..Setting::default() });
    world.publish("a.json", &world.signed("a", 1, &["getpid"]));
    let unknown = "nobody knows which profiles are revoked";
    until("without a bundle none counts", || text(&world.ask("ready", &[])).contains(unknown));
    assert_eq!(world.guest(A).call(GETPID), EPERM);
    world.revoke(1, &"0".repeat(64));
    world.approve("a", 1, &["getpid"]);
    let mut guest = world.guest(A);
    assert_eq!(guest.call(GETPID), 0);
    world.revoke(10, &world.sha256("a"));
    until("it is refused", || guest.call(GETPID) == EPERM);
    let first = world.signed("a", 1, &["getpid"]);
    world.publish("a.json", &world.signed_after(Some(&first), "a", 2, &["getpid"]));
    until("so is what builds on it", || text(&world.ask("ready", &[])).contains("sign one with serial 3"));
    assert_eq!(guest.call(GETPID), EPERM);
    let command = world.json("denials", &[])["propose"][0].to_string();
    assert!(command.contains("a.json --serial 3"), "it leads to one that counts: {command}");
    world.approve("a", 3, &["getpid", "syslog"]);
    assert_eq!(guest.call(GETPID), 0, "a newer one does");
}

#[test]
fn an_older_bundle_brings_no_revoked_profile_back_also_after_a_restart() {
    let mut world = World::new(Setting { profiles: "bundle = \"bundle.tar.gz\"", ..Setting::default() });
    let none = "0".repeat(64);
    world.revoke(1, &none);
    world.approve("a", 1, &["getpid"]);
    world.revoke(2, &world.sha256("a"));
    until("it is revoked", || world.serial("a").is_null());
    world.revoke(1, &none);
    let is_named = |world: &World| text(&world.ask("ready", &[])).contains("its serial is 1, and this node has seen 2");
    until("the bundle is named", || is_named(&world));
    world.restart();
    assert_eq!(world.guest(A).call(GETPID), EPERM);
    until("it is named again", || is_named(&world));
    world.revoke(3, &none);
    world.approve("a", 2, &["getpid"]);
    world.revoke(1, &world.sha256("a"));
    until("what an older one revokes is revoked", || world.serial("a").is_null());
}

#[test]
fn the_newest_bundle_in_the_store_of_the_networks_supervisor_revokes_as_well() {
    let world = World::new(Setting { profiles: "bundle = \"store\"", ..Setting::default() });
    std::fs::create_dir(world.path("store")).expect("made");
    world.revoke(1, &"0".repeat(64));
    std::fs::rename(world.path("bundle.tar.gz"), world.path("store/bundle-1.tar.gz")).expect("published");
    world.approve("a", 1, &["getpid"]);
    let mut guest = world.guest(A);
    assert_eq!(guest.call(GETPID), 0);
    std::fs::write(world.path("store/bundle-9.tar.gz"), "an old one that nobody reads").expect("written");
    world.revoke(10, &world.sha256("a"));
    std::fs::rename(world.path("bundle.tar.gz"), world.path("store/bundle-10.tar.gz")).expect("published");
    until("it is refused", || guest.call(GETPID) == EPERM);
}

#[test]
fn without_a_profile_nothing_starts_and_the_answer_says_what_to_do() {
    let world = World::new(Setting::default());
    // Another image's profile is none.
    world.publish("a.json", &world.signed("a", 1, &["getpid"]));
    until("that of a is in force", || world.serial("a") == 1);
    let mut guest = world.guest(B);
    let why = guest.plan().expect_err("no plan");
    assert!(why.contains("nova-policy profile") && why.contains(&world::image("b")), "{why}");
    assert_eq!(guest.call(GETPID), EPERM);
    assert_eq!(world.line(&["\"call\":\"getpid\""])["reason"], "no_profile");
    let ready = text(&world.ask("ready", &[]));
    assert!(ready.contains("warning: no approved syscall profile"), "{ready}");
    assert_eq!(world.json("denials", &[])["propose"], Value::Array(vec![]), "it must be recorded first");
}

#[test]
fn a_node_that_records_lets_calls_pass_and_writes_them_down() {
    let world = World::new(Setting { node: "record = true", ..Setting::default() });
    let mut guest = world.guest(A);
    assert!(guest.plan().is_ok());
    assert_eq!((guest.call(SOCKET), guest.start(program("/bin/any", 1)), guest.call(MOUNT)), (0, 0, EPERM));
    for call in ["\"call\":\"socket\"", "\"program\":\"/bin/any\""] {
        let line = world.line(&[call]);
        assert_eq!((&line["verdict"], &line["image"]), (&Value::from("recorded"), &Value::from(world::image("a"))));
    }
    assert_eq!(world.line(&["\"call\":\"mount\""])["verdict"], "deny");
    assert!(text(&world.ask("ready", &[])).contains("this node records"));
}

#[test]
fn on_a_dev_node_a_call_waits_for_somebodys_word_and_delays_no_other() {
    let world = World::new(Setting { node: "hold = \"5m\"", ..Setting::default() });
    world.approve("a", 1, &["getpid"]);
    let mut guest = world.guest(A);
    assert_eq!(guest.plan().expect("a plan").hold_ms, 300_000, "the guest waits as long");
    for (word, errno) in [("allow", 0), ("deny", EPERM)] {
        let question = guest.question(SYSLOG, None);
        std::io::Write::write_all(&mut guest.stream, &question.encode()).expect("asked");
        assert_eq!((guest.call(GETPID), guest.call(MOUNT)), (0, EPERM), "nobody is asked about these");
        until("it waits", || world.json("waiting", &[])[0]["call"] == "syslog");
        let id = world.json("waiting", &[])[0]["id"].to_string();
        assert!(world.ask(word, &[&id]).status.success());
        assert!(matches!(guest.answer(), Ok(Answer::Verdict { errno: said, .. }) if said == errno), "{word}");
        assert_eq!(world.ask(word, &[&id]).status.code(), Some(1), "it waits no more");
    }
    assert_eq!(world.line(&["allowed_by_operator"])["verdict"], "allow");
    assert_eq!(world.line(&["call_not_listed"])["verdict"], "deny");
}

#[test]
fn a_call_that_nobody_answers_fails_in_time() {
    let world = World::new(Setting { node: "hold = \"100ms\"", ..Setting::default() });
    world.approve("a", 1, &["getpid"]);
    assert_eq!(world.guest(A).call(SYSLOG), EPERM);
    assert_eq!(world.json("waiting", &[]), Value::Array(vec![]));
}

#[test]
fn nobody_is_asked_about_a_start_that_no_profile_could_allow() {
    let world = World::new(Setting { node: "hold = \"5m\"", ..Setting::default() });
    world.approve("a", 1, &["getpid"]);
    let mut script = program("/bin/script", 1);
    script.files.push(File { path: b"/bin/interpreter".to_vec(), sha256: None });
    assert_eq!(world.guest(A).start(script), EPERM, "at once");
}

#[test]
fn a_call_that_waits_when_its_guest_stops_is_on_record() {
    let world = World::new(Setting { node: "hold = \"5m\"", ..Setting::default() });
    world.approve("a", 1, &["getpid"]);
    let mut guest = world.guest(A);
    let question = guest.question(SYSLOG, None);
    std::io::Write::write_all(&mut guest.stream, &question.encode()).expect("asked");
    until("it waits", || world.json("waiting", &[])[0]["call"] == "syslog");
    drop(guest);
    assert_eq!(world.line(&["\"call\":\"syslog\""])["verdict"], "deny");
    assert_eq!(world.json("waiting", &[]), Value::Array(vec![]));
}

#[test]
fn a_guest_goes_on_with_a_supervisor_that_was_killed_and_started_again() {
    let mut world = World::new(Setting::default());
    world.approve("a", 1, &["getpid"]);
    let mut guest = world.guest(A);
    assert_eq!(guest.call(GETPID), 0);
    world.restart();
    assert!(guest.try_call(GETPID, None).is_err(), "the guest's own deadline decides now");
    let mut again = world.guest(A);
    assert_eq!((again.call(GETPID), again.call(SYSLOG)), (0, EPERM));
}

#[test]
fn an_endpoint_that_goes_or_runs_another_image_ends_its_connection() {
    let world = World::new(Setting::default());
    let mut guest = world.guest(B);
    assert_eq!(guest.call(GETPID), EPERM);
    world.endpoints("}}\n    generation: 2\n    labels: {x: {y: z");
    // A mistake in the file changes nothing.
    until("it is named", || text(&world.ask("ready", &[])).contains("endpoints.yaml"));
    assert_eq!(guest.call(GETPID), EPERM);
    world.endpoints(&format!(", vmm_uid: {}", nix::unistd::getuid().as_raw() + 1));
    assert!(guest.is_closed());
    // What it was refused stays known.
    let denials = world.json("denials", &[]);
    assert_eq!(
        (&denials["denials"][0]["call"], &denials["denials"][0]["count"]),
        (&Value::from("getpid"), &Value::from(2))
    );
    assert!(text(&world.ask("metrics", &[])).contains("workload=\"b\",call=\"getpid\""));
}

#[test]
fn an_operator_sees_profiles_and_denials_and_has_them_decided_again() {
    let world = World::new(Setting::default());
    world.approve("a", 1, &["getpid"]);
    let mut guest = world.guest(A);
    assert_eq!([guest.call(SYSLOG), guest.call(SYSLOG), guest.start(program("/bin/sh", 1))], [EPERM; 3]);
    let profiles = text(&world.ask("profiles", &[]));
    assert!(profiles.contains("owner:owner, security:security") && profiles.contains("none"), "{profiles}");
    let denials = world.json("denials", &[]);
    let of =
        |call: &str| denials["denials"].as_array().expect("a list").iter().find(|one| one["call"] == call).cloned();
    let (syslog, execve) = (of("syslog").expect("refused"), of("execve").expect("refused"));
    assert_eq!((&syslog["count"], &execve["program"]), (&Value::from(2), &Value::from("/bin/sh")));
    let table = text(&world.ask("denials", &[]));
    let whose = format!("--workload a --image {} --from", world::image("a"));
    assert!(table.contains("nova-policy profile propose --log") && table.contains(&whose), "{table}");
    assert!(table.contains("since this supervisor started"), "{table}");
    let id = syslog["id"].as_str().expect("an id");
    world.line(&[id]);
    world.approve("a", 2, &["getpid", "syslog"]);
    let replay = world.json("replay", &[id]);
    assert_eq!((&replay["then"]["verdict"], &replay["now"]["verdict"]), (&Value::from("deny"), &Value::from("allow")));
    assert_eq!(world.ask("replay", &["1-1"]).status.code(), Some(1));
    let metrics = text(&world.ask("metrics", &[]));
    let counted = "nova_syscalls_total{workload=\"a\",call=\"syslog\",verdict=\"deny\",reason=\"call_not_listed\"} 2";
    assert!(metrics.contains(counted), "{metrics}");
}

#[test]
fn a_check_names_every_mistake_of_the_files_at_once() {
    let world = World::new(Setting::default());
    assert!(text(&world.check()).contains("no mistakes"));
    world.publish("b.json", "{}");
    world.publish("c.json", &world.signed("a", 1, &[]).replace("/bin/app", "/bin/sh"));
    std::fs::write(world.path("endpoints.yaml"), "endpoints: 7").expect("written");
    let checked = world.check();
    let said = text(&checked);
    assert_eq!(checked.status.code(), Some(2), "{said}");
    assert!(["b.json", "c.json", "endpoints.yaml"].iter().all(|file| said.contains(file)), "{said}");
}

#[test]
fn what_cannot_be_put_on_record_is_refused_unless_the_node_says_otherwise() {
    let full = Setting { log: Some("/dev/full"), ..Setting::default() };
    let world = World::new(Setting { audit: "required = false", ..full });
    world.approve("a", 1, &["getpid"]);
    let mut guest = world.guest(A);
    assert!((0..50).all(|_| guest.call(GETPID) == 0));
    drop(world);
    let world = World::new(full);
    world.approve("a", 1, &["getpid"]);
    let mut guest = world.guest(A);
    assert_eq!(guest.call(GETPID), EPERM, "the first call already");
    assert!(guest.plan().expect_err("no plan").contains("log"));
    let ready = world.ask("ready", &[]);
    assert!(!ready.status.success() && text(&ready).contains("free space"), "{}", text(&ready));
    assert_eq!(guest.call(EXECVE), EPERM);
}

#[test]
fn filters_every_thread() {
    let world = World::new(Setting::default());
    nova_testkit::kernel::assert_filtered(world.running.id());
}

#[test]
fn warns_without_landlock() {
    nova_testkit::kernel::without_landlock(|| {
        let ready = World::new(Setting::default()).ask("ready", &[]);
        assert!(text(&ready).contains("Landlock is not available"), "{ready:?}");
    });
}
