//! Pods whose containers have different profiles.

use nova_proto::ids::ImageDigest;
use nova_testkit::wait_until;

use crate::test_node::{EPERM, GETPID, NodeOptions, POD_B, SYSLOG, TestNode, image};

#[test]
fn selects_profile_by_container_image_within_workload() {
    let node = TestNode::new(NodeOptions::default());
    node.give_pod_b_containers();

    for (workload, digit, call) in [("b", "1", "getpid"), ("b", "2", "syslog"), ("a", "3", "syslog")] {
        node.publish(&format!("{digit}.json"), &node.signed_profile_for_image(workload, digit, &[call]));
    }

    wait_until("a row for each image of pod-b", || node.admin_json("profiles", &[]).as_array().unwrap().len() == 3);
    let mut guest = node.connect_guest(POD_B);
    assert!(guest.plan().is_err() && guest.syscall(GETPID) == EPERM, "a request without an image has no profile");

    for (digit, expected) in [("1", (true, 0, EPERM)), ("2", (true, EPERM, 0)), ("3", (false, EPERM, EPERM))] {
        guest.image = ImageDigest::new(image(digit)).ok();
        assert_eq!((guest.plan().is_ok(), guest.syscall(GETPID), guest.syscall(SYSLOG)), expected, "image {digit}");
    }

    assert_eq!(node.wait_for_record(&["\"call\":\"syslog\"", "call_not_listed"])["image"], image("1"));
    assert_eq!(node.wait_for_record(&["\"kind\":\"start\"", &image("3")])["reason"], "no_profile");
}

#[test]
fn guest_with_one_app_cannot_name_an_image() {
    let node = TestNode::new(NodeOptions::default());
    node.publish("1.json", &node.signed_profile_for_image("b", "1", &["syslog"]));
    node.approve("b", 1, &["getpid"]);
    let mut guest = node.connect_guest(POD_B);
    guest.image = ImageDigest::new(image("1")).ok();
    assert!(guest.try_syscall(SYSLOG, None).is_err());
    assert_eq!(node.wait_for_record(&["bad_message"])["pod_uid"], POD_B);
}

#[test]
fn records_listed_images_without_profile() {
    let node = TestNode::new(NodeOptions { recording: "dir = \"recordings\"", ..NodeOptions::default() });
    node.record_containers_of_pod_b(&["1", "2", "3"]);
    node.publish("1.json", &node.signed_profile_for_image("b", "1", &["getpid"]));

    wait_until("pod-b has the profile and the recorded images", || {
        let rows = node.admin_json("profiles", &[]);
        rows.as_array().unwrap().len() == 4 && rows[1]["profile"].is_object()
    });

    let mut guest = node.connect_guest(POD_B);
    for (digit, expected) in [("1", (true, EPERM)), ("2", (true, 0)), ("3", (true, 0)), ("4", (false, EPERM))] {
        guest.image = ImageDigest::new(image(digit)).ok();
        assert_eq!((guest.plan().is_ok(), guest.syscall(SYSLOG)), expected, "image {digit}");
    }

    let recording = std::fs::read_to_string(node.path("recordings/pod-b.jsonl")).unwrap();
    let images = recording.lines().map(|line| serde_json::from_str::<serde_json::Value>(line).unwrap()["image"].take());
    assert_eq!(Vec::from_iter(images), [image("2"), image("3")]);
}
