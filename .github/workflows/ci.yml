# Runs .ci/run for each change. It needs no secret, so it also runs for pull requests from forks.
name: ci
on:
  pull_request:
  push:
    branches: [main]
  workflow_call:
permissions:
  contents: read
concurrency:
  group: ci-${{ github.event.pull_request.number || github.run_id }}
  cancel-in-progress: true
jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    env:
      # Not the test machines' file systems: a cache loses the owners of files.
      CACHED: |
        ~/.cargo/registry
        ~/.cache/ursa/ci/target/debug
        ~/.cache/ursa/tools
        ~/.cache/ursa/test-bed/clusters/bin
        ~/.cache/ursa/test-bed/clusters/built
        ~/.cache/ursa/test-bed/clusters/images
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: ./.github/actions/prepare
      - id: cache
        uses: actions/cache/restore@v5
        with:
          path: ${{ env.CACHED }}
          key: ubuntu-24.04-${{ hashFiles('.github/rust-version', 'Cargo.*', '.ci/tools', 'deploy/test-bed/clusters/build*', 'deploy/images/image.py') }}
          # main starts anew when the key changes, so that the cache does not grow.
          restore-keys: ${{ github.event_name == 'pull_request' && 'ubuntu-24.04-' || '' }}
      - run: .github/as-root .ci/run
      - if: github.ref == 'refs/heads/main' && steps.cache.outputs.cache-hit != 'true'
        uses: actions/cache/save@v5
        with:
          path: ${{ env.CACHED }}
          key: ${{ steps.cache.outputs.cache-primary-key }}
      - if: always()
        uses: actions/upload-artifact@v7
        with:
          name: logs-${{ github.run_attempt }}
          path: target/ci
          retention-days: 14

  macos:
    runs-on: macos-15
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - name: Install the pinned compiler
        run: |
          rustup toolchain install "$(cat .github/rust-version)" --no-self-update --profile minimal
          echo "RUSTUP_TOOLCHAIN=$(cat .github/rust-version)" >>"$GITHUB_ENV"
      - run: cargo run --locked -p ursactl -- explain meshtimeout
      - run: make test-quick
