# Three members on one host, for development and tests. They survive the loss of a container or a volume, not of the host.
#
#   mkdir -p -m 700 ~/.config/dipper
#   (umask 022 && cd ~/.config/dipper && openssl rand -hex 16 >root-password && openssl rand -hex 16 >join-secret)
#   docker compose -f deploy/compose.yaml up --wait
#   dipperctl --user "root:$(cat ~/.config/dipper/root-password)" put greeting hello
#
# The containers' user must be able to read the two files; the directory's mode keeps other users of the host out.
# DIPPER_SECRETS selects another directory, and DIPPER_IMAGE another image.
#
# If 2 volumes are lost, recover inside a container that has its data. The members' URLs do not resolve on the host.
#
#   docker compose -f deploy/compose.yaml exec m1 dipperctl --user root recover
name: dipper

x-member: &member
  image: ${DIPPER_IMAGE:-localhost/dipper:0.8.0}
  restart: unless-stopped
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  # A member sizes its cache from this limit.
  mem_limit: 2g
  stop_grace_period: 30s
  secrets: [root-password, join-secret]
  environment:
    ETCD_DATA_DIR: /var/lib/dipper/data
    ETCD_LISTEN_CLIENT_URLS: http://0.0.0.0:2379
    ETCD_LISTEN_PEER_URLS: http://0.0.0.0:2380
    ETCD_INITIAL_CLUSTER_STATE: auto
    ETCD_INITIAL_CLUSTER: m1=http://m1:2380,m2=http://m2:2380,m3=http://m3:2380
    ETCD_JOIN_SECRET_FILE: /run/secrets/join-secret
    ETCD_INITIAL_ROOT_PASSWORD_FILE: /run/secrets/root-password
  healthcheck:
    # A linearizable read that needs no login.
    test: [CMD, dipperctl, auth, status]
    interval: 5s
    timeout: 10s
    start_period: 1m

services:
  m1:
    <<: *member
    command: [--name=m1, "--advertise-client-urls=http://m1:2379", "--initial-advertise-peer-urls=http://m1:2380"]
    ports: ["127.0.0.1:2379:2379"]
    volumes: ["m1:/var/lib/dipper"]
  m2:
    <<: *member
    command: [--name=m2, "--advertise-client-urls=http://m2:2379", "--initial-advertise-peer-urls=http://m2:2380"]
    ports: ["127.0.0.1:22379:2379"]
    volumes: ["m2:/var/lib/dipper"]
  m3:
    <<: *member
    command: [--name=m3, "--advertise-client-urls=http://m3:2379", "--initial-advertise-peer-urls=http://m3:2380"]
    ports: ["127.0.0.1:32379:2379"]
    volumes: ["m3:/var/lib/dipper"]

volumes:
  m1:
  m2:
  m3:

secrets:
  root-password:
    file: ${DIPPER_SECRETS:-~/.config/dipper}/root-password
  join-secret:
    file: ${DIPPER_SECRETS:-~/.config/dipper}/join-secret
