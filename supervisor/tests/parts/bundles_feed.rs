//! The bundle feed: rejection of invalid bundles, the on-disk store, startup and expiry.

use std::collections::{BTreeMap, HashSet};
use std::fs;
use std::io::Read;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::sync::{Arc, Barrier};
use std::time::{Duration, SystemTime};

use nova_bundle::{Claims, KeyPair, SigningKey, build};
use nova_supervisor::policy::bundles::{BundleFeed, FeedOutcome, StoreError};
use nova_testkit::bundles::{
    ALSO_B, BundleFixture, HOUR, KEY_ID, NODE, ONLY_A, Signer, X_READS_A, X_READS_B, compile_rules, later, now,
    signed_bundle, write_atomic,
};

/// Returns a node with serial 5 active.
fn node_with_serial_5() -> (BundleFixture, BundleFeed) {
    node_with(ONLY_A, 24 * HOUR)
}

fn node_with(rules: &str, expires_in: u64) -> (BundleFixture, BundleFeed) {
    let node = BundleFixture::start();
    node.publish(&node.bundle_with_ttl(5, rules, expires_in));
    let feed = node.feed();
    assert_eq!(feed.start(now()), FeedOutcome::Activated(5));
    (node, feed)
}

/// Closes `feed` and opens a new one with no active policy, as a restarted supervisor does.
fn reopen(node: &BundleFixture, feed: BundleFeed) -> BundleFeed {
    drop(feed);
    node.cell.activate(None);
    node.feed()
}

/// Asserts that `bytes` is rejected with `reason`, that the failure is counted and reported, and that serial 5 stays
/// active.
fn assert_rejected(node: &BundleFixture, feed: &BundleFeed, bytes: &[u8], reason: &'static str) {
    node.publish(bytes);
    assert_eq!(feed.poll(now()), FeedOutcome::Rejected(reason));
    assert_eq!(node.active_serial(), Some(5), "the previous bundle must stay active");
    assert!(node.allows(X_READS_A) && !node.allows(X_READS_B));

    let status = feed.status(now());
    assert_eq!(status.serial, Some(5));
    assert_eq!(status.last_error.map(|error| error.reason).as_deref(), Some(reason));
    assert!(status.failures[reason] > 0);
    assert_eq!(node.stored_files(), ["bundle-5.tar.gz"], "rejected bundles must not be stored");
}

/// Replaces the trusted key, and returns its private half.
fn trust_new_key(node: &BundleFixture) -> SigningKey {
    let pair = KeyPair::es256().unwrap();
    node.trust(&pair);
    SigningKey::from_pem(pair.private_pem.as_bytes()).unwrap()
}

/// Replaces the policy of a bundle, and signs the result with `key`.
fn with_rego(bundle: &[u8], rego: &str, key: &SigningKey) -> Vec<u8> {
    let mut files = BTreeMap::new();
    for entry in tar::Archive::new(flate2::read::GzDecoder::new(bundle)).entries().unwrap() {
        let mut entry = entry.unwrap();
        let name = entry.path().unwrap().display().to_string();
        let mut content = Vec::new();
        entry.read_to_end(&mut content).unwrap();
        files.insert(name, content);
    }

    files.remove(".signatures.json");
    *files.iter_mut().find(|(name, _)| name.ends_with(".rego")).unwrap().1 = rego.into();
    build(&files, key, &Claims { key_id: KEY_ID, scope: NODE, ..Claims::default() }).unwrap()
}

/// Repacks a bundle without its signature file.
fn strip_signature(bundle: &[u8]) -> Vec<u8> {
    let mut archive = tar::Archive::new(flate2::read::GzDecoder::new(bundle));
    let mut builder = tar::Builder::new(flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast()));
    for entry in archive.entries().unwrap() {
        let mut entry = entry.unwrap();
        let path = entry.path().unwrap().into_owned();
        if path.as_os_str() != ".signatures.json" {
            let mut header = entry.header().clone();
            builder.append_data(&mut header, path, &mut entry).unwrap();
        }
    }

    builder.into_inner().and_then(flate2::write::GzEncoder::finish).unwrap()
}

