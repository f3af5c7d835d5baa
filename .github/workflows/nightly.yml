name: Nightly
on:
  schedule:
    - cron: "17 22 * * *"
  workflow_dispatch:
permissions:
  contents: read
jobs:
  # The runner remembers which parts have passed, so a second attempt repeats only the others.
  all:
    runs-on: [self-hosted, linux]
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@v4
      - run: .ci/run --all
