name: Release
on:
  push:
    tags: ["v*"]
permissions:
  contents: write
jobs:
  # A maintainer pushes the images, and then publishes the draft (CONTRIBUTING.md).
  draft:
    runs-on: [self-hosted, linux]
    timeout-minutes: 120
    env:
      REGISTRY: ${{ vars.REGISTRY }}
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: cargo xtask tools
      - run: cargo xtask release ${REGISTRY:+--registry "$REGISTRY"}
      - run: gh release create "$GITHUB_REF_NAME" --draft --notes-file CHANGELOG.md target/artifacts/*
        env:
          GH_TOKEN: ${{ github.token }}
