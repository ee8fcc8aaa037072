# The image for docker machines if `image` is not set. It is built without a build context.
ARG BASE=debian:trixie
FROM ${BASE}
# Remove the package's host keys: they would be the same on every machine. Each machine creates its own.
RUN apt-get update \
 && DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends \
    ca-certificates iproute2 openssh-server sudo \
 && rm -rf /var/lib/apt/lists/* /etc/ssh/ssh_host_*
