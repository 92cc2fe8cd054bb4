# Runs `make nightly`. Each part is a job of its own, because GitHub ends a job after six hours.
name: nightly
on:
  schedule:
    - cron: "17 1 * * 1-6"
    - cron: "17 1 * * 0" # On Sundays, the part `weekly` runs too.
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
        part: [programs, clusters, faults, seeds, weekly]
        exclude:
          - part: ${{ github.event.schedule == '17 1 * * 1-6' && 'weekly' || 'none' }}
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
          fetch-depth: 0 # `make test-install` clones this checkout.
      - uses: ./.github/actions/prepare
      # The runners have no Kuma, SPIRE or etcd. The targets that need them are skipped.
      - run: |
          .github/as-root env SLACK=4 .ci/nightly run ${{ matrix.part }} || { [ $? = 3 ] && echo "::warning::Some targets were skipped"; }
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
