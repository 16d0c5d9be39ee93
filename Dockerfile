# `docker build -t kodiak .` compiles Kodiak. `make image` passes BINARY=prebuilt, and a context that holds the binary.
ARG BASE=debian:bookworm-slim
ARG RUST=rust:1.100-bookworm
ARG BINARY=compiled

FROM ${RUST} AS compiled
ARG KODIAK_COMMIT=""
ARG TARGETPLATFORM
WORKDIR /src
COPY . .
# Podman 4.3 empties the whole stage after a mount at the default cache directory, /root/.cache/kodiak.
ENV KODIAK_CACHE=/cache CARGO_TARGET_DIR=/build
# RocksDB and the dependencies are cached between builds. Cargo detects changes by file times, which say nothing about
# another checkout's build, so Kodiak's own crates are always compiled. scripts/jobs fits the build to the memory.
RUN --mount=type=cache,id=kodiak-rocksdb-${TARGETPLATFORM},target=/cache,sharing=locked \
    --mount=type=cache,id=kodiak-registry,target=/usr/local/cargo/registry,sharing=locked \
    --mount=type=cache,id=kodiak-target-${TARGETPLATFORM},target=/build,sharing=locked \
    find . -type f -exec touch {} + && make standalone && cp -R /build/standalone /out

FROM scratch AS prebuilt
COPY . /out

# Podman 4.3 ignores the default of an ARG when it decides which stages to build.
FROM ${BINARY:-compiled} AS binary

# The image gets only the binary, its libraries, CA certificates, and BusyBox for `exec` and `kubectl cp`.
FROM ${BASE} AS files
RUN dpkg -s busybox ca-certificates >/dev/null 2>&1 || \
    { apt-get update && apt-get install -y --no-install-recommends busybox ca-certificates; }
COPY --from=binary /out /out
RUN set -eu; \
    install -D -t /image/bin /out/kodiak /bin/busybox; \
    for name in $(busybox --list | grep -vx busybox); do ln -s busybox "/image/bin/$name"; done; \
    cp -L --parents -t /image /etc/ssl/certs/ca-certificates.crt \
        $({ ldd /out/kodiak; ldd /bin/busybox; } | grep -o '/[^ ]*' | sort -u); \
    for name in libc6 libgcc-s1 libstdc++6 busybox ca-certificates; do \
        install -D -m 644 "/usr/share/doc/$name/copyright" "/image/licenses/$name"; \
    done; \
    cp /out/LICENSE /out/third-party-licenses /image/licenses; \
    echo 'kodiak:x:10001:10001::/data:/bin/sh' >/image/etc/passwd; \
    echo 'kodiak:x:10001:' >/image/etc/group; \
    install -d -m 1777 /image/tmp; \
    install -d -m 770 /volume/data; \
    /out/kodiak version

FROM scratch
COPY --from=files /image /
COPY --from=files --chown=10001:0 /volume /
LABEL org.opencontainers.image.title=Kodiak org.opencontainers.image.licenses=Apache-2.0
ENV KODIAK_CONTAINER=1 KODIAK_DATA=/data PATH=/bin
USER 10001:10001
VOLUME /data
# S3 and Swift, and the dashboard
EXPOSE 9000 9001
HEALTHCHECK --interval=5s --timeout=10s --start-period=5m CMD ["kodiak", "health"]
ENTRYPOINT ["kodiak"]
CMD ["up"]
