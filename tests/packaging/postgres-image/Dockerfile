# A stand-in for the image `postgres`, with the two variables that deploy/compose.yaml sets.
FROM docker.io/library/debian:bookworm-slim
RUN apt-get update && apt-get install --yes --no-install-recommends postgresql
COPY entrypoint /entrypoint
USER postgres
STOPSIGNAL SIGINT
ENTRYPOINT ["/entrypoint"]
