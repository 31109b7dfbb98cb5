# An image with dkv and dkvctl. Build it from the repository root:
#   docker build -f compose/Dockerfile -t dkv .
# Any Debian-based image with Python 3.15 as python3 works as the base. Dependencies are installed
# at the versions pinned in requirements/runtime.txt.
# BuildKit is not required. The image has no init process, so run it with --init.
ARG BASE_IMAGE=python:3.15.1-slim-bookworm

FROM ${BASE_IMAGE} AS build
ARG PIP_INDEX_URL=https://pypi.org/simple
# Install the dependencies in a layer of their own, because they rarely change.
COPY requirements/runtime.txt requirements/build.txt /src/
# Pin the build backends too. pip 25.3 and newer need PIP_BUILD_CONSTRAINT for this.
ENV PIP_CONSTRAINT=/src/build.txt PIP_BUILD_CONSTRAINT=/src/build.txt
RUN python3 -m venv /opt/dkv \
    && /opt/dkv/bin/pip install --no-cache-dir --index-url "$PIP_INDEX_URL" -r /src/runtime.txt
COPY pyproject.toml README.md LICENSE /src/
COPY dkv /src/dkv
COPY actors /src/actors
COPY services /src/services
COPY cli /src/cli
# Use hash-based .pyc files, because storing a layer can shift source timestamps by a second.
RUN /opt/dkv/bin/pip install --no-cache-dir --index-url "$PIP_INDEX_URL" --no-deps /src \
    && /opt/dkv/bin/pip uninstall --yes --quiet setuptools pip \
    && python3 -m compileall -q -f --invalidation-mode checked-hash /opt/dkv/lib \
    && /opt/dkv/bin/python -c 'import dkv_actors.runtime.process.node, dkv_services.etcd.main, obstore, pyrage' \
    && /opt/dkv/bin/dkv --version

FROM ${BASE_IMAGE}
LABEL org.opencontainers.image.title="dkv" \
      org.opencontainers.image.description="A replicated key-value store" \
      org.opencontainers.image.licenses="MIT"
# The backup agent verifies an object store's TLS certificate with the system's CA certificates.
RUN test -s /etc/ssl/certs/ca-certificates.crt \
    || { apt-get update && apt-get install --yes --no-install-recommends ca-certificates \
        && rm -rf /var/lib/apt/lists; }
# Python images may omit the standard library's bytecode. With a read-only root file system,
# every start would then recompile the library.
RUN python3 -m compileall -q -x '/(test|tests|idlelib|tkinter|turtledemo)/' \
    "$(python3 -c "import sysconfig; print(sysconfig.get_path('stdlib'))")"
COPY --from=build /opt/dkv /opt/dkv
COPY compose/certs.sh /opt/dkv/bin/dkv-certs
COPY compose/backup.sh /opt/dkv/bin/dkv-backup
COPY compose/node.sh /opt/dkv/bin/dkv-node
# COPY keeps the modes that the umask gave the checkout.
RUN chmod 755 /opt/dkv/bin/dkv-certs /opt/dkv/bin/dkv-backup /opt/dkv/bin/dkv-node
# An empty volume inherits the owner and mode of its mount point.
RUN groupadd --system --gid 10001 dkv \
    && useradd --system --uid 10001 --gid dkv --home-dir /data --no-log-init dkv \
    && mkdir -m 0700 -p /data /authority /certs /nodes/n1 /nodes/n2 /nodes/n3 /nodes/n4 /nodes/n5 \
    && mkdir -m 0755 /restore-guard \
    && chown dkv:dkv /data /authority /certs /nodes/* /restore-guard
ENV PATH=/opt/dkv/bin:$PATH PYTHONUNBUFFERED=1 PYTHONDONTWRITEBYTECODE=1 \
    DKV_METRICS_ADDRESS=127.0.0.1:9464 DKV_LISTEN_ALL_INTERFACES=1
# Kubernetes can verify runAsNonRoot only for a numeric user id.
USER 10001
WORKDIR /data
EXPOSE 2379 2380 3000
HEALTHCHECK --interval=5s --timeout=5s --start-period=20s --retries=3 CMD ["dkv-node", "check"]
ENTRYPOINT ["dkv-node", "run"]
