# This image runs a broker. README.md in this folder says how to build, start and repair it.
FROM python:3.11-slim AS build
WORKDIR /source
COPY pyproject.toml constraints.txt README.md LICENSE ./
COPY cursus ./cursus
COPY inspect_db ./inspect_db
COPY pytest_cursus.py ./
RUN python -m venv /opt/cursus \
    && /opt/cursus/bin/pip install --no-cache-dir --constraint constraints.txt .

FROM python:3.11-slim
# A new volume takes the owner of the folder on which it is mounted. The second folder is no VOLUME,
# because `docker run --rm` would delete an unnamed one, and the only copy of the old files with it.
RUN useradd --system --uid 10001 --home-dir /nonexistent --shell /usr/sbin/nologin cursus \
    && install -d -o cursus -g cursus -m 0750 /var/lib/cursus /var/backups/cursus
COPY --from=build /opt/cursus /opt/cursus
ENV PATH=/opt/cursus/bin:$PATH \
    LOG_DIR=/var/lib/cursus \
    BACKUP_SERIES_DIR=/var/backups/cursus \
    PYTHONDONTWRITEBYTECODE=1
USER 10001
VOLUME /var/lib/cursus
EXPOSE 9000 9080 9100
# Use /ready, because /live returns status 200 even if the broker refuses its log directory.
# Unlike urllib, http.client ignores http_proxy, which Docker can set in every container.
HEALTHCHECK --interval=10s --timeout=3s --start-period=60s CMD ["python", "-c", \
    "import http.client, os, sys; \
    port = int(os.environ.get('HEALTH_CHECK_PORT') or 9080); \
    health = http.client.HTTPConnection('127.0.0.1', port, timeout=2); \
    health.request('GET', '/ready'); sys.exit(health.getresponse().status != 200)"]
ENTRYPOINT ["cursus"]
CMD ["serve"]
