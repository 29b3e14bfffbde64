# One image for the replica, agent, chaos proxy and CLI. The build context is the repository root.
# The base can be any glibc Linux with Python 3.11 or newer and its venv module.
ARG BASE_IMAGE=python:3.11-slim-bookworm

# Dependencies have their own stage, so editing the sources does not download them again.
FROM ${BASE_IMAGE} AS dependencies
ENV PIP_NO_CACHE_DIR=1 PIP_DISABLE_PIP_VERSION_CHECK=1
WORKDIR /src
COPY pyproject.toml constraints.txt ./
COPY docker/wheels /wheels/
RUN if ls /wheels/*.whl >/dev/null 2>&1; then export PIP_NO_INDEX=1 PIP_FIND_LINKS=/wheels; fi && \
    python3 -c 'import sys, tomllib; project = tomllib.load(sys.stdin.buffer)["project"]; \
      extras = project["optional-dependencies"]; \
      print(*project["dependencies"], *extras["otel"], *extras["wasm"], sep="\n")' \
      <pyproject.toml >requirements.txt && \
    python3 -m venv /opt/build && \
    /opt/build/bin/pip install --quiet --constraint constraints.txt hatchling && \
    python3 -m venv /opt/skerry && \
    /opt/skerry/bin/pip install --quiet --use-pep517 --constraint constraints.txt --requirement requirements.txt

# Install Skerry under /app, laid out as in the final image.
FROM dependencies AS skerry
COPY . ./
RUN /opt/build/bin/hatchling build --target wheel && \
    /opt/skerry/bin/pip install --quiet --no-index --no-deps --no-warn-script-location --root /app dist/*.whl && \
    install -D -t /app/usr/local/bin docker/entrypoint docker/run-service && \
    install -D docker/bridge.py /app/usr/local/bin/bridge && \
    install -D docker/health.py /app/usr/local/bin/health && \
    install -D -m 644 -t /app/etc/skerry docker/proxies.json docker/ready.txt && \
    mkdir -p /app/var/lib/skerry/data /app/run/skerry && \
    cp -r examples /app/examples

FROM ${BASE_IMAGE}
# These are for images, networking, faults and reading Compose files. A base without apt must bring them along.
RUN for tool in runc skopeo umoci docker-registry ip nft iptables-nft conntrack mkfs.ext4 docker-compose busybox; do \
      command -v $tool >/dev/null || missing=1; \
    done; \
    if [ -n "$missing" ] && command -v apt-get >/dev/null; then \
      apt-get update -qq && \
      apt-get install -y -qq --no-install-recommends \
        ca-certificates runc skopeo umoci docker-registry iproute2 nftables iptables conntrack e2fsprogs \
        docker-compose busybox-static && \
      rm -rf /var/lib/apt/lists/*; \
    fi
# The official base has no bytecode, so each process of a read-only container would compile the standard library again.
RUN python3 -m compileall -q -x '/(test|tests|idlelib|site-packages)/' \
      "$(python3 -c 'import sysconfig; print(sysconfig.get_path("stdlib"))')"
ENV PATH=/opt/skerry/bin:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin PYTHONUNBUFFERED=1
# Importing NumPy starts a busy-waiting thread per core, for large matrix products that Skerry does not compute.
ENV OPENBLAS_NUM_THREADS=1
ENTRYPOINT ["entrypoint"]
CMD ["skerry", "--help"]
COPY --from=dependencies /opt/skerry /opt/skerry
COPY --from=skerry /app /
