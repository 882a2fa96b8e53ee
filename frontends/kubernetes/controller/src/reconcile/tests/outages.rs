//! The status of a Policy whose revocation cannot be written to a node.

use serde_json::{Value, json};

use super::{World, WriteOutcome, shop};
use crate::reconcile::node::MAX_CONFLICTS;

/// Ends the next write to `n1` with `outcome`, and returns the state of the Policy before the retry.
fn state_after(world: &mut World, outcome: WriteOutcome) -> Value {
    let mut job = world.run_until(|job| job.name == "n1");
    assert_eq!(job.run(world.now_ms).len(), 1);
    world.reconciler.finish(job, outcome);

    while let Some(job) = world.reconciler.next_job() {
        world.complete(job);
    }
    world.statuses["shop/p"]["state"].clone()
}

#[test]
fn failed_write_degrades_until_written() {
    let mut world = shop();
    world.policy("shop", "1", json!([]));
    assert_eq!(state_after(&mut world, WriteOutcome::Failed), "Degraded");
    assert_eq!(state_after(&mut world, WriteOutcome::Conflict), "Degraded");
    assert_eq!(state_after(&mut world, WriteOutcome::Written), "Active");
}

#[test]
fn only_repeated_conflicts_degrade() {
    let mut world = shop();
    world.policy("shop", "1", json!([]));
    for _ in 1..MAX_CONFLICTS {
        assert_eq!(state_after(&mut world, WriteOutcome::Conflict), "Active");
    }
    assert_eq!(state_after(&mut world, WriteOutcome::Conflict), "Degraded");

    world.reconcile();
    assert_eq!(world.statuses["shop/p"]["state"], "Active");
}