#[test]
fn rejects_unsigned_bundle() {
    let (node, feed) = node_with_serial_5();
    assert_rejected(&node, &feed, &strip_signature(&node.bundle(6, ALSO_B)), "unsigned");
}

#[test]
fn rejects_bundle_signed_with_other_key() {
    let (node, feed) = node_with_serial_5();
    let forged = signed_bundle(&Signer::new(KEY_ID).signing, NODE, 6, ALSO_B, HOUR);
    assert_rejected(&node, &feed, &forged, "bad_signature");
}

#[test]
fn rejects_truncated_bundle() {
    let (node, feed) = node_with_serial_5();
    let complete = node.bundle(6, ALSO_B);
    for length in [0, 1, complete.len() / 3, complete.len() * 6 / 10, complete.len() - 1] {
        assert_rejected(&node, &feed, &complete[..length], "bad_archive");
    }
    node.publish(&complete);
    assert_eq!(feed.poll(now()), FeedOutcome::Activated(6), "the complete bundle should activate immediately");
}

#[test]
fn rejects_old_serial_and_wrong_scope() {
    let (node, feed) = node_with_serial_5();
    assert_rejected(&node, &feed, &node.bundle(4, ALSO_B), "older_serial");
    assert_rejected(&node, &feed, &node.bundle(5, ALSO_B), "older_serial");
    let key = trust_new_key(&node);
    assert_rejected(&node, &feed, &signed_bundle(&key, "node-2", 6, ALSO_B, HOUR), "scope_mismatch");
}

#[test]
fn limits_workload_bundle_to_its_supervisor() {
    let (node, feed) = node_with_serial_5();
    let restricted = node.sign(6, &compile_rules(NODE, ALSO_B).restrict_to("b"));
    assert_rejected(&node, &feed, &restricted, "for_one_workload");

    drop(feed);
    for (dedicated, outcome) in [("x", FeedOutcome::Rejected("for_one_workload")), ("b", FeedOutcome::Activated(6))] {
        let feed = node.feed().dedicated_to(dedicated.parse().ok());
        assert_eq!(feed.start(now()), outcome, "{dedicated}");
    }

    // A node-wide bundle is accepted too.
    node.publish(&node.bundle(7, ONLY_A));
    assert_eq!(node.feed().dedicated_to("t/b".parse().ok()).start(now()), FeedOutcome::Activated(7));
}

#[test]
fn rejects_bundle_failing_self_test() {
    let (node, feed) = node_with_serial_5();
    let key = trust_new_key(&node);

    let allow_all = r#"{"allow": true, "audit": false, "rule_id": "", "credential": "", "reason": "connect"}"#;
    let rego = format!("package nova.authz\nimport rego.v1\ndecision := {allow_all}\n");
    let bundle = with_rego(&node.bundle(6, ALSO_B), &rego, &key);
    assert_rejected(&node, &feed, &bundle, "self_test_failed");

    fs::write(node.stored_path(6), bundle).unwrap();
    assert_eq!(reopen(&node, feed).start(now()), FeedOutcome::Rejected("self_test_failed"));
}

#[test]
fn rego_unlike_opa_loads_only_from_store() {
    let (node, feed) = node_with_serial_5();
    let key = trust_new_key(&node);

    let rego = format!("{}\nunblocked if not startswith(input.peer, \"a\")\n", nova_engine::REGO);
    let bundle = with_rego(&node.bundle(6, ALSO_B), &rego, &key);
    assert_rejected(&node, &feed, &bundle, "differs_from_opa");

    // An earlier release has stored it, and it is still the published bundle.
    fs::write(node.stored_path(6), bundle).unwrap();
    let feed = reopen(&node, feed);
    assert_eq!(feed.start(now()), FeedOutcome::Activated(6));
    assert!(node.allows(X_READS_B));

    node.publish(&with_rego(&node.bundle(7, ONLY_A), &rego, &key));
    assert_eq!(feed.poll(now()), FeedOutcome::Rejected("differs_from_opa"));
}

