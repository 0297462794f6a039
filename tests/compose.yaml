# The servers for the tests, at the addresses that the tests use by default:
#   docker compose -f tests/compose.yaml up --wait
# The databases have no password, so the ports are open only to this machine. Their data is kept in memory.
name: outbox-tests

services:
  postgresql:
    image: postgres:17
    environment:
      POSTGRES_HOST_AUTH_METHOD: trust
    ports: ["127.0.0.1:5432:5432"]
    tmpfs: [/var/lib/postgresql/data]
    healthcheck:
      test: ["CMD", "pg_isready", "-h", "127.0.0.1", "-U", "postgres"]
      interval: 2s
      retries: 30

  mariadb:
    image: mariadb:10.11
    environment:
      MARIADB_ALLOW_EMPTY_ROOT_PASSWORD: "1"
      MARIADB_DATABASE: test
    ports: ["127.0.0.1:3306:3306"]
    tmpfs: [/var/lib/mysql]
    healthcheck:
      test: ["CMD", "mariadb-admin", "-h", "127.0.0.1", "ping"]
      interval: 2s
      retries: 30

  rabbitmq:
    image: rabbitmq:4
    user: rabbitmq # A health check as root could create a cookie file that the server cannot read.
    ports: ["127.0.0.1:5672:5672"]
    healthcheck:
      test: ["CMD", "rabbitmq-diagnostics", "-q", "check_port_connectivity"]
      interval: 5s
      timeout: 10s
      retries: 30
