//! `nova run --repo` and `nova fetch`.

mod full_disk;
mod origin;
mod review;

use nova_testkit::oci::{Layer, busybox};
use nova_testkit::programs::package_dir;
use nova_testkit::wait_until_within;

use crate::common::{Host, TIMEOUT, mount, sh};

const CONTAINER: &str = "run --isolation container";

/// Creates the repository `app`, and returns an image that has Git and does not run as root.
fn set_up(host: &Host) -> String {
    host.script(
        "git config --global user.name User; git config --global user.email user@example.com
         git init -b topic app; cd app; mkdir src
         echo .env > .gitignore; echo one > src/a; echo one > b; ln -s /etc/passwd link
         git add .; git commit -m first; git tag -a -m v1 v1
         echo two > b; git commit -am second",
    );
    busybox().layer(Layer::new().program("git")).config("User", "nobody").write(&host.dir().join("image"))
}

/// Makes nova use conda-forge's Git. Scripts keep the distribution's.
fn install_newest_git() {
    sh("mkdir /mnt/git; ln -s /mnt/git/bin/git /mnt/tools/git");
    mount(&["--bind"], &package_dir("newest-git"), "/mnt/git");
}

fn exec(host: &Host, script: &str) -> String {
    host.nova(&format!("exec fix -- sh -exc {}", shlex::try_quote(script).unwrap()))
}

#[test]
#[ignore = "needs root and nova tools"]
fn copies_and_fetches_work() {
    let Some(host) = Host::enter(&copies_and_fetches_work).map(Host::rootless) else { return };
    check_round_trip(&host);
}

#[test]
#[ignore = "variants: needs root and the tools of nova"]
fn newest_git_fetches_work() {
    let Some(host) = Host::enter(&newest_git_fetches_work).map(Host::rootless) else { return };
    install_newest_git();
    check_round_trip(&host);
}

fn check_round_trip(host: &Host) {
    let image = set_up(host);
    host.script(
        "cd app; echo SECRET > b; git stash; echo SECRET > .env; echo SECRET > .git/hooks/pre-push
         git remote add origin https://SECRET@example.com/app
         echo staged > src/a; git add src; echo new > untracked; rm b",
    );
    let status = host.script("git -C app status -sb");
    let fingerprint = "cd app; cat .git/config .git/index .git/HEAD src/a; ls -A . .git/hooks; git branch -v";
    let before = host.script(fingerprint);

    let with_secret = format!("{CONTAINER} --name fix --repo app --secret KEY@a.test,file=app/untracked {image} true");
    assert!(host.error(&with_secret).contains("would copy the secret"));

    host.nova(&format!("{CONTAINER} -d --name fix --repo app {image} sleep 1d"));
    assert_eq!(exec(host, "git status -sb"), status);
    assert_eq!(exec(host, "pwd; git describe --abbrev=0; readlink link"), "/work\nv1\n/etc/passwd\n");
    assert!(!exec(host, "git cat-file --batch-all-objects --batch; cat $(find . -type f)").contains("SECRET"));
    assert_eq!(exec(host, "find . -type f -links +1"), "");

    exec(host, "umask 077; git add .; git commit -m third; echo dirty > c; echo ignored > .env");
    assert!(host.error("rm -f fix").contains("fix has unfetched work"));
    let fetched = host.json("fetch --json fix");
    assert_eq!(host.json("fetch --json fix"), fetched);
    assert_eq!(host.script("git -C app diff --name-only HEAD nova/fix"), "b\nc\nsrc/a\nuntracked\n");
    assert_eq!(host.script("git -C app diff --name-only nova/fix+start nova/fix"), "c\n");
    assert_eq!(host.script(fingerprint), before);

    // Neither changes the guest's `HEAD` or its files.
    exec(host, "for i in 1 0; do echo $i > src/a; git stash; done");
    exec(host, "git checkout -b side/x; git commit --allow-empty -m side; git checkout topic");
    host.nova("kill fix");
    assert!(host.error("rm fix").contains("fix has unfetched work"));
    host.nova("fetch fix");
    let others = host.script("cd app; git show nova/fix+stash-1:src/a; git log -1 --format=%s nova/fix+side-x");
    assert_eq!(others, "1\nside\n");
    host.nova("rm fix");

    host.nova(&format!("{CONTAINER} --name fix --repo app/src:/code {image} cp a /code/again"));
    let again = host.json("fetch --json fix");
    let previous = again["refs"][0]["previous"].as_str().unwrap();
    assert_eq!(host.script(&format!("git -C app show {previous}:c nova/fix:again")), "dirty\nstaged\n");
}

