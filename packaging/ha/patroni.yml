# /etc/patroni/config.yml for one of three machines. See docs/high-availability.md.
scope: kodiak
name: $NAME
# Not etcd3: with it, Patroni 3.0 lets a primary that was cut off take the lead back, which loses commits.
etcd:
  host: 127.0.0.1:2379
restapi:
  listen: $IP:8008
  connect_address: $IP:8008
  authentication: { username: patroni, password: "$PASSWORD" }
bootstrap:
  dcs:
    ttl: 20
    loop_wait: 2
    retry_timeout: 9
    # A commit is never acknowledged before a second machine has it.
    synchronous_mode: true
    synchronous_mode_strict: true
    postgresql:
      use_pg_rewind: true
      parameters: { max_connections: 200, wal_keep_size: 1GB }
  initdb: [data-checksums, encoding: UTF8]
postgresql:
  listen: $IP:5432
  connect_address: $IP:5432
  bin_dir: /usr/lib/postgresql/$PG/bin
  data_dir: /var/lib/postgresql/kodiak
  pgpass: /var/lib/postgresql/kodiak.pgpass
  # A former primary that cannot be rewound is cloned again.
  remove_data_directory_on_rewind_failure: true
  parameters: { unix_socket_directories: "" }
  authentication:
    superuser: { username: postgres, password: "$PASSWORD" }
    replication: { username: replicator, password: "$PASSWORD" }
  pg_hba:
    - host all,replication all $IP1/32 scram-sha-256
    - host all,replication all $IP2/32 scram-sha-256
    - host all,replication all $IP3/32 scram-sha-256
