# Image of one Roster node: `docker build -t roster .`
# Needs BuildKit for the cache mounts (default since Docker 23; set DOCKER_BUILDKIT=1 before that).

ARG RUST_IMAGE=rust:1.100-slim-bookworm
# Contains glibc, libgcc and a non-root user, but no shell. Must be the same Debian release as the image above, because the
# binary is linked against its glibc.
ARG BASE_IMAGE=gcr.io/distroless/cc-debian12:nonroot

FROM ${RUST_IMAGE} AS build
WORKDIR /build
COPY . .
# Downloaded crates and compiled dependencies are stored in BuildKit's caches instead of a layer, so a changed source file
# only rebuilds the workspace's own crates. All builds on a machine share these caches, and cargo compares file times.
# Without `touch`, cargo would reuse the crates of another checkout that was built after these files were changed.
#
# The debug information, which is most of the binary, goes into a separate file, roster.debug. `docker build --target
# symbols --output . .` writes this file to the current directory. If it is next to the binary, backtraces show file
# names and line numbers. Without it, they show only function names.
RUN --mount=type=cache,id=roster-registry,target=/usr/local/cargo/registry \
    --mount=type=cache,id=roster-target,target=/build/target,sharing=locked \
    find . -path ./target -prune -o -name '*.rs' -exec touch {} + \
    && cargo build --profile dist --locked --bin roster \
        --config 'profile.dist.debug="line-tables-only"' --config 'profile.dist.package."*".debug=false' \
    && mkdir -p /image/data /symbols \
    && objcopy --only-keep-debug --compress-debug-sections target/dist/roster /symbols/roster.debug \
    && objcopy --strip-debug --add-gnu-debuglink=/symbols/roster.debug target/dist/roster /image/roster

FROM scratch AS symbols
COPY --from=build /symbols/roster.debug /

FROM ${BASE_IMAGE}
COPY --from=build /image/roster /usr/local/bin/roster
# A new volume inherits the owner of the directory that it is mounted over, so the node can write to it.
COPY --from=build --chown=65532:65532 /image/data /var/lib/roster

# Numeric, because Kubernetes' runAsNonRoot does not accept names.
USER 65532:65532
WORKDIR /var/lib/roster
VOLUME /var/lib/roster

# Nodes listen on loopback by default. To serve other machines, set ROSTER_LISTEN, ROSTER_PEER_LISTEN and ROSTER_CERTS when you
# start the container. compose.yaml and deploy/helm show all settings that a node needs.
#
# Client commands such as `docker exec … roster cluster show` and `kubectl exec … roster token create …` call this node over the admin
# socket in this directory, with full permissions.
ENV ROSTER_DATA_DIR=/var/lib/roster

# HTTP API and peer port
EXPOSE 7400 7500

# Checks only that the process responds, so a node that waits for its cluster counts as healthy. Orchestrators should
# probe /livez and /readyz instead.
HEALTHCHECK --interval=10s --timeout=5s --start-period=30s --retries=3 \
    CMD ["/usr/local/bin/roster", "health", "--live"]

# On SIGTERM, a leader hands over its leadership before the process exits.
STOPSIGNAL SIGTERM
ENTRYPOINT ["/usr/local/bin/roster"]
CMD ["serve"]

ARG VERSION=unknown
ARG REVISION=unknown
LABEL org.opencontainers.image.title="Roster" \
      org.opencontainers.image.description="A replicated service registry: instances, locks, elections, hash rings and shards" \
      org.opencontainers.image.licenses="Apache-2.0" \
      org.opencontainers.image.version="${VERSION}" \
      org.opencontainers.image.revision="${REVISION}"
