x-member: &member
  image: coreos/etcd:v3.4.23
  restart: always
  healthcheck:
    test: curl -fsS localhost:2379/health
    interval: 10s

x-settings: &settings
  ETCD_DATA_DIR: /etcd-data
  ETCD_LISTEN_CLIENT_URLS: http://0.0.0.0:2379
  ETCD_LISTEN_PEER_URLS: http://0.0.0.0:2380
  ETCD_INITIAL_CLUSTER: etcd1=http://etcd1:2380,etcd2=http://etcd2:2380,etcd3=http://etcd3:2380
  ETCD_QUOTA_BACKEND_BYTES: "100000000"

services:
  etcd1:
    <<: *member
    command: etcd --config-file /etc/etcd.yaml
    ports: ["23791:2379"]
    volumes:
      - etcd1:/etcd-data
      - ./etcd1.yaml:/etc/etcd.yaml

  etcd2:
    <<: *member
    ports: ["23792:2379"]
    environment:
      <<: *settings
      ETCD_NAME: etcd2
      ETCD_ADVERTISE_CLIENT_URLS: http://etcd2:2379
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://etcd2:2380
    volumes:
      - etcd2:/etcd-data

  etcd3:
    <<: *member
    environment:
      <<: *settings
      ETCD_NAME: etcd3
      ETCD_ADVERTISE_CLIENT_URLS: http://etcd3:2379
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://etcd3:2380
    volumes:
      - etcd3:/etcd-data

volumes:
  etcd1:
  etcd2:
  etcd3:
