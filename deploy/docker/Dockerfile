# check=skip=RedundantTargetPlatform

# The images of the gateway, the node agent, the Kafka connector and the example function. They have no shell, and only the agent runs as root.
# Build them from the repository's root, with Docker 23 or later and its buildx plugin, or with buildah. They share one compilation:
#
#   docker build --file deploy/docker/Dockerfile --target slimfaas --tag slimfaas .
#   docker build --file deploy/docker/Dockerfile --target slimfaas-agent --tag slimfaas-agent .
#   docker build --file deploy/docker/Dockerfile --target slimfaas-kafka --tag slimfaas-kafka .
#   docker build --file deploy/docker/Dockerfile --target slimfaas-example --tag slimfaas-example .
#
# `--platform linux/amd64` or `--platform linux/arm64` selects the architecture. The build cross-compiles, and needs no emulator.
# For that, Debian 12's buildah also needs the machine's own platform, as in `--build-arg BUILDPLATFORM=linux/amd64`.
#
# Releases add `--build-arg PROFILE=dist` for full link-time optimization, which takes much longer.

FROM --platform=$BUILDPLATFORM rust:1.100.1-slim-bookworm AS toolchain
# The cache mount at /cache keeps downloaded and compiled dependencies between builds.
ENV CARGO_HOME=/cache/cargo CARGO_TARGET_DIR=/cache/target
# Replaces the flags of .cargo/config.toml, which only tests need.
ENV RUSTFLAGS=""
WORKDIR /source

FROM --platform=$BUILDPLATFORM toolchain AS binaries
ARG TARGETARCH

# The Kafka connector contains librdkafka, which needs OpenSSL. It links its own libcurl for OAuth, but only if its
# configure script finds the system's.
RUN dpkg --add-architecture $TARGETARCH \
    && apt-get update \
    && apt-get install --yes --no-install-recommends crossbuild-essential-$TARGETARCH pkg-config \
        libcurl4-openssl-dev:$TARGETARCH libssl-dev:$TARGETARCH \
    && rustup target add $(dpkg-architecture --host-arch $TARGETARCH --query DEB_HOST_GNU_CPU)-unknown-linux-gnu

ENV CARGO_TARGET_X86_64_UNKNOWN_LINUX_GNU_LINKER=x86_64-linux-gnu-gcc
ENV CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=aarch64-linux-gnu-gcc

ARG PROFILE=release
# Only profilers need the line tables of that profile.
ENV CARGO_PROFILE_DIST_DEBUG=false

# cargo-auditable records each binary's crates in it, where scanners and the SBOM find them. The base images list their
# Debian packages.
#
# One command builds all binaries, so that each dependency is compiled once. Cargo compares modification times, and
# without `touch` it could take the cached build of another checkout for a build of this one.
COPY . .
RUN --mount=type=cache,id=slimfaas,target=/cache,sharing=locked \
    cpu=$(dpkg-architecture --host-arch $TARGETARCH --query DEB_HOST_GNU_CPU) \
    && cargo install --locked --debug cargo-auditable@0.7.7 \
    && export CC=$cpu-linux-gnu-gcc CXX=$cpu-linux-gnu-g++ HOST_CC=gcc HOST_CXX=g++ \
    && export PKG_CONFIG_ALLOW_CROSS=1 PKG_CONFIG_LIBDIR=/usr/lib/$cpu-linux-gnu/pkgconfig \
    && find slimfaas-gateway slimfaas-ebpf -type f -exec touch {} + \
    && cargo auditable build --profile $PROFILE --locked --target $cpu-unknown-linux-gnu \
        --package slimfaas-gateway --package slimfaas-agent --package slimfaas-kafka \
    && mkdir /out /out/store \
    && cd /cache/target/$cpu-unknown-linux-gnu/$PROFILE \
    && cp slimfaas slimfaas-agent slimfaas-kafka /out

# The eBPF programs are the same for both architectures.
FROM --platform=$BUILDPLATFORM toolchain AS programs
ENV SLIMFAAS_TOOLS=/cache/tools

COPY . .
RUN --mount=type=cache,id=slimfaas,target=/cache,sharing=locked \
    find xtask slimfaas-ebpf -type f -exec touch {} + \
    && cargo xtask build-ebpf --no-verify \
    && mkdir /out \
    && cd /cache/target/kernel-programs \
    && cp slimfaas-programs.o /out

# Each image names its platform, because Debian 12's buildah would otherwise take the base image for this machine.

# Runs as root: other users would need ambient capabilities, which Kubernetes cannot grant.
FROM --platform=$TARGETPLATFORM gcr.io/distroless/cc-debian12 AS slimfaas-agent
COPY --from=binaries /out/slimfaas-agent /usr/bin/slimfaas-agent
COPY --from=programs /out/slimfaas-programs.o /usr/bin/slimfaas-programs.o
LABEL org.opencontainers.image.title="SlimFaas node agent" org.opencontainers.image.licenses="MIT"
ENTRYPOINT ["/usr/bin/slimfaas-agent"]
CMD ["run"]

FROM --platform=$TARGETPLATFORM gcr.io/distroless/cc-debian12:nonroot AS slimfaas-kafka
COPY --from=binaries /out/slimfaas-kafka /usr/bin/slimfaas-kafka
LABEL org.opencontainers.image.title="SlimFaas Kafka connector" org.opencontainers.image.licenses="MIT"
# OpenSSL looks for the certificates of an OAuth endpoint in a directory of its own otherwise.
ENV SSL_CERT_FILE=/etc/ssl/certs/ca-certificates.crt
EXPOSE 9090
ENTRYPOINT ["/usr/bin/slimfaas-kafka"]

FROM --platform=$TARGETPLATFORM gcr.io/distroless/cc-debian12:nonroot AS slimfaas-example
COPY --from=binaries /out/slimfaas /usr/bin/slimfaas
LABEL org.opencontainers.image.title="SlimFaas example function" org.opencontainers.image.licenses="MIT"
EXPOSE 8080
ENTRYPOINT ["/usr/bin/slimfaas", "example-function"]

# The last stage is the default target.
FROM --platform=$TARGETPLATFORM gcr.io/distroless/cc-debian12:nonroot AS slimfaas
COPY --from=binaries /out/slimfaas /usr/bin/slimfaas
# The store's default directory, so that a gateway starts without a volume.
COPY --from=binaries --chown=65532:65532 /out/store /var/lib/slimfaas
LABEL org.opencontainers.image.title="SlimFaas" org.opencontainers.image.licenses="MIT"
EXPOSE 5000
ENTRYPOINT ["/usr/bin/slimfaas"]
CMD ["gateway"]
