# Runs `make nightly`. Each part is a job of its own, because GitHub ends a job after six hours.
name: nightly
on:
  schedule:
    - cron: "17 1 * * *"
  workflow_dispatch:
permissions:
  contents: read
jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 330
    strategy:
      fail-fast: false
      matrix:
        part: [faults, seeds, programs, clusters]
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
          fetch-depth: 0 # `make test-install` clones this checkout.
      - uses: ./.github/actions/prepare
      - run: .github/as-root make nightly PART=${{ matrix.part }} SLACK=4
        timeout-minutes: 300
      - if: always()
        uses: actions/upload-artifact@v7
        with:
          name: ${{ matrix.part }}-${{ github.run_attempt }}
          path: |
            target/**/*.log
            target/*/report.*
            target/fuzz
          retention-days: 14
