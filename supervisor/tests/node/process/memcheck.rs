//! Runs the supervisor under Valgrind, on the paths that reach its allocator and the wrappers in `nova_daemon::sys`.

use nova_testkit::memcheck::check_supervisors;

/// Covers secret pages, and blocks that are wiped when they are freed.
#[test]
#[ignore = "memcheck: needs Valgrind"]
fn credentials() {
    check_supervisors(&["credentials::reloads_rotated_secret_file"]).assert_clean();
}

/// Covers pooled connections, whose blocks outlive their owner.
#[test]
#[ignore = "memcheck: needs Valgrind"]
fn pooled_connections() {
    check_supervisors(&["grpc::connections::pools_connections_per_caller"]).assert_clean();
}

/// The supervisor exits by itself, so this one also finds leaks.
#[test]
#[ignore = "memcheck: needs Valgrind"]
fn shutdown() {
    check_supervisors(&["endpoints::drain::survives_sighup_and_drains_on_sigquit"]).assert_clean();
}
