# Adds continuous backup to docker-compose.yml: see docs/getting-started/compose.md.
x-archive: &archive
  environment:
    ETCD_ARCHIVE_URL: file:///archive
  volumes: ["rusd-archive:/archive"]

services:
  rusd1: *archive
  rusd2: *archive
  rusd3: *archive
  rusd4: *archive

volumes:
  rusd-archive:
    external: true  # so that `down --volumes` keeps it
