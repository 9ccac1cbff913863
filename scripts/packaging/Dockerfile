# An image with the broker only: no shell and no packages. Build it from the root of the sources:
#
#     docker build -f scripts/packaging/Dockerfile -t trunkline .
#
# The default seccomp profiles of most runtimes forbid io_uring. docs/containers.md
# explains how to make one that allows it:
#
#     docker run -p 4222:4222 --security-opt seccomp=io_uring.json --ulimit memlock=-1 --ulimit nofile=1048576 \
#         --stop-signal USR2 --stop-timeout 150 trunkline
#
# The last two options close clients one by one. Without them, `docker stop` closes all connections
# at once, as with nats-server's image. Arguments after the image's name are nats-server's flags,
# and replace the configuration file of the image.

FROM rust:1.95-bookworm AS build
WORKDIR /source
COPY . .
# The image contains the program, licence notices, its libraries, certificate authorities (for
# clients' certificates, and for `trunkline top` over TLS), and time zones for the log. Without
# nsswitch.conf, Debian's C library would ignore /etc/hosts. The link is for scripts that use the
# name in nats-server's images.
RUN --mount=type=cache,target=/usr/local/cargo/registry \
    --mount=type=cache,target=/source/target \
    set -eux; \
    cargo build --release --locked --bin trunkline; \
    mkdir -p /image/etc/ssl/certs /image/usr/local/bin /image/usr/share/zoneinfo; \
    install -D --strip target/release/trunkline /image/usr/bin/trunkline; \
    ln -s /usr/bin/trunkline /image/usr/local/bin/nats-server; \
    ldd target/release/trunkline | grep -o '/[^ ]*' | xargs cp --dereference --parents --target-directory=/image; \
    cp /etc/ssl/certs/ca-certificates.crt /image/etc/ssl/certs/; \
    cp -r /usr/share/zoneinfo/. /image/usr/share/zoneinfo/; \
    rm -rf /image/usr/share/zoneinfo/posix /image/usr/share/zoneinfo/right; \
    echo 'hosts: files dns' > /image/etc/nsswitch.conf; \
    scripts/packaging/notices /image/usr/share/doc/trunkline/third-party-notices; \
    install -D --mode=644 scripts/packaging/image.conf /image/etc/nats/nats-server.conf

FROM scratch
ENV PATH=/usr/local/bin:/usr/bin
COPY --from=build /image /
# By its number, so that `runAsNonRoot` can tell.
USER 65532:65532
# Ports for clients, and for monitoring over HTTP. There is no HEALTHCHECK, because the image has no
# program for it. Check /healthz from outside.
EXPOSE 4222 8222
ENTRYPOINT ["/usr/bin/trunkline"]
CMD ["-c", "/etc/nats/nats-server.conf"]
