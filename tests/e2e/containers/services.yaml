# The shapes of services for etcd's and Bitnami's images, which image.py runs with only the image changed.
#
#   seen in   projects whose Compose file or Testcontainers module has this shape
#   service   the Compose service; NAME is its name, and CLUSTER the peer URLs of all members
#   members   their number, if not 1
#   config    the content of ./etcd.yaml; ./pki has certificates, and anyone can write to ./open
#   client    flags without which etcdctl is rejected
#   logs      a text that the project waits for
#   user      the member's user ID
#   outcome   `persistent`, `ephemeral` (as with etcd), `private` (only on loopback), or a part of the error message

single-dash flags and a host directory:
  seen in: [Milvus, Dify, FastGPT]
  service:
    command: etcd -data-dir /etcd -listen-client-urls http://0.0.0.0:2379 -advertise-client-urls=http://127.0.0.1:2379
    environment:
      ETCD_SNAPSHOT_COUNT: 50000
      ETCD_QUOTA_BACKEND_BYTES: 4294967296
      ETCD_AUTO_COMPACTION_RETENTION: 1000
      ETCD_AUTO_COMPACTION_MODE: revision
    volumes: ["./data:/etcd"]
    healthcheck: &etcdctl {test: [CMD, etcdctl, endpoint, health], interval: 5s, timeout: 3s, retries: 10}
  outcome: persistent

only client URLs, as flags:
  seen in: [Dapr, SeaweedFS, Apache Camel, Testcontainers for Go]
  service:
    command: etcd --advertise-client-urls http://0.0.0.0:2379 --listen-client-urls http://0.0.0.0:2379
  logs: ready to serve client requests
  outcome: ephemeral

the peer port advertised to clients:
  seen in: [Traefik]
  service:
    command: etcd --advertise-client-urls http://0.0.0.0:2380 --listen-client-urls http://0.0.0.0:2379
  outcome: ephemeral

only client URLs, as variables:
  seen in: [Kratos, Kitex]
  service:
    environment: &urls
      ETCD_ADVERTISE_CLIENT_URLS: http://0.0.0.0:2379
      ETCD_LISTEN_CLIENT_URLS: http://0.0.0.0:2379
    healthcheck: *etcdctl
  outcome: ephemeral

everything as variables:
  seen in: [OpenIM]
  service:
    environment:
      <<: *urls
      ETCD_DATA_DIR: /etcd-data
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://0.0.0.0:2380
      ETCD_INITIAL_CLUSTER: NAME=http://0.0.0.0:2380
      ETCD_INITIAL_CLUSTER_STATE: new
      ETCD_INITIAL_CLUSTER_TOKEN: token
      ETCD_LISTEN_PEER_URLS: http://0.0.0.0:2380
      ETCD_NAME: NAME
    volumes: ["./data:/etcd-data"]
  outcome: persistent

