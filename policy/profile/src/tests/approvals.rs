//! Tests for approval requirements and signature verification.

use nova_bundle::{KeyPair, SigningKey, VerifyKeys};

use super::*;

struct Signer {
    id: &'static str,
    key: SigningKey,
    keys: VerifyKeys,
}

fn signer(id: &'static str) -> Signer {
    let pair = KeyPair::eddsa().unwrap();
    let mut keys = VerifyKeys::default();
    keys.insert(id, pair.algorithm, pair.public_pem);
    Signer { id, key: SigningKey::from_pem(pair.private_pem.as_bytes()).unwrap(), keys }
}

/// The release key, and one approver for each role.
struct Signers {
    release: Signer,
    owner: Signer,
    security: Signer,
}

impl Signers {
    fn new() -> Self {
        Self { release: signer("release"), owner: signer("olga"), security: signer("sven") }
    }

    fn approval(&self, profile: &Profile, role: Role) -> Approval {
        let approver = if role == Role::Owner { &self.owner } else { &self.security };
        approve(profile, role, &approver.key, approver.id).unwrap()
    }

    fn sign(
        &self,
        profile: &Profile,
        live: Option<&VerifiedProfile>,
        approvals: &[Approval],
    ) -> Result<String, ProfileError> {
        let approvers = ApproverKeys { owners: &self.owner.keys, security: &self.security.keys };
        sign(profile, live, approvals, approvers, &self.release.key, self.release.id)
    }

    fn live(&self, profile: &Profile) -> VerifiedProfile {
        let both = [self.approval(profile, Role::Owner), self.approval(profile, Role::Security)];
        let file = self.sign(profile, None, &both).unwrap();
        verify(file.as_bytes(), &self.release.keys).unwrap()
    }
}

fn reason<T>(result: Result<T, ProfileError>) -> &'static str {
    result.map_or_else(|error| error.reason(), |_| "")
}

#[test]
fn requires_security_approval_for_risks() {
    let signers = Signers::new();
    let low_risk = profile(|_| {});
    let owner = signers.approval(&low_risk, Role::Owner);
    assert_eq!(reason(signers.sign(&low_risk, None, &[])), "not_approved");
    assert_eq!(reason(signers.sign(&low_risk, None, std::slice::from_ref(&owner))), "");

    let risky: [fn(&mut Json); 10] = [
        |p| p["seccomp"]["syscalls"][0]["names"] = json!(["execve", "memfd_create"]),
        // MPTCP, then an unconstrained protocol.
        |p| p["seccomp"]["syscalls"][1]["args"][2]["value"] = json!(262),
        |p| drop(p["seccomp"]["syscalls"][1]["args"].as_array_mut().unwrap().pop()),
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
        let owner = signers.approval(&risky, Role::Owner);
        let security = signers.approval(&risky, Role::Security);
        assert_eq!(reason(signers.sign(&risky, None, std::slice::from_ref(&owner))), "not_approved");
        let file = signers.sign(&risky, None, &[owner, security]).unwrap();
        let verified = verify(file.as_bytes(), &signers.release.keys).unwrap();
        assert_eq!(verified.approvals, ["owner:olga", "security:sven"]);
    }

    // An owner's key cannot approve for security, and an approval is bound to one profile.
    let relabeled = Approval { role: Role::Security, ..owner.clone() };
    assert_eq!(reason(signers.sign(&low_risk, None, &[relabeled])), "unknown_key");
    assert_eq!(reason(signers.sign(&profile(|p| p["serial"] = json!(4)), None, &[owner])), "bad_signature");

    let shared_keys = ApproverKeys { owners: &signers.owner.keys, security: &signers.owner.keys };
    let both_roles =
        [Role::Owner, Role::Security].map(|role| approve(&low_risk, role, &signers.owner.key, "olga").unwrap());
    let result = sign(&low_risk, None, &both_roles, shared_keys, &signers.release.key, "release");
    assert_eq!(reason(result), "same_approver");
}

#[test]
fn signs_successor_without_new_permissions() {
    let signers = Signers::new();
    let live = signers.live(&profile(|_| {}));

    let next = |serial: u64, name: &'static str| {
        profile(move |p| {
            p["image"] = json!(format!("sha256:{}", "cd".repeat(32)));
            p["serial"] = json!(serial);
            p["seccomp"]["syscalls"][0]["names"] = json!(["execve", "read", name]);
        })
    };
    assert_eq!(reason(signers.sign(&next(4, "write"), Some(&live), &[])), "");
    assert_eq!(reason(signers.sign(&next(4, "listen"), Some(&live), &[])), "not_approved");

    for serial in [3, 5] {
        assert_eq!(reason(signers.sign(&next(serial, "write"), Some(&live), &[])), "mismatch", "{serial}");
    }

    let other = profile(|p| (p["workload"], p["serial"]) = (json!("other"), json!(9)));
    assert_eq!(reason(signers.sign(&other, Some(&live), &[])), "mismatch");
}

