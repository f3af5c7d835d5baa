# Runs as root on the project's own machine, so only for commits that a maintainer has read.
name: Presubmit
on:
  push:
    branches: [main]
  workflow_dispatch:
    inputs:
      commit:
        description: Full hash of the reviewed commit
        required: true
permissions:
  contents: read
jobs:
  presubmit:
    runs-on: [self-hosted, linux]
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
          ref: ${{ inputs.commit }}
      - run: .ci/run
