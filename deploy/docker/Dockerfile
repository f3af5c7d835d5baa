# The gateway, the node agent, the Kafka connector and the example function, without a shell and, but for the agent, without root.
# From the repository's root (`cargo xtask image` makes the same images without Docker):
#   docker build --file deploy/docker/Dockerfile --target slimfaas --tag slimfaas .
#   docker build --file deploy/docker/Dockerfile --target slimfaas-agent --tag slimfaas-agent .
#   docker build --file deploy/docker/Dockerfile --target slimfaas-kafka --tag slimfaas-kafka .
#   docker build --file deploy/docker/Dockerfile --target slimfaas-example --tag slimfaas-example .
# Only `cargo xtask release` adds profile-guided optimization, which takes 40 minutes on two cores.
FROM rust:1.95-slim-bookworm AS build
WORKDIR /source
COPY . .
ENV RUSTFLAGS=""
RUN cargo build --profile release --locked --package slimfaas-gateway --bin slimfaas \
    && strip --strip-debug target/release/slimfaas

FROM rust:1.95-slim-bookworm AS build-agent
WORKDIR /source
COPY . .
ENV RUSTFLAGS=""
RUN cargo build --profile release --locked --package slimfaas-agent \
    && strip --strip-debug target/release/slimfaas-agent

# The connector needs Kafka's client, which is C and uses OpenSSL. It links its own libcurl for OAuth, but only if
# its configure script finds the system's.
FROM rust:1.95-slim-bookworm AS build-kafka
RUN apt-get update && apt-get install --yes --no-install-recommends g++ libcurl4-openssl-dev libssl-dev make pkg-config
WORKDIR /source
COPY . .
ENV RUSTFLAGS=""
RUN cargo build --profile release --locked --package slimfaas-kafka \
    && strip --strip-debug target/release/slimfaas-kafka

# The eBPF programs need a compiler of their own, which Debian has.
FROM rust:1.95-slim-bookworm AS programs
RUN apt-get update && apt-get install --yes --no-install-recommends rustc-web libstd-rust-web-dev-bpf llvm-22-dev \
    libpolly-22-dev libzstd-dev zlib1g-dev g++
WORKDIR /source
COPY . .
RUN SLIMFAAS_TOOLS=/tools cargo xtask build-ebpf --no-verify

# Runs as root: other users would need ambient capabilities, which Kubernetes cannot grant.
FROM gcr.io/distroless/cc-debian12 AS slimfaas-agent
COPY --from=build-agent /source/target/release/slimfaas-agent /usr/bin/slimfaas-agent
COPY --from=programs /source/target/kernel-programs/slimfaas-programs.o /usr/bin/slimfaas-programs.o
LABEL org.opencontainers.image.title="SlimFaas node agent" org.opencontainers.image.licenses="MIT"
ENTRYPOINT ["/usr/bin/slimfaas-agent"]
CMD ["run"]

FROM gcr.io/distroless/cc-debian12:nonroot AS slimfaas-kafka
COPY --from=build-kafka /source/target/release/slimfaas-kafka /usr/bin/slimfaas-kafka
LABEL org.opencontainers.image.title="SlimFaas Kafka connector" org.opencontainers.image.licenses="MIT"
# OpenSSL looks for the certificates of an OAuth endpoint in a directory of its own otherwise.
ENV SSL_CERT_FILE=/etc/ssl/certs/ca-certificates.crt
EXPOSE 9090
ENTRYPOINT ["/usr/bin/slimfaas-kafka"]

FROM gcr.io/distroless/cc-debian12:nonroot AS slimfaas-example
COPY --from=build /source/target/release/slimfaas /usr/bin/slimfaas
LABEL org.opencontainers.image.title="SlimFaas example function" org.opencontainers.image.licenses="MIT"
EXPOSE 8080
ENTRYPOINT ["/usr/bin/slimfaas", "example-function"]

# The last stage is the default target.
FROM gcr.io/distroless/cc-debian12:nonroot AS slimfaas
COPY --from=build /source/target/release/slimfaas /usr/bin/slimfaas
LABEL org.opencontainers.image.title="SlimFaas" org.opencontainers.image.licenses="MIT"
EXPOSE 5000
ENTRYPOINT ["/usr/bin/slimfaas"]
CMD ["gateway"]
