# Builds the broker from source, for the architecture of this machine:
#   docker build --tag straum:0.3.0 .
# docs/getting-started/install.md describes the image.

FROM docker.io/library/rust:1.95-bookworm AS build
WORKDIR /source
COPY . .
RUN cargo build --release --locked --package straum

FROM docker.io/library/debian:bookworm-slim
# The certificates are for object storage, and wget is for health checks.
RUN apt-get update \
    && apt-get install --yes --no-install-recommends ca-certificates wget \
    && rm -rf /var/lib/apt/lists/*
RUN --mount=type=bind,source=deploy/image,target=/scripts /scripts/install /
COPY --from=build /source/target/release/straum /usr/local/bin/straum
VOLUME /data
WORKDIR /data
ENTRYPOINT ["/usr/local/bin/entrypoint"]
CMD ["serve"]