#[test]
#[ignore = "needs root and nova tools"]
fn auto_removal_keeps_unfetched_work() {
    let Some(host) = Host::enter(&auto_removal_keeps_unfetched_work).map(Host::rootless) else { return };
    set_up(&host);
    let image = busybox().write(&host.dir().join("busybox"));

    host.script("touch app/untracked");
    host.nova(&format!("{CONTAINER} --rm --name clean --repo app {image} touch .env"));
    assert!(host.workload("clean").is_null());

    let attached = host.try_nova(&format!("{CONTAINER} --rm --name attached --repo app {image} touch new"));
    assert!(attached.stderr.contains("kept despite --rm"), "{attached:?}");
    host.nova(&format!("{CONTAINER} -d --rm --name fix --repo app {image} touch new"));
    wait_until_within(TIMEOUT, "the workload is kept", || host.workload("fix")["was_kept"] == true);

    host.script("nova node stop; mv app moved; nova fetch --repo moved fix; git -C moved show nova/fix:new");
    host.script("nova rm fix; nova rm --discard attached; rmdir $NOVA_HOME/workspaces");
}

#[test]
#[ignore = "needs root and nova tools"]
fn contains_hostile_repository() {
    let Some(host) = Host::enter(&contains_hostile_repository) else { return };
    let image = set_up(&host);
    host.script("git init private; cd private; echo SECRET > key; git add .; git commit -m private");
    host.nova(&format!("{CONTAINER} -d --name fix --repo app {image} sleep 1d"));

    exec(
        &host,
        "for key in core.fsmonitor filter.x.clean uploadpack.packObjectsHook; do git config $key 'touch /mnt/ran'; done
         echo '* filter=x' > .gitattributes; rm -r src; ln -s /mnt/user/work/private src; git init nested
         chmod -R go= .",
    );
    assert_eq!(host.json("fetch --json fix")["omitted"][0], "the nested repository \"nested/\"");
    assert!(host.error("rm -f fix").contains("leaves out the nested repository"));

    exec(
        &host,
        r"tree=$(printf '040000 tree %s\t.git\n' $(git rev-parse HEAD:src) | git mktree)
          git branch evil $(git commit-tree -m evil $tree)",
    );
    assert!(host.error("fetch fix").contains("hasDotgit"));

    let private = host.script("git -C private rev-parse HEAD");
    let borrow = "echo /mnt/user/work/private/.git/objects > .git/objects/info/alternates";
    for attack in [
        &format!("{borrow}; echo > .git/refs/heads/evil {private}"),
        "rm .git/HEAD; mkfifo .git/HEAD",
        "rm -rf .git; echo gitdir: /mnt/user/work/private/.git > .git",
        "rm .git; ln -s /mnt/user/work/private/.git .git",
    ] {
        exec(&host, attack);
        assert!(host.json("fetch --json fix")["omitted"][0].as_str().unwrap().contains("unreadable"), "{attack}");
    }

    assert!(!host.script("git -C app cat-file --batch-all-objects --batch").contains("SECRET"));
    host.script("test ! -e /mnt/ran; git -C app fsck --strict; nova rm -f --discard fix");
}

#[test]
#[ignore = "variants: needs root and the tools of nova"]
fn copies_unusual_repositories() {
    let Some(host) = Host::enter(&copies_unusual_repositories).map(Host::rootless) else { return };
    check_unusual_repositories(&host);
}

#[test]
#[ignore = "variants: needs root and the tools of nova"]
fn newest_git_copies_unusual_repositories() {
    let Some(host) = Host::enter(&newest_git_copies_unusual_repositories).map(Host::rootless) else { return };
    install_newest_git();
    check_unusual_repositories(&host);
}

fn check_unusual_repositories(host: &Host) {
    let image = set_up(host);
    host.script(
        r"git -C app config uploadpack.allowFilter true
          git -C app worktree add --detach ../linked
          git clone --bare app bare; git -C bare worktree add inner
          git clone --depth 1 file://$PWD/app shallow
          git clone --filter=blob:none --sparse file://$PWD/app partial
          git init unborn
          git init --object-format=sha256 sha256; git -C sha256 commit --allow-empty -m first
          git clone app old; cd old
          bad=$(git cat-file commit HEAD | sed 's/ <.*>//' | git hash-object -t commit -w --stdin --literally)
          git reset $bad; cd ..
          git clone app modules; cd modules; git -c protocol.file.allow=always submodule add ../app sub
          echo 'b filter=lfs' > .gitattributes; git add .; git commit -m more; echo smudged > b",
    );

    for path in ["linked", "bare/inner", "shallow", "partial", "unborn", "sha256", "old", "modules", "modules/sub"] {
        let name = path.replace('/', "-");
        let script = "git status -s; touch x y; git add x; git commit -qm x; git rev-list --quiet HEAD";
        let run = host.try_nova(&format!("{CONTAINER} --name {name} --repo {path} {image} sh -ec '{script}'"));
        assert!(run.code == Some(0) && run.stdout.is_empty(), "{name}: {run:?}");
        assert_eq!(run.stderr.contains("submodules") && run.stderr.contains("LFS"), name == "modules");

        host.script(&format!("nova fetch {name}; nova rm {name}"));
        assert_eq!(host.script(&format!("git -C {path} log -2 --format= --name-only nova/{name}")), "y\nx\n");
    }

    host.script("mkdir app/other");
    assert!(host.error(&format!("{CONTAINER} --repo app/other {image}")).contains("no tracked files"));
}

