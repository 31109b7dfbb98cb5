# PostgreSQL from Debian and Patroni from the package index, for compose/patroni.yaml.
ARG BASE_IMAGE=python:3.15.1-slim-bookworm
FROM ${BASE_IMAGE}
ARG PIP_INDEX_URL=https://pypi.org/simple
# Reuse the uid of the dkv user, which owns the certificates. Patroni creates the database.
RUN groupadd --system --gid 10001 postgres \
    && useradd --system --uid 10001 --gid postgres --home-dir /tmp --no-log-init postgres \
    && mkdir -p /etc/postgresql-common/createcluster.d \
    && echo 'create_main_cluster = false' >/etc/postgresql-common/createcluster.d/patroni.conf \
    && apt-get update \
    && DEBIAN_FRONTEND=noninteractive apt-get install --yes --no-install-recommends postgresql \
    && rm -rf /var/lib/apt/lists \
    && ln -s /usr/lib/postgresql/* /opt/postgresql \
    && mkdir -m 0700 /data /certs \
    && chown postgres:postgres /data /certs
RUN python3 -m venv /opt/patroni \
    && /opt/patroni/bin/pip install --no-cache-dir --index-url "$PIP_INDEX_URL" 'patroni[etcd3,psycopg3]>=5,<6'
COPY --chown=postgres patroni.yml /etc/patroni.yml
ENV PATH=/opt/patroni/bin:/opt/postgresql/bin:$PATH PATRONICTL_CONFIG_FILE=/etc/patroni.yml LANG=C.UTF-8
USER 10001
WORKDIR /data
EXPOSE 5432 8008
HEALTHCHECK --interval=10s --start-period=60s CMD ["pg_isready", "--host", "/tmp"]
CMD ["patroni", "/etc/patroni.yml"]
