//! Who must approve what, and what a node takes.

use nova_bundle::{KeyPair, SigningKey, VerifyKeys};

use super::*;

struct Signer {
    id: &'static str,
    key: SigningKey,
    keys: VerifyKeys,
}

fn signer(id: &'static str) -> Signer {
    let pair = KeyPair::eddsa().expect("a key");
    let mut keys = VerifyKeys::default();
    keys.insert(id, pair.algorithm, pair.public_pem);
    Signer { id, key: SigningKey::from_pem(pair.private_pem.as_bytes()).expect("a key"), keys }
}

/// The release key, and one approver for each role.
struct House {
    release: Signer,
    owner: Signer,
    security: Signer,
}

impl House {
    fn new() -> Self {
        Self { release: signer("release"), owner: signer("olga"), security: signer("sven") }
    }

    fn approval(&self, profile: &Profile, role: Role) -> Approval {
        let by = if role == Role::Owner { &self.owner } else { &self.security };
        approve(profile, role, &by.key, by.id).expect("approved")
    }

    fn sign(&self, profile: &Profile, live: Option<&Verified>, approvals: &[Approval]) -> Result<String, ProfileError> {
        let approvers = Approvers { owners: &self.owner.keys, security: &self.security.keys };
        sign(profile, live, approvals, approvers, &self.release.key, self.release.id)
    }

    fn live(&self, profile: &Profile) -> Verified {
        let both = [self.approval(profile, Role::Owner), self.approval(profile, Role::Security)];
        let file = self.sign(profile, None, &both).expect("signed");
        verify(file.as_bytes(), &self.release.keys).expect("verified")
    }
}

fn reason<T>(result: Result<T, ProfileError>) -> &'static str {
    result.map_or_else(|error| error.reason(), |_| "")
}

#[test]
fn the_owner_approves_what_is_usual_and_security_what_is_a_risk() {
    let (house, plain) = (House::new(), profile(|_| {}));
    let owner = house.approval(&plain, Role::Owner);
    assert_eq!(reason(house.sign(&plain, None, &[])), "not_approved");
    assert_eq!(reason(house.sign(&plain, None, std::slice::from_ref(&owner))), "");
    let risky: [fn(&mut Json); 10] = [
        |p| p["seccomp"]["syscalls"][0]["names"] = json!(["execve", "memfd_create"]),
        // MPTCP, and any protocol.
        |p| p["seccomp"]["syscalls"][1]["args"][2]["value"] = json!(262),
        |p| drop(p["seccomp"]["syscalls"][1]["args"].as_array_mut().expect("a list").pop()),
        |p| p["seccomp"]["syscalls"][0]["names"] = json!(["execve", "chroot"]),
        |p| p["seccomp"]["syscalls"][1]["args"] = json!([]),
        |p| p["nova"]["execute"] = json!([]),
        |p| p["nova"]["execute"] = json!(["/tmp/build"]),
        |p| p["nova"]["programs"][0]["path"] = json!("/usr/bin/bash"),
        |p| p["nova"]["programs"][0]["path"] = json!("/usr/bin/python3.12"),
        |p| p["nova"]["programs"][0]["path"] = json!("/usr/bin/xargs"),
    ];
    for change in risky {
        let risky = profile(change);
        let (owner, security) = (house.approval(&risky, Role::Owner), house.approval(&risky, Role::Security));
        assert_eq!(reason(house.sign(&risky, None, std::slice::from_ref(&owner))), "not_approved");
        let file = house.sign(&risky, None, &[owner, security]).expect("both have approved");
        let verified = verify(file.as_bytes(), &house.release.keys).expect("verified");
        assert_eq!(verified.approvals, ["owner:olga", "security:sven"]);
    }
    // An owner's key opens no door of security's, and an approval is for one text.
    let disguised = Approval { role: Role::Security, ..owner.clone() };
    assert_eq!(reason(house.sign(&plain, None, &[disguised])), "unknown_key");
    assert_eq!(reason(house.sign(&profile(|p| p["serial"] = json!(4)), None, &[owner])), "bad_signature");
    let one_for_both = Approvers { owners: &house.owner.keys, security: &house.owner.keys };
    let twice =
        [Role::Owner, Role::Security].map(|role| approve(&plain, role, &house.owner.key, "olga").expect("approved"));
    assert_eq!(reason(sign(&plain, None, &twice, one_for_both, &house.release.key, "release")), "same_approver");
}

#[test]
fn a_new_image_that_allows_nothing_new_needs_nobody_and_an_older_one_is_refused() {
    let house = House::new();
    let live = house.live(&profile(|_| {}));
    let next = |serial: u64, name: &'static str| {
        profile(move |p| {
            p["image"] = json!(format!("sha256:{}", "cd".repeat(32)));
            p["serial"] = json!(serial);
            p["seccomp"]["syscalls"][0]["names"] = json!(["execve", "read", name]);
        })
    };
    assert_eq!(reason(house.sign(&next(4, "write"), Some(&live), &[])), "");
    assert_eq!(reason(house.sign(&next(4, "listen"), Some(&live), &[])), "not_approved");
    for serial in [3, 5] {
        assert_eq!(reason(house.sign(&next(serial, "write"), Some(&live), &[])), "mismatch", "{serial}");
    }
    let other = profile(|p| (p["workload"], p["serial"]) = (json!("other"), json!(9)));
    assert_eq!(reason(house.sign(&other, Some(&live), &[])), "mismatch");
}

