# At a tag such as v1.2.3: tests, builds, signs and publishes a release. docs/develop/release.md says how to make one.
name: release
on:
  push:
    tags: ["v*"]
  # A rehearsal, which publishes nothing.
  workflow_dispatch:
permissions:
  contents: read
jobs:
  test:
    uses: ./.github/workflows/ci.yml

  # Targets of .ci/nightly-targets.txt that protect an upgrade. A skipped one fails too, so none may need Kuma, SPIRE or etcd.
  long:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    strategy:
      fail-fast: false
      matrix:
        target: [advisories, upgrade-machines, upgrade-clusters, older, first-hour, chaos]
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
          fetch-depth: 0 # The upgrade tests build the last release from its commit.
      - uses: ./.github/actions/prepare
      - run: .github/as-root env SLACK=4 .ci/nightly run ${{ matrix.target }}
      - if: always()
        uses: actions/upload-artifact@v7
        with:
          name: logs-${{ matrix.target }}-${{ github.run_attempt }}
          path: |
            target/**/*.log
            target/*/report.*
          retention-days: 14

  # The build runs the code of dependencies, so it may neither sign nor publish. It uses no cache.
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    outputs:
      version: ${{ steps.names.outputs.version }}
      prefix: ${{ steps.names.outputs.prefix }}
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - name: Compare the tag with Cargo.toml
        id: names
        run: |
          version=$(deploy/version.sh)
          [[ $GITHUB_REF_TYPE != tag || $GITHUB_REF_NAME == "v$version" ]] || { echo "Cargo.toml has the version $version, so the tag must be v$version"; exit 1; }
          printf '%s\n' "version=$version" "prefix=ghcr.io/${GITHUB_REPOSITORY_OWNER,,}/" >>"$GITHUB_OUTPUT"
      - uses: ./.github/actions/prepare
      # The container gets the runner's Go, because Debian 12 has no package that is new enough.
      - name: Build and check
        env:
          PREFIX: ${{ steps.names.outputs.prefix }}
        run: |
          docker run --rm --init --env PREFIX --env RUSTUP_TOOLCHAIN --volume "$PWD:/ursa" --volume "$(go env GOROOT):/usr/local/go:ro" \
            --workdir /ursa "rust:$RUSTUP_TOOLCHAIN-bookworm" \
            sh -c 'git config --global safe.directory /ursa && .ci/prerequisites release --install && make release'
      - uses: actions/upload-artifact@v7
        with:
          name: release-files
          path: target/release-files
          if-no-files-found: error
          overwrite: true
          retention-days: 7

  macos:
    needs: build
    runs-on: macos-15
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - name: Install the pinned compiler
        run: |
          rustup toolchain install "$(cat .github/rust-version)" --no-self-update --profile minimal --target x86_64-apple-darwin
          echo "RUSTUP_TOOLCHAIN=$(cat .github/rust-version)" >>"$GITHUB_ENV"
      - name: Build ursactl for both processors
        env:
          FILE: ursactl_${{ needs.build.outputs.version }}_macos
          URSACTL_DEFAULT_REGISTRY: ${{ needs.build.outputs.prefix }}
          CARGO_PROFILE_RELEASE_DEBUG: "false"
        run: |
          URSA_COMMIT=${GITHUB_SHA:0:12} cargo build --locked --release -p ursactl --target aarch64-apple-darwin --target x86_64-apple-darwin
          lipo -create -output "$FILE" target/*-apple-darwin/release/ursactl
          "./$FILE" --version
      - uses: actions/upload-artifact@v7
        with:
          name: release-macos
          path: ursactl_*_macos
          if-no-files-found: error
          overwrite: true
          retention-days: 7

  publish:
    if: github.event_name == 'push'
    needs: [test, long, build, macos]
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      attestations: write
      contents: write
      id-token: write
      packages: write
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v8
        with:
          pattern: release-*
          merge-multiple: true
          path: files
      - run: sha256sum ursactl_*_macos >>SHA256SUMS
        working-directory: files
      - name: Sign all files
        uses: actions/attest@v4
        with:
          subject-path: files/*
      - name: Sign the files for amd64 with their bill of materials
        uses: actions/attest@v4
        with:
          subject-path: |
            files/*amd64*
            files/*.x86_64.rpm
          sbom-path: files/ursa-sbom_${{ needs.build.outputs.version }}_linux_amd64.cdx.json
      - name: Sign the files for arm64 with their bill of materials
        uses: actions/attest@v4
        with:
          subject-path: |
            files/*arm64*
            files/*.aarch64.rpm
          sbom-path: files/ursa-sbom_${{ needs.build.outputs.version }}_linux_arm64.cdx.json
      - name: Publish
        env:
          GH_TOKEN: ${{ github.token }}
          PREFIX: ${{ needs.build.outputs.prefix }}
        run: |
          echo "$GH_TOKEN" | sudo buildah login --username "$GITHUB_ACTOR" --password-stdin ghcr.io
          sudo deploy/release/publish.sh files "$PREFIX"
          gh release create "$GITHUB_REF_NAME" --verify-tag files/* \
            --notes "The [changelog]($GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_REF_NAME/CHANGELOG.md) says what you gain, and what you must do."
