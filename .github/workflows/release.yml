# At a tag such as v0.1.0: runs `make release`, pushes the images, and publishes the files. docs/develop/release.md says how to make a release.
name: release
on:
  push:
    tags: ["v*"]
permissions:
  contents: write
  packages: write
jobs:
  release:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Compare the tag with Cargo.toml
        run: |
          version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -1)
          [ "$GITHUB_REF_NAME" = "v$version" ] || { echo "Cargo.toml has the version $version, so the tag must be v$version"; exit 1; }
          echo "PREFIX=ghcr.io/${GITHUB_REPOSITORY_OWNER,,}/" >>"$GITHUB_ENV"
      # Debian 12 has no package of a Go that is new enough.
      - uses: actions/setup-go@v5
        with:
          go-version: stable
          cache: false
      - name: Build and check
        run: |
          docker run --rm --init --env PREFIX --volume "$PWD:/ursa" --volume "$(go env GOROOT):/usr/local/go:ro" --workdir /ursa rust:1-bookworm \
            sh -c 'git config --global safe.directory /ursa && .ci/prerequisites release --install && make release'
      - name: Publish
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          echo "$GH_TOKEN" | sudo buildah login --username "$GITHUB_ACTOR" --password-stdin ghcr.io
          sudo deploy/release/publish.sh target/release-files "$PREFIX"
          gh release create "$GITHUB_REF_NAME" --verify-tag --generate-notes target/release-files/*
