# The image of one member: docker build -f cluster/Dockerfile -t rusd . (from the checkout's root)
#
#   docker run --name rusd -p 2379:2379 -v rusd:/var/lib/rusd rusd
#   docker exec rusd rusd ctl put greeting hello
#
# Configure it with etcd's flags or ETCD_* variables. Flags that you pass replace the defaults in CMD below.
# As in etcd, a flag conflicts with the variable of the same name: --entrypoint=rusd drops the default flags.
ARG PYTHON=3.11-slim-bookworm

FROM python:${PYTHON} AS build
RUN apt-get update && apt-get install --yes --no-install-recommends gcc libc6-dev
WORKDIR /source
COPY cluster/image.lock cluster/compile.lock cluster/
# mypyc needs the types of rusd's runtime dependencies to compile the hot-path modules.
RUN python -m venv /tools \
    && /tools/bin/pip install --no-cache-dir --require-hashes \
        -r cluster/compile.lock -r cluster/image.lock
# The runtime environment contains only the hash-pinned dependencies.
RUN python -m venv --without-pip /opt/rusd \
    && /tools/bin/pip --python /opt/rusd/bin/python install --no-cache-dir --only-binary :all: \
        --require-hashes -r cluster/image.lock
COPY pyproject.toml hatch_build.py README.md LICENSE ./
COPY rusd rusd
RUN RUSD_COMPILE=1 /tools/bin/pip wheel --no-cache-dir --no-deps --no-build-isolation --wheel-dir dist . \
    && /tools/bin/pip --python /opt/rusd/bin/python install --no-cache-dir --no-index --no-deps \
        dist/rusd-*.whl

FROM python:${PYTHON}
RUN groupadd --system --gid 900 rusd \
    && useradd --system --uid 900 --gid rusd --home-dir /var/lib/rusd --shell /sbin/nologin rusd \
    && install -d -o rusd -g rusd -m 0700 /var/lib/rusd
COPY --from=build /opt/rusd /opt/rusd
ENV PATH=/opt/rusd/bin:$PATH
USER rusd
WORKDIR /var/lib/rusd
VOLUME /var/lib/rusd
EXPOSE 2379 2380
HEALTHCHECK --interval=5s --timeout=6s --start-period=60s CMD ["rusd", "healthcheck"]
# Exec form, so that rusd itself receives SIGTERM and shuts down gracefully.
STOPSIGNAL SIGTERM
ENTRYPOINT ["rusd"]
CMD ["--data-dir=/var/lib/rusd", \
    "--listen-client-urls=http://0.0.0.0:2379", "--advertise-client-urls=http://localhost:2379"]
