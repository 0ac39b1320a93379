# Each key of keys.txt, with a value that has an effect. Small documents keep the test fast.
services:
  a:
    build:
      additional_contexts: {base: "docker-image://debian"}
      args: {A: b}
      cache_from: [x]
      cache_to: [x]
      context: app
      dockerfile: Other
      entitlements: [network.host]
      extra_hosts: ["a=192.0.2.1"]
      isolation: process
      labels: {a: b}
      network: host
      no_cache: true
      platforms: [linux/arm64]
      privileged: true
      provenance: mode=max
      pull: true
      sbom: "true"
      secrets: [{source: s, target: t, uid: "1", gid: "1", mode: "0400"}]
      shm_size: 1m
      ssh: [default]
      tags: ["a:v1"]
      x-orlop: {allowSecretsInImage: [t]}
      target: last
      ulimits: {nofile: 10}
  b:
    build: {dockerfile_inline: FROM scratch, no_cache_filter: [last]}
secrets: {s: {environment: TOKEN}}
---
services:
  a:
    image: a
    blkio_config: {weight: 100}
    cgroup: host
    cgroup_parent: x
    cpu_count: 1
    cpu_percent: 1
    cpu_rt_period: 1000
    cpu_rt_runtime: 1000
    cpuset: "0"
    credential_spec: {file: x}
    device_cgroup_rules: ["c 1:3 mr"]
    devices: ["/dev/fuse:/dev/fuse"]
    external_links: [x]
    isolation: process
    mac_address: "02:00:00:00:00:01"
    mem_swappiness: 1
    memswap_limit: 1g
    models: [m]
    oom_kill_disable: true
    storage_opt: {size: 1G}
    use_api_socket: true
    userns_mode: host
    uts: host
  b:
    provider: {type: x}
models: {m: {model: x}}
---
services:
  a:
    image: a
    annotations: {a: b}
    cap_add: [NET_ADMIN]
    cap_drop: [ALL]
    command: x
    container_name: other
    cpu_period: 50000
    cpu_quota: 25000
    cpu_shares: 512
    dns: [192.0.2.1]
    dns_opt: ["ndots:1"]
    dns_search: [example.com]
    domainname: example.com
    entrypoint: x
    environment: {A: b}
    expose: [80]
    extra_hosts: ["a=192.0.2.1"]
    group_add: [audio]
    hostname: h
    init: true
    ipc: host
    labels: {c: d}
    mem_limit: 1g
    mem_reservation: 100m
    oom_score_adj: 10
    pid: host
    pids_limit: 10
    platform: linux/arm64
    privileged: true
    pull_policy: always
    read_only: true
    runtime: nvidia
    security_opt: ["seccomp:unconfined"]
    shm_size: 1m
    stdin_open: true
    stop_grace_period: 1s
    stop_signal: SIGINT
    sysctls: {net.ipv4.tcp_syncookies: 1}
    tmpfs: [/tmp]
    tty: true
    ulimits: {nofile: 10}
    user: app
    working_dir: /app
    x-orlop: {host: a.example.com}
---
services:
  a:
    image: a
    cpus: 1
    pull_refresh_after: 1h
    network_mode: host
    gpus: [{capabilities: [compute], count: 2, driver: amd, options: {a: b}}, {device_ids: ["0"]}]
    healthcheck: {test: x, interval: 1s, retries: 1, start_interval: 5s, start_period: 10m, timeout: 1s}
  b:
    image: a
    healthcheck: {test: x, disable: true}
    depends_on: {a: {condition: service_healthy, restart: true}}
    links: ["c:other"]
    volumes_from: [c]
  c: {image: a, volumes: ["/srv:/srv"]}
  d: {image: a, restart: always}
---
services:
  a:
    image: a
    expose: [80]
    deploy:
      endpoint_mode: dnsrr
      labels: {a: b}
      placement: {constraints: ["node.hostname == a"], max_replicas_per_node: 1, preferences: [{spread: node.labels.zone}]}
      replicas: 2
      resources:
        limits: {cpus: "1", memory: 1g, pids: 10}
        reservations:
          cpus: "0.5"
          devices: [{capabilities: [compute], count: 2, driver: amd, options: {a: b}}, {capabilities: [gpu], device_ids: ["0"]}]
          generic_resources: [{discrete_resource_spec: {kind: x, value: 1}}]
          memory: 100m
      rollback_config: {order: stop-first}
      update_config: {delay: 5s, failure_action: pause, max_failure_ratio: 0.5, monitor: 5s, order: start-first, parallelism: 1}
  b:
    image: a
    deploy: {mode: replicated-job, restart_policy: {condition: on-failure, delay: 1s, max_attempts: 2, window: 1s}}
---
services:
  a:
    image: a
    scale: 2
    ports:
      - {target: 80, published: "81", protocol: udp, mode: host, app_protocol: http}
      - {target: 82, published: "82", host_ip: 127.0.0.1}
    pre_start: [{command: x, environment: {A: b}, image: b, per_replica: true, privileged: true, user: "1", working_dir: /a}]
    post_start: [{command: x, environment: {A: b}, privileged: true, user: "1", working_dir: /a}]
    pre_stop: [{command: x, environment: {A: b}, privileged: true, user: "1", working_dir: /a}]
---
services:
  a:
    image: a
    networks:
      one:
        aliases: [other]
        driver_opts: {a: b}
        gw_priority: 1
        interface_name: eth1
        ipv4_address: 192.0.2.1
        ipv6_address: "2001:db8::1"
        link_local_ips: [169.254.0.1]
        mac_address: "02:00:00:00:00:01"
        priority: 1
      two: {}
networks:
  one: {driver: macvlan, driver_opts: {parent: eth0}, enable_ipv4: false, enable_ipv6: true, internal: true,
    ipam: {config: [{subnet: 192.0.2.0/24}]}}
  two: {external: true, name: other}
---
services:
  a:
    image: a
    volumes:
      - {type: bind, source: ./missing, target: /a, bind: {create_host_path: false}}
      - {type: bind, source: /srv, target: /b, read_only: true, bind: {propagation: rslave, recursive: readonly}}
      - {type: image, source: b, target: /c, image: {subpath: x}}
      - {type: tmpfs, target: /d, tmpfs: {mode: 448, size: 1m}}
      - {type: volume, source: one, target: /e, volume: {nocopy: true}}
      - {type: volume, source: two, target: /f, volume: {subpath: x}}
      - three:/g
volumes:
  one: {driver: other, name: other, x-orlop: {size: 2Gi}}
  two: {external: true}
  three: {driver_opts: {type: tmpfs}}
---
services:
  a:
    image: a
    secrets: [{source: one, target: x, uid: "1", gid: "1", mode: "0400"}, two, three]
    configs: [{source: one, target: /x, uid: "1", gid: "1", mode: "0400"}, two, three, four]
secrets:
  one: {file: x, driver: x, driver_opts: {a: b}, template_driver: x}
  two: {environment: TOKEN}
  three: {external: true, name: other}
configs:
  one: {file: x, template_driver: x}
  two: {environment: TOKEN}
  three: {external: true, name: other}
  four: {content: x}
