# Your project with PostgreSQL, RabbitMQ, a relay and a consumer, for development.
# Copy this file next to the Dockerfile, adapt the variables and the queue name to your settings, then run:
#   printf 'OUTBOX_KEYRING=dev:primary:%s\nOUTBOX_INDEX_KEYRING=dev:primary:%s\n' \
#     "$(openssl rand -base64 32)" "$(openssl rand -base64 32)" >> .env
#   docker compose up --build

x-project: &project
  image: myproject
  environment: &environment
    DEBUG: "true" # lets runserver serve the admin's static files; never use it in production
    ALLOWED_HOSTS: localhost
    # Your settings must read these variables, as those of example_project do.
    DATABASE_URL: postgres://outbox:outbox@postgres/outbox
    OUTBOX_BROKER_URL: amqp://outbox:outbox@rabbitmq/%2F
    OUTBOX_KEYRING: ${OUTBOX_KEYRING:?see the first lines of this file}
    OUTBOX_INDEX_KEYRING: ${OUTBOX_INDEX_KEYRING:?see the first lines of this file}
  restart: unless-stopped

services:
  postgres:
    image: postgres:17
    environment:
      POSTGRES_USER: outbox
      POSTGRES_PASSWORD: outbox
      POSTGRES_DB: outbox
    volumes:
      - postgres:/var/lib/postgresql/data
    healthcheck:
      # Without -h, the temporary server that initialises the database would pass the check.
      test: ["CMD", "pg_isready", "-h", "127.0.0.1", "-U", "outbox"]
      interval: 2s
      retries: 30

  rabbitmq:
    image: rabbitmq:4-management
    user: rabbitmq # A health check as root could create a cookie file that the server cannot read.
    environment:
      RABBITMQ_DEFAULT_USER: outbox
      RABBITMQ_DEFAULT_PASS: outbox
    configs:
      - { source: rabbitmq-plugins, target: /etc/rabbitmq/enabled_plugins }
    hostname: rabbitmq # RabbitMQ stores its data under the host name
    volumes:
      - rabbitmq:/var/lib/rabbitmq
    ports:
      - "127.0.0.1:15672:15672"
    healthcheck:
      test: ["CMD", "rabbitmq-diagnostics", "-q", "check_port_connectivity"]
      interval: 5s
      timeout: 10s
      retries: 30

  migrate:
    <<: *project
    build: .
    command: ["migrate"]
    restart: "no"
    depends_on:
      postgres: { condition: service_healthy }

  topology:
    <<: *project
    command: ["outbox_topology"]
    restart: "no"
    depends_on:
      migrate: { condition: service_completed_successfully }
      rabbitmq: { condition: service_healthy }

  web:
    <<: *project
    command: ["runserver", "--noreload", "0.0.0.0:8000"]
    ports:
      - "127.0.0.1:8000:8000"
    depends_on:
      migrate: { condition: service_completed_successfully }

  relay:
    <<: *project
    command:
      - outbox_relay
      - --prune
      - --liveness-file=/tmp/alive
      - --readiness-file=/tmp/ready
      - --metrics-port=9300
      - --metrics-host=0.0.0.0
    # Must be longer than OUTBOX["SHUTDOWN_TIMEOUT"] (20 s).
    stop_grace_period: 45s
    depends_on:
      topology: { condition: service_completed_successfully }
    healthcheck:
      test: ["CMD", "test", "-f", "/tmp/ready"]
      interval: 5s

  consumer:
    <<: *project
    command: ["outbox_consume", "--queue=ledger", "--processes=2", "--liveness-file=/tmp/alive"]
    stop_grace_period: 60s
    depends_on:
      topology: { condition: service_completed_successfully }
    healthcheck:
      test: ["CMD-SHELL", "test -n \"$$(find /tmp/alive -mmin -3)\""]
      interval: 30s

volumes:
  postgres:
  rabbitmq:

configs:
  rabbitmq-plugins: # A queue with PARTITIONS needs the second one.
    content: "[rabbitmq_management, rabbitmq_consistent_hash_exchange]."
