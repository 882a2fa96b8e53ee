name: Prepare the container
description: Provides what .ci/run needs in a privileged rust:bookworm container. xtask installs the other tools.

runs:
  using: composite
  steps:
    - uses: actions/setup-go@v5
      with:
        go-version: stable
        cache: false
    - uses: actions/setup-node@v4
      with:
        node-version: 20
    - uses: mamba-org/setup-micromamba@v2
      with:
        init-shell: none
    - shell: bash
      run: |
        rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component clippy,rustfmt
        # The checkout belongs to the runner's user.
        git config --system --add safe.directory "$GITHUB_WORKSPACE"
        # The container shares Ubuntu's kernel, and tests create user namespaces as other users.
        echo 0 > /proc/sys/kernel/apparmor_restrict_unprivileged_userns