#[test]
fn rejects_missing_special_or_huge_file() {
    let (node, feed) = node_with_serial_5();
    fs::remove_file(&node.file).unwrap();
    assert_eq!(feed.poll(now()), FeedOutcome::Rejected("bundle_missing"));

    nix::unistd::mkfifo(&node.file, nix::sys::stat::Mode::S_IRUSR).unwrap();
    assert_eq!(feed.poll(now()), FeedOutcome::Rejected("bundle_unreadable"), "a FIFO must not block the feed");

    fs::remove_file(&node.file).unwrap();
    let huge = fs::File::create(&node.file).unwrap();
    huge.set_len(nova_supervisor::policy::bundles::MAX_BUNDLE_BYTES + 1).unwrap();
    assert_eq!(feed.poll(now()), FeedOutcome::Rejected("too_large"));
    assert_eq!(node.active_serial(), Some(5));
}

#[test]
fn counts_unchanged_bad_file_once() {
    let (node, feed) = node_with_serial_5();
    node.publish(b"nonsense");
    assert_eq!(feed.poll(now()), FeedOutcome::Rejected("bad_archive"));
    for second in 1..100 {
        assert_eq!(feed.poll(later(second)), FeedOutcome::Unchanged);
    }
    assert_eq!(feed.status(now()).failures["bad_archive"], 1);
}

#[test]
fn activates_new_bundles_at_runtime() {
    let (node, feed) = node_with_serial_5();
    let mut changes = node.cell.watch();
    changes.mark_unchanged();
    node.publish(&node.bundle(6, ALSO_B));
    assert_eq!(feed.poll(now()), FeedOutcome::Activated(6));
    assert!(changes.has_changed().unwrap(), "open connections should be notified");
    assert!(node.allows(X_READS_B));

    node.publish(&node.bundle(7, ONLY_A));
    assert_eq!(feed.poll(now()), FeedOutcome::Activated(7));
    assert!(!node.allows(X_READS_B) && node.allows(X_READS_A));
    assert!(feed.status(now()).last_error.is_none());

    let notified = node.activated.lock().unwrap().clone();
    assert_eq!(notified, ["node-1@5", "node-1@6", "node-1@7"], "the hook should see every activation");
}

#[test]
fn ignores_identical_bundle() {
    let (node, feed) = node_with_serial_5();
    let changes = node.cell.watch();
    node.publish(&fs::read(&node.file).unwrap());
    assert_eq!(feed.poll(now()), FeedOutcome::Unchanged);
    assert!(!changes.has_changed().unwrap());
    assert!(feed.status(now()).last_error.is_none());
}

#[test]
fn activates_once_keys_appear() {
    let node = BundleFixture::start();
    let keys = fs::read(&node.config.keys).unwrap();
    write_atomic(&node.config.keys, b"");
    node.publish(&node.bundle(5, ONLY_A));
    let feed = node.feed();
    assert_eq!(feed.start(now()), FeedOutcome::Rejected("verification_keys"));
    assert_eq!(node.active_serial(), None);

    write_atomic(&node.config.keys, &keys);
    assert_eq!(feed.poll(now()), FeedOutcome::Activated(5), "no restart is needed");
}

#[test]
fn restores_last_good_bundle_on_start() {
    let (node, feed) = node_with_serial_5();
    let published = fs::read(&node.file).unwrap();
    node.publish(b"nonsense");
    let feed = reopen(&node, feed);
    assert_eq!(feed.start(now()), FeedOutcome::Rejected("bad_archive"));
    assert_eq!(node.active_serial(), Some(5));
    assert_eq!(fs::read(node.stored_path(5)).unwrap(), published, "the stored bundle should be unmodified");
    assert_eq!(fs::metadata(node.stored_path(5)).unwrap().mode() & 0o7137, 0, "mode must be at most 0640");
}

