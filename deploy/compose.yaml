# Three brokers on PostgreSQL, for development. In the root of the repository, run:
#   docker build --tag straum:0.3.0 .
#   docker compose --file deploy/compose.yaml up --wait
#
# Clients on the host:     localhost:9092,localhost:9093,localhost:9094
# Clients in containers:   straum-1:29092,straum-2:29092,straum-3:29092
# Console:                 http://localhost:8092/
#
# There is no authentication, and the database has no standby. For production, see
# docs/operations/postgresql.md.
name: straum

x-broker: &broker
  image: ${STRAUM_IMAGE:-straum:0.3.0}
  restart: unless-stopped
  stop_grace_period: 15s # A broker takes up to 8 seconds to send its clients to the others.
  depends_on:
    postgres:
      condition: service_healthy
  environment:
    STRAUM_SERVER_STORE: postgres://straum@postgres/straum
    # Brokers connect to each other through the first listener.
    STRAUM_SERVER_LISTEN: PLAINTEXT://0.0.0.0:29092,PLAINTEXT://0.0.0.0:9092
    STRAUM_SERVER_MONITOR: 0.0.0.0:8092
    PGPASSWORD: &password ${POSTGRES_PASSWORD:-straum}
  healthcheck:
    test: [CMD, wget, -q, -O, /dev/null, "http://127.0.0.1:8092/readyz"]
    interval: 2s
    start_period: 1m

services:
  straum-1:
    <<: *broker
    command: serve --node-id 1 --advertise straum-1:29092 --advertise localhost:9092
    ports: ["127.0.0.1:9092:9092", "127.0.0.1:8092:8092"]

  straum-2:
    <<: *broker
    command: serve --node-id 2 --advertise straum-2:29092 --advertise localhost:9093
    ports: ["127.0.0.1:9093:9092", "127.0.0.1:8093:8092"]

  straum-3:
    <<: *broker
    command: serve --node-id 3 --advertise straum-3:29092 --advertise localhost:9094
    ports: ["127.0.0.1:9094:9092", "127.0.0.1:8094:8092"]

  postgres:
    image: postgres:18
    restart: unless-stopped
    environment:
      POSTGRES_USER: straum
      POSTGRES_PASSWORD: *password
    volumes:
      - postgres:/var/lib/postgresql
    healthcheck:
      test: [CMD, pg_isready, --host, 127.0.0.1, --username, straum]
      interval: 2s
      start_period: 1m

volumes:
  postgres:
