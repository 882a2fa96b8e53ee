//! The calls that need no daemon.

use std::fs;

use nova_images::store::NamedImage;
use nova_local::compat;
use nova_local::profile::store::{self, Recording};
use nova_local::shares::SharedPaths;
use nova_local_api::{
    ApproveProfile, Create, CreateVolume, DistrustPath, ErrorCode, ImageRemoval, PruneImages, RemoveImage,
    RemoveProfile, RemoveVolume,
};
use nova_profile::Profile;
use nova_proto::ids::ImageDigest;
use serde_json::json;

use super::fixture::{TestNode, image_id, job, removal};

/// Records a run of `/bin/one`, and returns the call that approves it.
fn approval(node: &TestNode) -> ApproveProfile {
    let exec = json!({
        "tenant": "local", "workload": "first", "image": image_id(), "kind": "syscall", "reason": "recorded",
        "arch": "x86_64", "number": 59, "program": "/bin/one", "sha256": "7".repeat(64),
    });
    fs::write(node.home.join("node/recordings/first.jsonl"), format!("{exec}\n")).unwrap();

    let recordings = Recording::all(&node.home).unwrap();
    let active = store::active(&node.home, &image_id()).unwrap();
    let proposal = store::propose(&image_id(), active.as_ref(), &[&recordings[0]]).unwrap();
    ApproveProfile { profile: Box::new(proposal.profile), replaces: active.as_ref().map(Profile::sha256) }
}

#[test]
fn image_goes_with_its_last_name() {
    let node = TestNode::new();
    for name in ["a:1", "b:1"] {
        let named = NamedImage { id: image_id(), stamp: None };
        node.home.images().edit_names(|names| _ = names.insert(name.into(), named)).unwrap();
    }
    assert!(node.call(PruneImages { dangling: true }).is_empty());

    assert_eq!(node.call(RemoveImage { image: image_id(), name: Some("a:1".into()) }), ImageRemoval::Untagged);
    assert_eq!(node.call(RemoveImage { image: image_id(), name: Some("b:1".into()) }), ImageRemoval::Deleted);
    assert!(node.home.images().ids().unwrap().is_empty());
}

#[test]
fn keeps_image_whose_name_has_moved() {
    let node = TestNode::new();
    let other = NamedImage { id: ImageDigest::new(format!("sha256:{}", "01".repeat(32))).unwrap(), stamp: None };
    node.home.images().edit_names(|names| _ = names.insert("a:1".into(), other)).unwrap();

    let call = RemoveImage { image: image_id(), name: Some("a:1".into()) };
    assert_eq!(node.error_code(call), ErrorCode::FailedPrecondition);
    assert_eq!(node.home.images().ids().unwrap(), [image_id()]);
}

#[test]
fn prunes_only_interrupted_pulls() {
    let node = TestNode::new();
    let running = node.home.images().stage().unwrap();
    let interrupted = running.path().with_file_name("interrupted");
    fs::create_dir(&interrupted).unwrap();

    node.call(PruneImages { dangling: false });
    assert!(running.path().exists());
    assert!(!interrupted.exists());
}

#[test]
fn keeps_storage_in_use() {
    for has_daemon in [true, false] {
        let mut node = TestNode::new();
        let mut spec = job();
        spec.guest.mounts.push(compat::parse_volume("data:/data").unwrap());

        node.call(approval(&node));
        node.call(CreateVolume { name: "data".into() });
        node.call(Create::new(spec));
        if !has_daemon {
            node.kill_daemon();
        }

        let refused = ErrorCode::FailedPrecondition;
        assert_eq!(node.error_code(RemoveImage { image: image_id(), name: None }), refused);
        assert_eq!(node.error_code(RemoveVolume { name: "data".into() }), refused);
        assert_eq!(node.error_code(RemoveProfile { image: image_id(), only_recordings: false }), refused);
        assert!(node.call(PruneImages { dangling: true }).is_empty());

        node.call(removal());
        assert!(node.call(RemoveVolume { name: "data".into() }));
        assert_eq!(node.call(PruneImages { dangling: true }), [image_id()]);
    }
}

#[test]
fn volume_name_cannot_be_path() {
    let node = TestNode::new();
    assert_eq!(node.error_code(CreateVolume { name: "../node/key.pem".into() }), ErrorCode::InvalidArgument);
    assert!(!node.call(RemoveVolume { name: "../node".into() }));
}

#[test]
fn approval_needs_current_profile() {
    let node = TestNode::new();
    let stale = approval(&node);
    node.call(approval(&node));
    assert!(node.call(Create::new(job())).workload.is_enforced());

    assert_eq!(node.error_code(stale), ErrorCode::FailedPrecondition);
    assert_eq!(node.call(approval(&node)), ["job"]);
}

#[test]
fn damaged_profile_stops_image_from_running() {
    let node = TestNode::new();
    node.call(approval(&node));

    let path = store::profile_path(&node.home, &image_id());
    fs::write(&path, fs::read_to_string(&path).unwrap().replace("/bin/one", "/bin/sh")).unwrap();
    let error = node.try_call(Create::new(job())).err().unwrap();
    assert!(error.message.contains("nova profile rm"), "{error}");

    node.call(RemoveProfile { image: image_id(), only_recordings: false });
    assert!(store::active(&node.home, &image_id()).unwrap().is_none());
}

#[test]
fn stopped_node_serves_only_storage() {
    let mut node = TestNode::new();
    node.kill_daemon();
    assert_eq!(node.error_code(Create::new(job())), ErrorCode::Unavailable);

    node.call(DistrustPath { path: "/srv/copy".into() });
    assert!(SharedPaths::load(&node.home).unwrap().was_shared("/srv/copy/.git".as_ref()));
}
