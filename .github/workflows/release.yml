# A tag publishes a release. A manual run rehearses it: all jobs run except `publish`.
name: Release
on:
  push:
    tags: ["v*"]
  workflow_dispatch:
permissions:
  contents: read
env:
  REGISTRY: ${{ vars.REGISTRY || 'registry.example.com/team' }}
jobs:
  ci:
    uses: ./.github/workflows/ci.yml

  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    outputs:
      version: ${{ steps.version.outputs.version }}
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - id: version
        run: sed --quiet 's/^version = "\(.*\)"$/version=\1/p' Cargo.toml >>"$GITHUB_OUTPUT"
      - name: Check the registry, and compare the tag with the version and the changelog
        if: github.event_name == 'push'
        run: |
          test "$REGISTRY" != registry.example.com/team
          test "$GITHUB_REF_NAME" = "v$VERSION"
          grep "^## $VERSION - [0-9]" CHANGELOG.md
        env:
          VERSION: ${{ steps.version.outputs.version }}
      - uses: mamba-org/setup-micromamba@d7c9bd84e824b79d2af72a2d4196c7f4300d3476 # v3.0.0
        with:
          init-shell: none
      - run: rustup toolchain install
      - run: cargo xtask test --soak advisories

  images:
    needs: [ci, check]
    strategy:
      matrix:
        include:
          - {architecture: amd64, runner: ubuntu-24.04}
          - {architecture: arm64, runner: ubuntu-24.04-arm}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - run: docker buildx create --use
      - run: xtask/release/build.sh ${{ matrix.architecture }}
      - uses: actions/upload-artifact@bbbca2ddaa5d8feaa63e36b76fdaad77386f024f # v7.0.0
        with:
          name: build-images-${{ matrix.architecture }}
          path: target/artifacts/builds

  client:
    needs: [ci, check]
    strategy:
      fail-fast: false
      matrix:
        include:
          - {platform: linux-amd64, runner: ubuntu-22.04, target: x86_64-unknown-linux-gnu}
          - {platform: linux-arm64, runner: ubuntu-22.04-arm, target: aarch64-unknown-linux-gnu}
          - {platform: darwin-amd64, runner: macos-15-intel, target: x86_64-apple-darwin}
          - {platform: darwin-arm64, runner: macos-15, target: aarch64-apple-darwin}
          - {platform: windows-amd64, runner: windows-2025, target: x86_64-pc-windows-msvc, suffix: .exe}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - run: rustup toolchain install
      - name: Build, test and pack the client
        shell: bash
        run: |
          cargo test --release --locked --package kubectl-slimfaas --target "$TARGET"
          tar -czf "$ARCHIVE" LICENSE -C "target/$TARGET/release" "kubectl-slimfaas$SUFFIX"
        env:
          ARCHIVE: kubectl-slimfaas-${{ needs.check.outputs.version }}-${{ matrix.platform }}.tar.gz
          SUFFIX: ${{ matrix.suffix }}
          TARGET: ${{ matrix.target }}
          # Replaces the flags of .cargo/config.toml. Windows lacks the C runtime, and gives the main thread only 1 MiB of stack.
          RUSTFLAGS: ${{ runner.os == 'Windows' && '-Ctarget-feature=+crt-static -Clink-arg=/STACK:8388608' || '-Cstrip=symbols' }}
          MSYS2_ENV_CONV_EXCL: RUSTFLAGS
      - uses: actions/upload-artifact@bbbca2ddaa5d8feaa63e36b76fdaad77386f024f # v7.0.0
        with:
          name: build-client-${{ matrix.platform }}
          path: kubectl-slimfaas-*.tar.gz

  # A client that fails is left out of the release.
  package:
    needs: [images, client]
    if: ${{ !cancelled() && needs.images.result == 'success' }}
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@d7c9bd84e824b79d2af72a2d4196c7f4300d3476 # v3.0.0
        with:
          init-shell: none
          environment-file: xtask/release/environment.yml
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          pattern: build-*
          merge-multiple: true
          path: target/artifacts/builds
      - run: micromamba run --name slimfaas-release xtask/release/package.sh "$REGISTRY"
      - uses: actions/upload-artifact@bbbca2ddaa5d8feaa63e36b76fdaad77386f024f # v7.0.0
        with:
          name: release
          path: target/artifacts/release

  # The only job with credentials. It compiles nothing.
  publish:
    needs: package
    if: ${{ !cancelled() && needs.package.result == 'success' && github.event_name == 'push' }}
    environment: release
    permissions:
      attestations: write
      contents: write
      id-token: write
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@d7c9bd84e824b79d2af72a2d4196c7f4300d3476 # v3.0.0
        with:
          init-shell: none
          environment-file: xtask/release/environment.yml
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          name: release
          path: target/artifacts/release
      - name: Attest the images
        uses: actions/attest@1e69f48acb82d1966a394da916b4c1698aa569d6 # v4.2.2
        with:
          subject-checksums: target/artifacts/release/images/digests
      - name: Attest the files
        uses: actions/attest@1e69f48acb82d1966a394da916b4c1698aa569d6 # v4.2.2
        with:
          subject-checksums: target/artifacts/release/files/SHA256SUMS
      - run: docker login "${REGISTRY%%/*}" --username "$REGISTRY_USER" --password-stdin <<<"$REGISTRY_TOKEN"
        env:
          REGISTRY_USER: ${{ vars.REGISTRY_USER }}
          REGISTRY_TOKEN: ${{ secrets.REGISTRY_TOKEN }}
      - run: micromamba run --name slimfaas-release xtask/release/push.sh "$REGISTRY"
      - run: gh release create "$GITHUB_REF_NAME" --verify-tag --notes-file CHANGELOG.md target/artifacts/release/files/*
        env:
          GH_TOKEN: ${{ github.token }}
