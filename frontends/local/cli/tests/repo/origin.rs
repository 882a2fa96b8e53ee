//! The user's repository, whose `.git` may come from an archive or a workload.

use super::{CONTAINER, exec, install_newest_git, set_up};
use crate::common::{Host, sh};

#[test]
#[ignore = "needs root and nova tools"]
fn refuses_planted_git_links() {
    let Some(host) = Host::enter(&refuses_planted_git_links).map(Host::rootless) else { return };
    let image = set_up(&host);
    host.script(
        "git clone app private; cd private; git worktree add ../linked
         git -c protocol.file.allow=always submodule add ../app sub",
    );

    for attack in [
        "ln -sf /proc/self/environ .git/info/exclude",
        "rm -r .git/info; ln -s $other/info .git",
        "ln -s /mnt/user/.bashrc .git/logs/refs/link",
        "rm .git/index; mkfifo .git/index",
        "echo $other/objects > .git/objects/info/alternates",
        "rm -rf .git/objects; ln -s $other/objects .git",
        "echo $other > .git/commondir; echo $PWD/.git > .git/gitdir",
        "rm -rf .git; ln -s $other .git",
        "rm -rf .git; echo gitdir: $other > .git",
        "rm -rf .git; echo gitdir: $other/worktrees/linked > .git",
        "rm -rf .git; echo gitdir: $other/modules/sub > .git",
        "mkdir worktrees; mv .git worktrees/x; echo gitdir: worktrees/x > .git
         echo $other > worktrees/x/commondir; echo $PWD/.git > worktrees/x/gitdir",
        // A lossy conversion of this name would lead to another directory.
        r"git config core.worktree ..; dir=$(printf 'g\377'); mv .git $dir; echo gitdir: $dir > .git",
    ] {
        host.script(&format!("other=$PWD/private/.git; rm -rf unpacked; cp -a app unpacked; cd unpacked; {attack}"));
        let error = host.error(&format!("{CONTAINER} --repo unpacked {image} true"));
        assert!(error.contains("may have planted"), "{attack}: {error}");
    }

    host.script(
        "mkdir private/.git/worktrees/forged; cd private/.git/worktrees/forged; cp ../linked/HEAD ../linked/commondir .
         echo gitdir: . > .git; echo .git > gitdir",
    );
    let forged = host.error(&format!("{CONTAINER} --repo private/.git/worktrees/forged {image} true"));
    assert!(forged.contains("may have planted"), "{forged}");

    sh("chown 1000 /mnt/user/work/app/.git");
    assert!(host.error(&format!("{CONTAINER} --repo app {image} true")).contains("belongs neither to you"));
}

#[test]
#[ignore = "needs root and nova tools"]
fn ignores_configured_programs() {
    let Some(host) = Host::enter(&ignores_configured_programs).map(Host::rootless) else { return };
    check_configured_programs(&host);
}

#[test]
#[ignore = "needs root and nova tools"]
fn newest_git_ignores_configured_programs() {
    let Some(host) = Host::enter(&newest_git_ignores_configured_programs).map(Host::rootless) else { return };
    install_newest_git();
    let image = check_configured_programs(&host);

    host.script("/mnt/tools/git -C app -c core.hooksPath=/dev/null update-ref refs/control HEAD; test -e ~/ran");

    host.script("/mnt/tools/git init --ref-format=reftable new; /mnt/tools/git -C new commit --allow-empty -m first");
    host.nova(&format!("{CONTAINER} --name fix --repo new {image} touch work"));
    host.script("nova fetch fix; /mnt/tools/git -C new show nova/fix:work");
}