#[test]
fn skips_and_replaces_corrupt_stored_bundle() {
    let (node, feed) = node_with_serial_5();
    let bundle_6 = node.bundle(6, ALSO_B);
    node.publish(&bundle_6);
    assert_eq!(feed.poll(now()), FeedOutcome::Activated(6));

    drop(feed);
    fs::write(node.stored_path(6), &bundle_6[..bundle_6.len() * 6 / 10]).unwrap();
    node.publish(&node.bundle(4, ONLY_A));
    let feed = node.feed();
    assert_eq!(feed.start(now()), FeedOutcome::Rejected("older_serial"), "the high-water mark must survive");
    assert_eq!(node.active_serial(), Some(5), "the previous stored bundle should be active");

    node.publish(&bundle_6);
    assert_eq!(feed.poll(now()), FeedOutcome::Activated(6), "the corrupt serial can be published again");

    drop(feed);
    assert_eq!(node.feed().start(now()), FeedOutcome::Activated(6), "the stored copy should be repaired");
}

#[test]
fn rejects_renamed_stored_bundle() {
    let (node, feed) = node_with_serial_5();
    drop(feed);
    fs::rename(node.stored_path(5), node.stored_path(9)).unwrap();
    fs::remove_file(&node.file).unwrap();
    node.cell.activate(None);
    node.feed().start(now());
    assert_eq!(node.active_serial(), None);
}

#[test]
fn rejects_expired_bundle_file() {
    let node = BundleFixture::start();
    node.publish(&node.bundle_with_ttl(5, ONLY_A, HOUR));
    let feed = node.feed();
    assert_eq!(feed.start(later(HOUR)), FeedOutcome::Rejected("expired"));
    assert_eq!(node.active_serial(), None);
    assert!(node.stored_files().is_empty());
}

#[test]
fn keeps_expired_bundle_for_grace_period() {
    let (node, feed) = node_with(ONLY_A, HOUR);
    assert_eq!(feed.poll(later(HOUR)), FeedOutcome::Unchanged);

    let status = feed.status(later(HOUR));
    assert!(status.stale && status.denies_at.is_some(), "{status:?}");
    assert_eq!(feed.poll(later(2 * HOUR - 1)), FeedOutcome::Unchanged);
    assert_eq!(node.active_serial(), Some(5));
    assert_eq!(feed.poll(later(2 * HOUR)), FeedOutcome::Expired);
    assert_eq!(node.active_serial(), None, "no policy may be active after the grace period");
    assert_eq!(feed.status(later(2 * HOUR)).last_error.map(|error| error.reason).as_deref(), Some("expired"));

    node.publish(&node.bundle_with_ttl(6, ONLY_A, 10 * HOUR));
    assert_eq!(feed.poll(later(2 * HOUR)), FeedOutcome::Activated(6), "a new bundle should restore service");
}

#[test]
fn preserves_grace_period_across_restart() {
    let (node, feed) = node_with(ONLY_A, HOUR);
    let feed = reopen(&node, feed);
    assert_eq!(feed.start(later(HOUR + 1)), FeedOutcome::Activated(5));
    reopen(&node, feed).start(later(2 * HOUR));
    assert_eq!(node.active_serial(), None);
}

#[test]
fn never_rolls_back_after_expiry() {
    let (node, feed) = node_with(ALSO_B, 10 * HOUR);
    node.publish(&node.bundle_with_ttl(6, ONLY_A, HOUR));
    assert_eq!(feed.poll(later(1)), FeedOutcome::Activated(6));
    assert_eq!(feed.poll(later(2 * HOUR)), FeedOutcome::Expired);

    drop(feed);
    let feed = node.feed();
    feed.start(later(2 * HOUR));
    assert_eq!(node.active_serial(), None, "the older bundle would restore revoked grants");
    assert_eq!(feed.poll(later(1)), FeedOutcome::Activated(6), "the clock is correct again");
}

