//! The review that `nova fetch` prints shows all that its second command changes.

use super::{CONTAINER, exec, set_up};
use crate::common::Host;

/// Commits the files of `$1` and a harmless change, with the parents `$1` and `$2`.
const FORGE: &str = "git read-tree -u --reset $1; echo typo >> b; git add b
                     git reset $(git commit-tree -p $1 -p $2 -m typo $(git write-tree))";

#[test]
#[ignore = "needs root and nova tools"]
fn review_shows_undone_merge() {
    let Some(host) = Host::enter(&review_shows_undone_merge).map(Host::rootless) else { return };
    let image = set_up(&host);
    host.script(
        "cd app; git switch -c side HEAD~; echo fixed > src/a; GIT_COMMITTER_DATE=2020-01-01T00:00 git commit -am fix
         git switch topic; git merge --no-edit side",
    );
    host.nova(&format!("{CONTAINER} -d --name fix --repo app {image} sleep 1d"));

    exec(&host, &format!("set -- HEAD^1 HEAD^2; {FORGE}"));
    let review = review_and_take(&host, "does not descend");
    assert!(review.contains("-fixed"), "{review}");
}

#[test]
#[ignore = "needs root and nova tools"]
fn several_merge_bases_need_patch() {
    let Some(host) = Host::enter(&several_merge_bases_need_patch).map(Host::rootless) else { return };
    let image = set_up(&host);
    host.nova(&format!("{CONTAINER} -d --name fix --repo app {image} sleep 1d"));

    exec(
        &host,
        "git switch -c side; echo fixed > src/a; GIT_COMMITTER_DATE=2020-01-01T00:00 git commit -am fix
         git switch topic; git commit --allow-empty -m other",
    );
    host.script("nova fetch fix; cd app; git merge nova/fix; git merge --no-edit nova/fix+side");

    exec(&host, &format!("set -- topic side; {FORGE}"));
    review_and_take(&host, "no single merge base");
    assert_eq!(host.script("cat app/src/a"), "fixed\n");
}

/// Runs the two printed commands, and returns the review after checking that it was exact.
fn review_and_take(host: &Host, warning: &str) -> String {
    let fetched = host.try_nova("fetch fix");
    assert!(fetched.stderr.contains(warning), "{fetched:?}");

    let commands: Vec<_> = fetched.stdout.lines().filter(|line| line.starts_with("  git ")).collect();
    let review = host.script(&format!("cd app; git tag before; {}", commands[0]));
    host.script(&format!("cd app/src; git config diff.noprefix true; {}", commands[1]));

    assert_eq!(host.script("git -C app -c diff.noprefix=false diff before"), review);
    assert!(review.contains("+typo"), "{review}");
    review
}

#[test]
#[ignore = "needs root and nova tools"]
fn patch_continues_applied_one() {
    let Some(host) = Host::enter(&patch_continues_applied_one).map(Host::rootless) else { return };
    let image = set_up(&host);
    host.script("echo mine >> app/b");
    host.nova(&format!("{CONTAINER} -d --name fix --repo app {image} sleep 1d"));

    for (change, consumer) in [("echo 1 >> b; touch new", "sh -e"), ("rm new", "cat"), ("echo 2 >> b", "sh -e")] {
        exec(&host, change);
        host.script(&format!("nova fetch fix | tail -n 1 | {consumer}"));
    }
    assert_eq!(host.script("cat app/b; test ! -e app/new"), "two\nmine\n1\n2\n");
}