the program's path and a named volume:
  seen in: [etcd's container guide]
  service:
    command: >
      /usr/local/bin/etcd --name NAME --data-dir=/etcd-data --initial-cluster CLUSTER
      --listen-client-urls http://0.0.0.0:2379 --advertise-client-urls http://NAME:2379
      --listen-peer-urls http://0.0.0.0:2380 --initial-advertise-peer-urls http://NAME:2380
    volumes: ["NAME:/etcd-data"]
  outcome: persistent

a flag of etcd 3.5:
  seen in: [Backend.AI]
  service:
    command: >
      /usr/local/bin/etcd --enable-v2=true --metrics=extensive --auto-compaction-retention 1
      --name NAME --data-dir /etcd-data --initial-cluster NAME=http://0.0.0.0:2380
      --listen-client-urls http://0.0.0.0:2379 --advertise-client-urls http://0.0.0.0:2379
      --listen-peer-urls http://0.0.0.0:2380 --initial-advertise-peer-urls http://0.0.0.0:2380
    volumes: ["./data:/etcd-data"]
    healthcheck: *etcdctl
  logs: there is no v2 API
  outcome: persistent

the program as the entry point:
  seen in: [GreptimeDB]
  service:
    entrypoint: /usr/local/bin/etcd
    command: >
      --name=NAME --data-dir=/var/lib/etcd --initial-cluster=CLUSTER --election-timeout=1250 --heartbeat-interval=250
      --listen-client-urls=http://0.0.0.0:2379 --advertise-client-urls=http://NAME:2379
      --listen-peer-urls=http://0.0.0.0:2380 --initial-advertise-peer-urls=http://NAME:2380
    volumes: ["./data:/var/lib/etcd"]
    healthcheck: {<<: *etcdctl, test: [CMD, etcdctl, "--endpoints=http://NAME:2379", endpoint, health]}
  outcome: persistent

a data directory without a volume:
  seen in: [M3]
  service:
    command: >
      etcd --name NAME --data-dir /var/lib/etcd --initial-cluster CLUSTER --initial-cluster-state new
      --listen-client-urls http://0.0.0.0:2379 --advertise-client-urls http://NAME:2379
      --listen-peer-urls http://0.0.0.0:2380 --initial-advertise-peer-urls http://NAME:2380
  outcome: ephemeral

waiting for the gRPC status:
  seen in: [Testcontainers for Node.js]
  service:
    command: >
      etcd --name NAME --listen-client-urls http://0.0.0.0:2379 --advertise-client-urls http://0.0.0.0:2379
      --listen-peer-urls http://0.0.0.0:2380 --initial-advertise-peer-urls http://0.0.0.0:2380
  logs: '"status":"SERVING"'
  outcome: ephemeral

a cluster with TLS:
  seen in: [jetcd]
  members: 3
  service:
    command: >
      etcd --name NAME --data-dir /data.etcd --initial-cluster CLUSTER --cert-file /pki/server.crt --key-file /pki/server.key
      --listen-client-urls https://0.0.0.0:2379 --advertise-client-urls https://0.0.0.0:2379
      --listen-peer-urls http://0.0.0.0:2380 --initial-advertise-peer-urls http://NAME:2380
    volumes: ["./NAME:/data.etcd", "./pki:/pki:ro"]
  client: --insecure-transport=false --insecure-skip-tls-verify
  logs: ready to serve client requests
  outcome: persistent

a flag that the project's own entry point adds:  # etcd's image exits too
  seen in: [Patroni]
  service:
    command: etcd --name NAME --initial-advertise-peer-urls http://NAME:2380
    environment:
      ETCD_INITIAL_CLUSTER: CLUSTER
      ETCD_LISTEN_CLIENT_URLS: http://0.0.0.0:2379
      ETCD_LISTEN_PEER_URLS: http://0.0.0.0:2380
  outcome: --advertise-client-urls is required

Bitnami without a volume:
  seen in: [NVIDIA Dynamo, Pitaya]
  service:
    environment: &open {ALLOW_NONE_AUTHENTICATION: "yes"}
  user: 1001
  outcome: ephemeral

Bitnami with a named volume:
  seen in: [Bitnami's example]
  service:
    environment: *open
    volumes: ["NAME:/bitnami/etcd"]
  user: 1001
  outcome: persistent

Bitnami with a variable of etcd 3.5:
  seen in: [Apache APISIX]
  service:
    environment: {<<: [*open, *urls], ETCD_ENABLE_V2: "true"}
    volumes: ["NAME:/bitnami/etcd"]
  logs: there is no v2 API
  outcome: persistent

Bitnami as a cluster:
  seen in: [Bitnami's cluster example]
  members: 3
  service:
    environment:
      <<: [*open, *urls]
      ETCD_ADVERTISE_CLIENT_URLS: http://NAME:2379
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://NAME:2380
      ETCD_INITIAL_CLUSTER: CLUSTER
      ETCD_INITIAL_CLUSTER_STATE: new
      ETCD_LISTEN_PEER_URLS: http://0.0.0.0:2380
      ETCD_NAME: NAME
  outcome: ephemeral

Bitnami with certificates in its configuration directory:
  seen in: [Apache OpenDAL]
  service:
    environment:
      <<: *open
      ETCD_ADVERTISE_CLIENT_URLS: https://NAME:2379
      ETCD_CERT_FILE: /opt/bitnami/etcd/conf/server.crt
      ETCD_KEY_FILE: /opt/bitnami/etcd/conf/server.key
      ETCD_LISTEN_CLIENT_URLS: https://0.0.0.0:2379
      ETCD_MAX_REQUEST_BYTES: 10485760
      ETCD_TRUSTED_CA_FILE: /opt/bitnami/etcd/conf/ca.crt
    volumes: ["./pki:/opt/bitnami/etcd/conf"]
  client: &certificate --insecure-skip-tls-verify --cert=pki/client.crt --key=pki/client.key
  outcome: ephemeral

Bitnami's scripts in a shell command:
  seen in: [Coze Studio]
  service:
    user: root
    command: bash -c "d=/opt/bitnami/scripts/etcd; $$d/setup.sh; exec $$d/entrypoint.sh $$d/run.sh"
    environment: *open
    volumes: ["./data:/bitnami/etcd"]
  outcome: remove the container's command

# The remaining shapes follow from the images' Dockerfiles and scripts.

no settings:
  service: {}
  logs: ready to serve client requests
  outcome: private

a volume at the working directory:
  service:
    environment: *urls
    volumes: ["NAME:/var/lib/etcd"]
  outcome: persistent

a configuration file without a data directory:
  config: {listen-client-urls: "http://0.0.0.0:2379", advertise-client-urls: "http://0.0.0.0:2379"}
  service:
    command: etcd --config-file /etcd.yaml
    volumes: ["NAME:/var/lib/etcd", "./etcd.yaml:/etcd.yaml"]
  outcome: persistent

a relative data directory, before etcd 3.5.7:
  service:
    command: etcd --data-dir data
    volumes: ["NAME:/data"]
  outcome: change it to /data

a relative WAL directory, before etcd 3.5.7:
  service:
    command: etcd --data-dir /etcd/data --wal-dir etcd/wal
    volumes: ["NAME:/etcd"]
  outcome: change it to /etcd/wal

Bitnami's configuration file:
  config:
    data-dir: /bitnami/etcd/data
    listen-client-urls: https://0.0.0.0:2379
    advertise-client-urls: https://0.0.0.0:2379
    client-transport-security: {cert-file: pki/server.crt, key-file: pki/server.key, trusted-ca-file: pki/ca.crt, client-cert-auth: true}
  service:
    environment: *open
    volumes: ["NAME:/bitnami/etcd", "./etcd.yaml:/opt/bitnami/etcd/conf/etcd.yaml", "./pki:/opt/bitnami/etcd/pki"]
  client: *certificate
  outcome: persistent

Bitnami's password and health check, on a host directory:
  service:
    environment: {ETCD_ROOT_PASSWORD: secret}
    volumes: ["./open:/bitnami/etcd"]
    healthcheck: {<<: *etcdctl, test: [CMD, /opt/bitnami/scripts/etcd/healthcheck.sh]}
  client: --user=root:secret
  user: 1001
  outcome: persistent

Bitnami without capabilities:
  service: {environment: *open, cap_drop: [ALL]}
  outcome: --user 1001:0

Bitnami without capabilities, as its user:
  service: {environment: *open, cap_drop: [ALL], user: "1001:0"}
  outcome: ephemeral

Bitnami with an empty password:
  service:
    environment: {ETCD_ROOT_PASSWORD: ""}
  outcome: requires a root password

Bitnami with a data directory that it ignores:
  service:
    environment: {<<: *open, ETCD_DATA_DIR: /opt/bitnami/etcd/data}
    volumes: ["NAME:/bitnami/etcd"]
  outcome: change it to /bitnami/etcd/data

Bitnami's generated configuration:
  service:
    environment: {<<: *open, ETCD_CFG_CLIENT_CERT_AUTH: "true"}
  outcome: replace the prefix
