//! Guests that lie, flood and babble.

use std::io::Write;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use nova_proto::hello::Kind;
use nova_proto::syscalls::{Answer, File, MESSAGE_MAX, Question, Start};
use nova_testkit::until;

use super::world::{A, B, GETPID, SYSLOG, Setting, TOKEN, World, X86_64};

const EPERM: u16 = 1;
/// A flood that is still too slow then has failed.
const LONGEST: Duration = Duration::from_secs(60);

#[test]
fn who_asks_is_the_socket_and_a_token_proves_the_boot_alone() {
    let world = World::new(Setting::default());
    world.approve("a", 1, &["getpid"]);
    assert_eq!((world.guest(A).call(GETPID), world.guest(B).call(GETPID)), (0, EPERM), "with the same token");
    assert!(world.guest_with(A, [8; 16], Kind::Syscalls).is_closed());
    assert_eq!(world.line(&["wrong_token"])["pod_uid"], A);
    assert!(world.guest_with(A, TOKEN, Kind::Presence).is_closed());
    assert_eq!(world.line(&["bad_hello"])["pod_uid"], A);
}

#[test]
fn another_user_than_the_vmms_is_no_guest() {
    let world = World::new(Setting::default());
    world.endpoints(&format!(", vmm_uid: {}", nix::unistd::getuid().as_raw() + 1));
    // The first call may still meet the endpoint of before, which ends its connections.
    until("it is refused", || {
        let is_refused = world.guest(B).try_call(GETPID, None).is_err();
        is_refused && !world.lines(&["wrong_peer", B]).is_empty()
    });
    assert_eq!(world.guest(A).call(GETPID), EPERM, "the other one is as before");
}

#[test]
fn serves_neighbour_during_syscall_flood() {
    let world = World::new(Setting { audit: "bytes_per_hour = 65536", ..Setting::default() });
    world.approve("b", 1, &["getpid"]);
    let (stop, answered, begun) = (AtomicBool::new(false), AtomicU64::new(0), Instant::now());
    let mut waits = std::thread::scope(|scope| {
        scope.spawn(|| flood(&world, &stop, &answered));
        let (mut guest, mut waits) = (world.guest(B), Vec::new());
        // More than it may ask at once, and enough calls of the other that a busy machine can hold up only few of them.
        while (answered.load(Ordering::Relaxed) < 15_000 || waits.len() < 100) && begun.elapsed() < LONGEST {
            let asked = Instant::now();
            assert_eq!(guest.call(GETPID), 0);
            waits.push(asked.elapsed());
        }
        stop.store(true, Ordering::Relaxed);
        waits
    });
    let answered = answered.into_inner();
    waits.sort();
    let nine_of_ten = waits[waits.len() * 9 / 10];
    nova_testkit::latency::report("p90 beside a syscall flood", nine_of_ten, Duration::from_secs(1));
    let most = 5_000 * (begun.elapsed().as_secs() + 3);
    assert!((15_000..most).contains(&answered), "{answered} answers in {:?}", begun.elapsed());
    let lines: usize = world.lines(&["\"pod_uid\":\"pod-a\""]).iter().map(|line| line.to_string().len()).sum();
    assert!(lines < 2 * 65_536, "{lines} bytes");
}

/// Starts of ever other programs, a hundred on the way at a time.
fn flood(world: &World, stop: &AtomicBool, answered: &AtomicU64) {
    let (mut guest, begun) = (world.guest(A), Instant::now());
    while !stop.load(Ordering::Relaxed) && begun.elapsed() < LONGEST {
        let (mut questions, before) = (Vec::new(), answered.load(Ordering::Relaxed));
        for number in 0..100 {
            let path = format!("/tmp/{before}-{number}").into_bytes();
            let start = Start { files: vec![File { path, sha256: None }], ..Start::default() };
            questions.extend(guest.question(59, Some(start)).encode());
        }
        guest.stream.write_all(&questions).expect("written");
        for _ in 0..100 {
            assert!(matches!(guest.answer(), Ok(Answer::Verdict { errno: EPERM, .. })));
            answered.fetch_add(1, Ordering::Relaxed);
        }
    }
}

#[test]
fn garbage_ends_the_connection_it_came_on() {
    let world = World::new(Setting::default());
    world.approve("a", 1, &["getpid"]);
    let too_long = u32::try_from(MESSAGE_MAX + 1).expect("small").to_be_bytes().to_vec();
    for garbage in [too_long, vec![0; 8], vec![0, 0, 0, 1, 99], vec![0xff; 70_000]] {
        let mut guest = world.guest(A);
        // It may be closed before everything is written.
        let _ = guest.stream.write_all(&garbage);
        assert!(guest.is_closed());
        assert_eq!(world.guest(A).call(GETPID), 0);
    }
    assert_eq!(world.line(&["bad_message"])["pod_uid"], A);
    // Sums that a guest makes up overflow nothing.
    let mut guest = world.guest(A);
    for is_unanswered in [true, false, true] {
        let refused = Question::Refused { arch: X86_64, number: SYSLOG, is_unanswered, count: u64::MAX };
        guest.stream.write_all(&refused.encode()).expect("written");
    }
    assert_eq!(guest.call(GETPID), 0);
    for reason in ["\"unanswered\"", "\"refused_in_guest\""] {
        assert_eq!(world.line(&[reason])["call"], "syslog");
    }
}

#[test]
fn a_second_connection_takes_the_place_of_the_first_once_it_has_the_token() {
    let world = World::new(Setting::default());
    let mut first = world.guest(A);
    assert_eq!(first.call(GETPID), EPERM);
    assert!(world.guest_with(A, [8; 16], Kind::Syscalls).is_closed());
    assert_eq!(first.call(GETPID), EPERM, "whoever has no token takes no place");
    let mut second = world.guest(A);
    assert_eq!(second.call(GETPID), EPERM);
    assert!(first.is_closed());
}

#[test]
fn logs_denials_after_allowed_flood() {
    let world = World::new(Setting { audit: "bytes_per_hour = 65536", ..Setting::default() });
    world.approve("a", 1, &["getpid"]);
    let mut guest = world.guest(A);
    let mut flood = |path: &str, errno| {
        for number in 0..200 {
            let arguments = vec![format!("{number:01000}").into_bytes()];
            assert_eq!(guest.start(Start { arguments, ..super::program(path, 9) }), errno);
        }
    };
    flood("/bin/app", 0);
    world.line(&["left_out", "\"allow\""]);
    flood("/bin/other", EPERM);
    world.line(&["program_not_listed"]);
    until("every denial has a line or is in a summary", || {
        world.lines(&["\"deny\""]).iter().filter_map(|line| line["count"].as_u64()).sum::<u64>() == 200
    });
    world.line(&["left_out", "\"deny\""]);
}

#[test]
fn logs_denials_of_guest_that_stopped_reading() {
    let world = World::new(Setting::default());
    let mut guest = world.guest(A);
    guest.stream.shutdown(std::net::Shutdown::Read).expect("shut down");
    let mut messages: Vec<u8> = (0..10).flat_map(|_| guest.question(GETPID, None).encode()).collect();
    messages.extend(Question::Refused { arch: X86_64, number: SYSLOG, is_unanswered: true, count: 1 }.encode());
    guest.stream.write_all(&messages).expect("written");
    drop(guest);
    assert_eq!(world.line(&["\"unanswered\""])["call"], "syslog");
}