#[test]
#[ignore = "variants: needs root and the tools of nova"]
fn fetches_after_vm_crash() {
    let Some(host) = Host::enter(&fetches_after_vm_crash).map(Host::rootless) else { return };
    let image = set_up(&host);
    host.nova(&format!("run -d --rm --name fix --repo app {image} sleep 1d"));
    exec(&host, "echo three > b; git commit -am third; echo dirty > c");

    // The test has its own PID namespace.
    host.script("kill -KILL $(grep -l ^qemu /proc/[0-9]*/comm | cut -d/ -f3)");
    wait_until_within(TIMEOUT, "the workload is kept", || host.workload("fix")["was_kept"] == true);

    host.nova("fetch fix");
    assert_eq!(host.script("git -C app show nova/fix~:b nova/fix:c"), "three\ndirty\n");
}

#[test]
#[ignore = "needs root and nova tools"]
fn merges_successive_fetches() {
    let Some(host) = Host::enter(&merges_successive_fetches).map(Host::rootless) else { return };
    let image = set_up(&host);
    host.script(
        "mkdir -p ~/.config/git; echo global > ~/.config/git/ignore; touch notes; cd app
         echo local > .git/info/exclude; echo mine > .env
         git config core.filemode false; git config core.autocrlf true; rm src/a; git checkout src/a; chmod +x src/a",
    );
    host.nova(&format!("{CONTAINER} -d --name fix --repo app -v ./notes:/work/notes:ro {image} sleep 1d"));
    assert_eq!(exec(&host, "touch global local; git status -s"), "");

    for change in ["echo 3 >> b", "echo 4 >> b", "echo 5 >> b; git commit -am more"] {
        exec(&host, change);
        host.script("nova fetch fix; git -C app merge --ff-only nova/fix");
    }
    assert_eq!(host.script("cd app; git diff --name-only v1 HEAD; git show HEAD:b"), "b\ntwo\n3\n4\n5\n");

    exec(&host, "echo theirs > .env; git add -f .env; git init src; touch .git/refs/heads/damaged");
    let fetched = host.json("fetch --json fix");
    assert!(fetched["notes"][0].as_str().unwrap().contains("your ignored files: \".env\""), "{fetched}");
    assert_eq!(fetched["omitted"][0], "the commits of an unreadable branch or tag");
    assert_eq!(fetched["omitted"][1], "the history in \"src/.git\"");
}

#[test]
#[ignore = "needs root and nova tools"]
fn fetches_type_changes() {
    let Some(host) = Host::enter(&fetches_type_changes) else { return };
    let image = set_up(&host);
    host.script("chown -R 1000:100 app; git config --global safe.directory '*'");

    let script = "rm -r src b link; mkdir b link; touch src b/x link/y; ln -s b new";
    host.nova(&format!("{CONTAINER} --name fix --repo app {image} sh -ec '{script}'"));
    host.nova("fetch fix");
    assert_eq!(host.script("git -C app ls-tree -r --name-only nova/fix"), ".gitignore\nb/x\nlink/y\nnew\nsrc\n");

    // As under sudo, the repository is not root's.
    assert_eq!(host.script("find app ! -uid 1000 -o ! -gid 100"), "");
}

#[test]
#[ignore = "needs root and nova tools"]
fn names_files_that_git_skips() {
    let Some(host) = Host::enter(&names_files_that_git_skips).map(Host::rootless) else { return };
    let image = set_up(&host);
    host.nova(&format!("{CONTAINER} -d --name fix --repo app {image} sleep 1d"));

    exec(&host, "mkdir .Git; touch .Git/work");
    assert!(host.error("rm -f fix").contains("\".Git/work\", whose name Git reserves"));

    exec(&host, "rm -r .Git b; git init b; git -C b -c user.name=a -c user.email=a@b commit --allow-empty -m work");
    host.nova("fetch fix");
    assert!(host.error("rm -f fix").contains("the nested repository \"b"));
}

#[test]
#[ignore = "needs root and nova tools"]
fn fetches_after_base_is_pruned() {
    let Some(host) = Host::enter(&fetches_after_base_is_pruned).map(Host::rootless) else { return };
    let image = set_up(&host);
    host.nova(&format!("{CONTAINER} --name fix --repo app {image} cp b c"));
    host.script("cd app; git reset --hard v1; git reflog expire --expire=now --all; git gc --prune=now");

    host.nova("fetch fix");
    assert_eq!(host.script("git -C app show nova/fix:c"), "two\n");
}
