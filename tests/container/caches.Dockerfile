# Fills the Dockerfile's cache mounts with this machine's crates, and with what it has already compiled.
FROM localhost/debian
ARG TARGETPLATFORM
ARG ROCKSDB
RUN --mount=type=cache,id=kodiak-rocksdb-${TARGETPLATFORM},target=/rocksdb \
    --mount=type=cache,id=kodiak-registry,target=/registry \
    --mount=type=cache,id=kodiak-target-${TARGETPLATFORM},target=/target \
    set -eu; \
    cp -auT /host/rocksdb "/rocksdb/$ROCKSDB"; \
    cp -auT /host/registry /registry; \
    if [ -d /host/target/release ] && [ ! -d /target/release ]; then \
        tar -C /host/target --format=posix --exclude='*kodiak*' -c release | tar -C /target -x; \
    fi