#[test]
fn a_signed_profile_names_all_whose_approvals_it_builds_on() {
    let house = House::new();
    let mut live = house.live(&profile(|_| {}));
    let mut before = Vec::new();
    for serial in [4, 5] {
        before.push(live.sha256.clone());
        let file = house.sign(&profile(|p| p["serial"] = json!(serial)), Some(&live), &[]).expect("nothing new");
        live = verify(file.as_bytes(), &house.release.keys).expect("verified");
        assert_eq!(live.from, before);
        let hidden = file.replace(&before[0], &"0".repeat(64));
        assert_eq!(reason(verify(hidden.as_bytes(), &house.release.keys)), "bad_signature");
    }
}

#[test]
fn only_what_the_release_key_signed_is_verified() {
    let (house, profile) = (House::new(), profile(|_| {}));
    let file = house.sign(&profile, None, &[house.approval(&profile, Role::Owner)]).expect("signed");
    let verified = verify(file.as_bytes(), &house.release.keys).expect("verified");
    assert_eq!((&verified.profile, &verified.sha256), (&profile, &profile.sha256()));
    assert_eq!(reason(verify(file.as_bytes(), &signer("release").keys)), "bad_signature");
    assert_eq!(reason(verify(file.as_bytes(), &house.owner.keys)), "unknown_key");
    let edits: [fn(&mut Json); 5] = [
        |f| f["profile"]["workload"] = json!("other"),
        |f| f["profile"]["serial"] = json!(9),
        |f| f["approvals"] = json!(["owner:olga", "security:sven"]),
        |f| f["profile"]["nova"]["programs"][0]["sha256"] = json!("02".repeat(32)),
        |f| f["profile"]["seccomp"]["syscalls"][0]["names"] = json!(["execve", "ptrace"]),
    ];
    for edit in edits {
        let mut edited: Json = serde_json::from_str(&file).expect("JSON");
        edit(&mut edited);
        assert_eq!(reason(verify(edited.to_string().as_bytes(), &house.release.keys)), "bad_signature", "{edited}");
    }
    let mut bare: Json = serde_json::from_str(&file).expect("JSON");
    // An approval is signed in another form: it cannot stand for the signature of a release.
    bare["jws"] = json!(approve(&profile, Role::Owner, &house.release.key, "release").expect("approved").jws);
    assert_eq!(reason(verify(bare.to_string().as_bytes(), &house.release.keys)), "bad_form");
    assert_eq!(reason(verify(profile.to_json().as_bytes(), &house.release.keys)), "bad_form");
}

#[test]
fn nothing_that_is_refused_anyway_is_signed_as_if_it_were_allowed() {
    let house = House::new();
    let vain = profile(|p| p["seccomp"]["syscalls"][0]["names"] = json!(["execve", "mount"]));
    let refused = house.sign(&vain, None, &[house.approval(&vain, Role::Owner)]).expect_err("refused");
    assert!(refused.to_string().contains("mount is refused whatever a profile says"), "{refused}");
}

#[test]
fn what_is_in_a_folder_of_the_live_profile_is_nothing_new() {
    let with = |paths: &[&str]| profile(|p| p["nova"]["execute"] = json!(paths));
    let (live, next) = (with(&["/usr"]), with(&["/usr/bin", "/usr/lib/app", "/usrs"]));
    let new = |from, to| {
        let changes = compare(Some(from), to).into_iter().filter(|change| change.added);
        changes.map(|change| change.what).collect::<Vec<_>>()
    };
    assert_eq!((new(&live, &next), new(&next, &live)), (vec!["/usrs".to_owned()], vec!["/usr".to_owned()]));
}

#[test]
fn a_comparison_tells_what_is_new_what_is_gone_and_what_only_became_narrower() {
    let live = profile(|p| p["seccomp"]["syscalls"][1]["args"] = json!([]));
    let next = profile(|p| {
        p["seccomp"]["syscalls"][0]["names"] = json!(["read", "write", "execve", "listen"]);
        p["nova"]["execute"] = json!(["/app/web", "/tmp"]);
    });
    let told: Vec<_> = compare(Some(&live), &next)
        .into_iter()
        .map(|change| (change.added, change.what.clone(), change.role()))
        .collect();
    let text = str::to_owned;
    assert_eq!(
        told,
        [
            (true, text("listen"), Some(Role::Owner)),
            (true, text("/tmp"), Some(Role::Security)),
            (false, text("newfstatat"), None),
            (false, text("socket"), None),
            (false, text("/lib"), None),
        ]
    );
}

#[test]
fn rejects_one_key_under_two_ids() {
    let (release, profile) = (signer("release"), profile(|_| {}));
    for pair in [KeyPair::eddsa(), KeyPair::es256()].map(|pair| pair.expect("a key")) {
        let key = SigningKey::from_pem(pair.private_pem.as_bytes()).expect("a key");
        let mut keys = VerifyKeys::default();
        keys.insert("olga", pair.algorithm, pair.public_pem.replace('\n', "\r\n"));
        keys.insert("sven", pair.algorithm, pair.public_pem);
        let both = [(Role::Owner, "olga"), (Role::Security, "sven")];
        let both = both.map(|(role, id)| approve(&profile, role, &key, id).expect("approved"));
        let approvers = Approvers { owners: &keys, security: &keys };
        assert_eq!(reason(sign(&profile, None, &both, approvers, &release.key, release.id)), "same_approver");
    }
}
