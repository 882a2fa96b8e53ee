use super::*;

fn addr(n: u16) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, 1], n))
}

fn replicas(ports: impl IntoIterator<Item = u16>) -> (AddressSet, Vec<Arc<Address>>) {
    let set = AddressSet::new(EjectionCounts::default());
    let addresses = set.set_replicas(&ports.into_iter().map(addr).collect::<Vec<_>>(), Vec::new());
    (set, addresses)
}

fn picks(set: &AddressSet, count: usize, now: Instant) -> Vec<u16> {
    (0..count).map(|_| set.pick(&[], now).unwrap().addr().port()).collect()
}

#[test]
fn rotates_despite_reordered_answers() {
    let (set, _) = replicas(1..=3);
    assert_eq!(picks(&set, 2, Instant::now()), [1, 2]);
    set.set_replicas(&[3, 4, 4, 1, 2].map(addr), Vec::new());
    assert_eq!(picks(&set, 5, Instant::now()), [3, 4, 1, 2, 3]);
}

#[test]
fn avoids_loaded_address() {
    let (set, addresses) = replicas(1..=3);
    let stuck = addresses[0].start_call();
    assert_eq!(picks(&set, 4, Instant::now()), [2, 3, 2, 3]);
    drop(stuck);
    assert_eq!(picks(&set, 1, Instant::now()), [1]);
}

#[test]
fn probes_once_per_doubling_backoff() {
    let (set, addresses) = replicas(1..=2);
    let mut now = Instant::now();
    let probes = |now| picks(&set, 6, now).iter().filter(|port| **port == 1).count();
    for seconds in [1, 2, 4, 8, 8] {
        // Concurrent failures count once.
        (0..3).for_each(|_| addresses[0].eject(Reason::UpstreamRefused, None, now));
        now += Duration::from_secs(seconds);
        assert_eq!((probes(now - Duration::from_millis(1)), probes(now)), (0, 1), "{seconds} s");
    }

    addresses[0].report_success();
    assert_eq!(probes(now), 3);
    assert_eq!(lock(&set.ejections)[&Reason::UpstreamRefused], 1);

    now += MAX_BACKOFF + BACKOFF_RESET_INTERVAL;
    addresses[0].eject(Reason::UpstreamRefused, None, now);
    assert_eq!(probes(now + MIN_BACKOFF), 1);
}

#[test]
fn retry_avoids_tried_and_ejected_addresses() {
    let (set, addresses) = replicas(1..=3);
    let now = Instant::now();
    addresses[1].eject(Reason::UpstreamRefused, None, now);
    assert_eq!(set.pick(&[addr(1)], now + MAX_BACKOFF).unwrap().addr(), addr(3));
    let tried = [addr(1), addr(3)];
    assert!(set.pick(&tried, now).is_none() && !set.has_ready(&tried) && set.has_untried(&tried));
}

#[test]
fn retires_dead_and_departed_replicas_only() {
    let (set, addresses) = replicas(1..=3);
    addresses[0].report_dead();
    set.set_replicas(&[addr(1), addr(3)], Vec::new());
    set.set_external(&[addr(4)]);
    assert_eq!(addresses.iter().map(|address| address.epoch()).collect::<Vec<_>>(), [1, 1, 0]);
}

#[test]
fn keeps_stable_subset_of_large_workload() {
    let (set, before) = replicas(1..=1000);
    let after = set.set_replicas(&(1..=1000).rev().map(addr).collect::<Vec<_>>(), Vec::new());
    assert_eq!(after.len(), MAX_ADDRESSES);
    assert!(before.iter().zip(&after).all(|(before, after)| Arc::ptr_eq(before, after)));
}