#[test]
fn never_rolls_back_after_key_removal() {
    let (node, feed) = node_with(ALSO_B, 24 * HOUR);
    let original_keys = fs::read(&node.config.keys).unwrap();
    let new_pair = KeyPair::es256().unwrap();
    let key = SigningKey::from_pem(new_pair.private_pem.as_bytes()).unwrap();
    node.trust(&new_pair);
    node.publish(&signed_bundle(&key, NODE, 6, ONLY_A, HOUR));
    assert_eq!(feed.poll(now()), FeedOutcome::Activated(6));

    write_atomic(&node.config.keys, &original_keys);
    assert_eq!(feed.poll(now()), FeedOutcome::Rejected("bad_signature"));
    assert_eq!(node.active_serial(), Some(6), "the active bundle should stay active");

    let feed = reopen(&node, feed);
    assert_eq!(feed.start(now()), FeedOutcome::Rejected("bad_signature"));
    assert_eq!(node.active_serial(), None, "the older bundle would restore revoked grants");

    node.trust(&new_pair);
    assert_eq!(feed.poll(now()), FeedOutcome::Activated(6));
}

#[test]
fn retries_bundle_after_clock_correction() {
    let node = BundleFixture::start();
    node.publish(&node.bundle_with_ttl(5, ONLY_A, HOUR));
    let feed = node.feed();
    assert_eq!(feed.start(later(HOUR + 100)), FeedOutcome::Rejected("expired"));
    // The clock is set back. The pending retry must not wait for its original, far-future time.
    assert_eq!(feed.poll(now()), FeedOutcome::Activated(5));
}

#[test]
fn reactivates_policy_after_clock_jump() {
    let (node, feed) = node_with_serial_5();
    assert_eq!(feed.poll(later(1000 * HOUR)), FeedOutcome::Expired);
    assert_eq!(feed.poll(later(1000 * HOUR + 100)), FeedOutcome::Unchanged, "the bundle is still expired");
    assert_eq!(node.active_serial(), None);
    assert_eq!(feed.poll(later(1)), FeedOutcome::Activated(5), "the bundle should reactivate without a file change");
    assert!(node.allows(X_READS_A) && feed.status(later(1)).last_error.is_none());

    // The same holds if the supervisor restarts during the jump and the source file is missing.
    fs::remove_file(&node.file).unwrap();
    let feed = reopen(&node, feed);
    feed.start(later(1000 * HOUR));
    assert_eq!(node.active_serial(), None);
    assert_eq!(feed.poll(later(1)), FeedOutcome::Activated(5));
}

#[test]
fn retries_after_store_write_failure() {
    let (node, feed) = node_with_serial_5();
    // Block the temporary file with a directory. Unlike permissions, this also stops root.
    let blocked = node.config.store.join("bundle-6.tar.gz.tmp");
    fs::create_dir(&blocked).unwrap();
    node.publish(&node.bundle(6, ALSO_B));
    assert_eq!(feed.poll(now()), FeedOutcome::Rejected("store_failed"));
    assert_eq!(node.active_serial(), Some(5));

    fs::remove_dir(&blocked).unwrap();
    assert_eq!(feed.poll(later(1)), FeedOutcome::Unchanged);
    assert_eq!(feed.poll(later(10)), FeedOutcome::Activated(6));
}

#[test]
fn stores_recent_bundles_by_revision() {
    let (node, feed) = node_with_serial_5();
    for serial in 6..=25 {
        node.publish(&node.bundle(serial, if serial % 2 == 0 { ALSO_B } else { ONLY_A }));
        assert_eq!(feed.poll(now()), FeedOutcome::Activated(serial));
    }

    assert_eq!(node.stored_files().len(), 21);
    assert!(feed.by_revision("nonsense", now()).is_none());

    for serial in 5..=25 {
        let policy = feed.by_revision(&format!("node-1@{serial}"), later(1000 * HOUR));
        assert_eq!(policy.expect("expired bundles stay in the store").serial(), serial);
    }
}

#[test]
fn rejects_store_in_use() {
    let (node, _feed) = node_with_serial_5();
    let second = BundleFeed::open(&node.config, "node-1", Arc::clone(&node.cell), Box::new(|_| {}));
    let Err(StoreError::InUse { pid, .. }) = second else { unreachable!("the store was opened twice") };
    assert_eq!(pid, std::process::id().to_string());
}