#[test]
fn records_ancestor_profiles() {
    let signers = Signers::new();
    let mut live = signers.live(&profile(|_| {}));
    let mut ancestors = Vec::new();
    for serial in [4, 5] {
        ancestors.push(live.sha256.clone());
        let file = signers.sign(&profile(|p| p["serial"] = json!(serial)), Some(&live), &[]).unwrap();
        live = verify(file.as_bytes(), &signers.release.keys).unwrap();
        assert_eq!(live.ancestors, ancestors);
        let tampered = file.replace(&ancestors[0], &"0".repeat(64));
        assert_eq!(reason(verify(tampered.as_bytes(), &signers.release.keys)), "bad_signature");
    }
}

#[test]
fn verifies_only_release_signature() {
    let signers = Signers::new();
    let profile = profile(|_| {});
    let file = signers.sign(&profile, None, &[signers.approval(&profile, Role::Owner)]).unwrap();
    let verified = verify(file.as_bytes(), &signers.release.keys).unwrap();
    assert_eq!((&verified.profile, &verified.sha256), (&profile, &profile.sha256()));
    assert_eq!(reason(verify(file.as_bytes(), &signer("release").keys)), "bad_signature");
    assert_eq!(reason(verify(file.as_bytes(), &signers.owner.keys)), "unknown_key");

    let edits: [fn(&mut Json); 5] = [
        |f| f["profile"]["workload"] = json!("other"),
        |f| f["profile"]["serial"] = json!(9),
        |f| f["approvals"] = json!(["owner:olga", "security:sven"]),
        |f| f["profile"]["nova"]["programs"][0]["sha256"] = json!("02".repeat(32)),
        |f| f["profile"]["seccomp"]["syscalls"][0]["names"] = json!(["execve", "ptrace"]),
    ];

    for edit in edits {
        let mut edited: Json = serde_json::from_str(&file).unwrap();
        edit(&mut edited);
        assert_eq!(reason(verify(edited.to_string().as_bytes(), &signers.release.keys)), "bad_signature", "{edited}");
    }

    let mut substituted: Json = serde_json::from_str(&file).unwrap();
    // An approval has a different JWS type, so it cannot serve as a release signature.
    substituted["jws"] = json!(approve(&profile, Role::Owner, &signers.release.key, "release").unwrap().jws);
    assert_eq!(reason(verify(substituted.to_string().as_bytes(), &signers.release.keys)), "bad_form");
    assert_eq!(reason(verify(profile.to_json().as_bytes(), &signers.release.keys)), "bad_form");
}

#[test]
fn rejects_always_denied_syscall() {
    let signers = Signers::new();
    let with_mount = profile(|p| p["seccomp"]["syscalls"][0]["names"] = json!(["execve", "mount"]));
    let error =
        signers.sign(&with_mount, None, &[signers.approval(&with_mount, Role::Owner)]).expect_err("signing must fail");
    assert!(error.to_string().contains("mount is always denied"), "{error}");
}

#[test]
fn ignores_paths_under_allowed_dir() {
    let with_execute = |paths: &[&str]| profile(|p| p["nova"]["execute"] = json!(paths));
    let live = with_execute(&["/usr"]);
    let next = with_execute(&["/usr/bin", "/usr/lib/app", "/usrs"]);

    let added = |from, to| {
        let changes = compare(Some(from), to).into_iter().filter(|change| change.added);
        changes.map(|change| change.description).collect::<Vec<_>>()
    };
    assert_eq!((added(&live, &next), added(&next, &live)), (vec!["/usrs".to_owned()], vec!["/usr".to_owned()]));
}

#[test]
fn reports_added_and_removed_permissions() {
    let live = profile(|p| p["seccomp"]["syscalls"][1]["args"] = json!([]));
    let next = profile(|p| {
        p["seccomp"]["syscalls"][0]["names"] = json!(["read", "write", "execve", "listen"]);
        p["nova"]["execute"] = json!(["/app/web", "/tmp"]);
    });

    let changes = compare(Some(&live), &next);
    let changes: Vec<_> =
        changes.iter().map(|change| (change.added, change.description.as_str(), change.role())).collect();
    assert_eq!(
        changes,
        [
            (true, "listen", Some(Role::Owner)),
            (true, "/tmp", Some(Role::Security)),
            (false, "newfstatat", None),
            (false, "socket", None),
            (false, "/lib", None),
        ]
    );
}

#[test]
fn rejects_one_key_under_two_ids() {
    let release = signer("release");
    let profile = profile(|_| {});
    for pair in [KeyPair::eddsa(), KeyPair::es256()].map(|pair| pair.unwrap()) {
        let key = SigningKey::from_pem(pair.private_pem.as_bytes()).unwrap();
        let mut keys = VerifyKeys::default();
        keys.insert("olga", pair.algorithm, pair.public_pem.replace('\n', "\r\n"));
        keys.insert("sven", pair.algorithm, pair.public_pem);
        let both = [(Role::Owner, "olga"), (Role::Security, "sven")];
        let both = both.map(|(role, id)| approve(&profile, role, &key, id).unwrap());
        let approvers = ApproverKeys { owners: &keys, security: &keys };
        assert_eq!(reason(sign(&profile, None, &both, approvers, &release.key, release.id)), "same_approver");
    }
}
