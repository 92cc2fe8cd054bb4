name: prepare
description: Prepares an Ubuntu runner for the tests, with disk space, kernel settings, the compilers, Python, Node.js and micromamba.
runs:
  using: composite
  steps:
    - name: Free disk space
      shell: bash
      run: sudo rm -rf /usr/local/lib/android /usr/local/.ghcup /usr/share/dotnet /usr/share/swift /opt/hostedtoolcache/CodeQL
    - name: Allow the test beds
      shell: bash
      run: |
        sudo swapoff --all # The kubelet refuses swap.
        sudo modprobe --all br_netfilter overlay
        sudo sysctl --write kernel.apparmor_restrict_unprivileged_userns=0 fs.inotify.max_user_instances=1024
        # Root works in the runner's folders, also from within a user namespace.
        chmod o+x "$HOME"
        git config --global --add safe.directory '*'
        # Fail here, because .ci/run would skip the test beds and pass.
        deploy/test-bed/possible.sh clusters
    - name: Install the pinned compiler
      shell: bash
      run: |
        rustup toolchain install "$(cat .github/rust-version)" --no-self-update --profile minimal --component rustfmt,clippy
        echo "RUSTUP_TOOLCHAIN=$(cat .github/rust-version)" >>"$GITHUB_ENV"
    - uses: actions/setup-go@v6
      with:
        go-version-file: deploy/vm/nfpm/go.mod
        cache: false
    - uses: actions/setup-python@v6
      with:
        python-version-file: .python-version
    - uses: actions/setup-node@v6
      with:
        node-version-file: deploy/test-bed/edge/package.json
    - uses: actions/setup-java@v5
      with:
        distribution: temurin
        java-version: 25
    - name: Choose a C compiler that knows C23
      shell: bash
      run: sudo update-alternatives --install /usr/bin/cc cc /usr/bin/gcc-14 100
    - uses: mamba-org/setup-micromamba@d7c9bd84e824b79d2af72a2d4196c7f4300d3476 # v3.0.0
      with:
        init-shell: none
        post-cleanup: none