#[test]
fn rejects_group_writable_store() {
    let node = BundleFixture::start();
    fs::create_dir(&node.config.store).unwrap();
    fs::set_permissions(&node.config.store, fs::Permissions::from_mode(0o770)).unwrap();
    let opened = BundleFeed::open(&node.config, "node-1", Arc::clone(&node.cell), Box::new(|_| {}));
    assert!(matches!(opened, Err(StoreError::Unsafe { .. })));
}

/// An attacker with write access to the bundle file replays an old bundle that is validly signed and unexpired.
#[test]
fn resists_rollback_attack() {
    let (mut node, feed) = node_with_serial_5();
    let old = node.bundle_with_ttl(3, ALSO_B, 10 * HOUR);
    assert_rejected(&node, &feed, &old, "older_serial");

    // The serial high-water mark survives both a restart and the expiry of all stored bundles.
    let feed = reopen(&node, feed);
    assert_eq!(feed.start(later(9 * HOUR)), FeedOutcome::Rejected("older_serial"));
    assert_eq!(node.active_serial(), Some(5));

    drop(feed);

    // Wiping the store loses the mark, but expiry and `min_serial` still apply.
    fs::remove_dir_all(&node.config.store).unwrap();
    node.cell.activate(None);
    let feed = node.feed();
    assert_eq!(feed.start(later(10 * HOUR)), FeedOutcome::Rejected("expired"));

    drop(feed);
    node.config.min_serial = 5;
    let feed = node.feed();
    assert_eq!(feed.start(now()), FeedOutcome::Rejected("older_serial"));
    assert_eq!((node.active_serial(), node.stored_files().len()), (None, 0));

    node.publish(&node.bundle(5, ONLY_A));
    assert_eq!(feed.poll(now()), FeedOutcome::Activated(5));

    drop(feed);

    // `min_serial` also applies to stored bundles.
    node.config.min_serial = 6;
    node.cell.activate(None);
    assert_eq!(node.feed().start(now()), FeedOutcome::Rejected("older_serial"));
    assert_eq!(node.active_serial(), None);
}

#[tokio::test]
async fn detects_atomic_file_replacement() {
    let node = BundleFixture::with_clock(SystemTime::now());
    node.publish(&node.bundle(5, ONLY_A));
    let feed = node.feed();
    assert_eq!(feed.start(SystemTime::now()), FeedOutcome::Activated(5));

    let watch = tokio::spawn(Arc::new(feed).watch().unwrap());
    let mut changes = node.cell.watch();
    changes.mark_unchanged();
    node.publish(&node.bundle(6, ALSO_B));
    tokio::time::timeout(Duration::from_secs(20), changes.changed()).await.unwrap().unwrap();
    watch.abort();
    assert_eq!(node.active_serial(), Some(6));
}

#[tokio::test]
async fn loads_on_one_thread() {
    const POOL_THREADS: usize = 8;

    // Idle threads in the blocking pool, as a burst of admin requests leaves them.
    let barrier = Arc::new(Barrier::new(POOL_THREADS));
    let mut burst = tokio::task::JoinSet::new();
    for _ in 0..POOL_THREADS {
        let barrier = Arc::clone(&barrier);
        burst.spawn_blocking(move || barrier.wait());
    }
    burst.join_all().await;

    let node = BundleFixture::with_clock(SystemTime::now());
    let (thread_tx, mut thread_rx) = tokio::sync::mpsc::channel(1);
    let on_activate = Box::new(move |_: &_| thread_tx.try_send(std::thread::current().id()).unwrap());
    let feed = BundleFeed::open(&node.config, NODE, Arc::clone(&node.cell), on_activate).unwrap();
    tokio::spawn(Arc::new(feed).watch().unwrap());

    let mut threads = HashSet::new();
    for serial in 1..=4 {
        node.publish(&node.bundle(serial, ONLY_A));
        let thread = tokio::time::timeout(Duration::from_secs(20), thread_rx.recv()).await.unwrap();
        threads.insert(thread.unwrap());
    }

    assert_eq!(threads.len(), 1);
}
