name: Nightly
on:
  schedule:
    - cron: "17 22 * * *"
  workflow_dispatch:
permissions:
  contents: read
jobs:
  # The runner's image has Docker, kind, kubectl and Helm.
  quick-start:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - run: rustup toolchain install
      - run: cargo test --locked --test kind -- --ignored --nocapture
      - if: failure()
        run: kind export logs "$RUNNER_TEMP/logs"
      - if: failure()
        uses: actions/upload-artifact@bbbca2ddaa5d8feaa63e36b76fdaad77386f024f # v7.0.0
        with:
          name: kind-logs
          path: ${{ runner.temp }}/logs
  # The runner remembers which parts have passed, so a second attempt repeats only the others.
  all:
    runs-on: [self-hosted, linux]
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - run: .ci/run --all