/// Returns the image.
fn check_configured_programs(host: &Host) -> String {
    let image = set_up(host);
    host.script(
        r"git clone app private; cd app; hook=$PWD/.git/hooks/reference-transaction
          printf '#!/bin/sh\ntouch /mnt/user/ran' > $hook; chmod +x $hook; echo 'b filter=x' > .gitattributes
          ln -s $hook .git/hooks/post-index-change; git config hook.x.event reference-transaction
          for key in core.fsmonitor filter.x.clean filter.x.smudge gpg.program hook.x.command; do
              git config $key $hook
          done
          git config commit.gpgSign true; git config include.path '~/missing'
          git config core.worktree /mnt/user/work/private
          echo SECRET > ../private/src/a; rm -r src; ln -s ../private/src src",
    );

    host.nova(&format!("{CONTAINER} --name fix --repo app {image} sh -ec 'test ! -e src/a; touch work'"));
    host.script("nova fetch fix; nova rm fix; test ! -e ~/ran; git -C app cat-file -e nova/fix:work");
    image
}

#[test]
#[ignore = "needs root and nova tools"]
fn jails_every_repository_command() {
    let Some(host) = Host::enter(&jails_every_repository_command).map(Host::rootless) else { return };
    let image = set_up(&host);

    // This Git fails if it gets anything of the caller's, unless it only reads the user's configuration.
    let wrapper = r#"#!/bin/sh
        if [ "$GIT_DIR $PWD $1" != "/nonexistent / config" ]; then
            if [ -n "$MODEL_KEY" ] || [ -e /mnt/user/.gitconfig ] || (: <&7) 2> /dev/null; then exit 99; fi
            case $* in *commit-tree*) printf 'wrapped' | /usr/bin/git "$@"; exit ;; esac
        fi
        exec /usr/bin/git "$@""#;
    std::fs::write("/mnt/tools/git", wrapper).unwrap();
    sh("chmod 755 /mnt/tools/git");

    let run = format!("nova {CONTAINER} --name fix --repo app {image} touch work");
    host.script(&format!("export MODEL_KEY=made-up; exec 7< /mnt/user; {run}; nova fetch fix"));
    assert_eq!(host.script("git -C app log -1 --format=%s nova/fix"), "wrapped\n");
}

#[test]
#[ignore = "needs root and nova tools"]
fn applies_user_settings() {
    let Some(host) = Host::enter(&applies_user_settings).map(Host::rootless) else { return };
    let image = set_up(&host);
    host.script(
        "echo '*.key' > ~/dotfile; ln -s dotfile ~/ignore; git config -f ~/work.inc core.excludesFile '~/ignore'
         git config -f ~/other.inc core.excludesFile /dev/null
         git config --global 'includeIf.gitdir:~/work/.path' work.inc
         git config --global 'includeIf.gitdir:~/other/.path' other.inc
         git config --global core.autocrlf input
         cd app; git config nova.included true; git config core.excludesFile .git/more; echo '*.pem' > .git/more
         touch api.key tls.pem notes",
    );

    host.nova(&format!("{CONTAINER} -d --name fix --repo app {image} sleep 1d"));
    assert_eq!(exec(&host, "ls; git config core.autocrlf"), "b\nlink\nnotes\nsrc\ninput\n");

    host.script("git -C app config core.excludesFile '~/.gitconfig'");
    assert!(host.error(&format!("{CONTAINER} --repo app {image} true")).contains("which is outside it"));

    // Neither refusal keeps the user from their work.
    host.script("nova fetch fix; cd app; git config --unset core.excludesFile; git config include.path '~/missing'");
    host.script("git -C app config includeIf.onbranch:topic.path '~/work.inc'; nova fetch fix");
    assert!(host.error(&format!("{CONTAINER} --repo app {image} true")).contains("would not apply"));

    host.script("git -C app config --unset includeIf.onbranch:topic.path");
    for value in ["../../ignore", ":(optional)~/ignore"] {
        host.script(&format!("git config -f ~/work.inc core.excludesFile '{value}'"));
        host.nova(&format!("{CONTAINER} --rm --repo app {image} test ! -e api.key"));
    }

    host.script("git config -f ~/work.inc core.excludesFile link");
    assert!(host.error(&format!("{CONTAINER} --repo app {image} true")).contains("may have planted"));
}
