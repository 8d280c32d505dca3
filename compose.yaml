# The services that Einmal's tests and examples use, for Docker users. Run `docker compose up --wait`, then:
#
#   export EINMAL_KAFKA_BROKERS=127.0.0.1:9092
#   export EINMAL_AMQP_URL=amqp://guest:guest@127.0.0.1:5672/%2f
#   export EINMAL_POSTGRES_URL=postgres://einmal@127.0.0.1:5432/postgres
#   export EINMAL_REDIS_URL=redis://127.0.0.1:6379/0
#   export EINMAL_SQS_URL=http://127.0.0.1:9324
#
# `cargo xtask services up` needs neither this file nor Docker. A test checks that the images and settings here match
# services/src/images.rs. Do not use these settings in production.
services:
  kafka:
    image: apache/kafka:4.3.1
    ports:
      - "127.0.0.1:9092:9092"
    environment:
      KAFKA_NODE_ID: "1"
      KAFKA_PROCESS_ROLES: broker,controller
      KAFKA_LISTENERS: PLAINTEXT://:9092,CONTROLLER://:9093
      KAFKA_ADVERTISED_LISTENERS: PLAINTEXT://127.0.0.1:9092
      KAFKA_CONTROLLER_LISTENER_NAMES: CONTROLLER
      KAFKA_LISTENER_SECURITY_PROTOCOL_MAP: PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT
      KAFKA_CONTROLLER_QUORUM_VOTERS: 1@localhost:9093
      KAFKA_HEAP_OPTS: -Xmx512m
      KAFKA_GROUP_INITIAL_REBALANCE_DELAY_MS: "0"
      KAFKA_GROUP_MIN_SESSION_TIMEOUT_MS: "1000"
      KAFKA_GROUP_CONSUMER_MIN_SESSION_TIMEOUT_MS: "1000"
      KAFKA_GROUP_CONSUMER_MIN_HEARTBEAT_INTERVAL_MS: "100"
      KAFKA_OFFSETS_TOPIC_REPLICATION_FACTOR: "1"
      KAFKA_OFFSETS_TOPIC_NUM_PARTITIONS: "4"
      KAFKA_TRANSACTION_STATE_LOG_REPLICATION_FACTOR: "1"
      KAFKA_TRANSACTION_STATE_LOG_MIN_ISR: "1"
      KAFKA_TRANSACTION_STATE_LOG_NUM_PARTITIONS: "4"
      KAFKA_SHARE_COORDINATOR_STATE_TOPIC_REPLICATION_FACTOR: "1"
      KAFKA_SHARE_COORDINATOR_STATE_TOPIC_MIN_ISR: "1"
      KAFKA_SHARE_COORDINATOR_STATE_TOPIC_NUM_PARTITIONS: "4"
      KAFKA_LOG_SEGMENT_BYTES: "1048576"
      KAFKA_LOG_INITIAL_TASK_DELAY_MS: "1000"
      KAFKA_LOG_RETENTION_CHECK_INTERVAL_MS: "1000"
      KAFKA_LOG_CLEANER_BACKOFF_MS: "1000"
      KAFKA_LOG_SEGMENT_DELETE_DELAY_MS: "1000"
      KAFKA_LOG_CLEANER_DEDUPE_BUFFER_SIZE: "4194304"
      KAFKA_NUM_RECOVERY_THREADS_PER_DATA_DIR: "1"
    healthcheck:
      test: ["CMD", "/opt/kafka/bin/kafka-broker-api-versions.sh", "--bootstrap-server", "127.0.0.1:9092"]
      interval: 5s
      timeout: 20s
      retries: 24

  rabbitmq:
    image: rabbitmq:4.2
    ports:
      - "127.0.0.1:5672:5672"
    healthcheck:
      # As root, the check could create an Erlang cookie that the starting server can't read.
      test: ["CMD", "gosu", "rabbitmq", "rabbitmq-diagnostics", "-q", "check_port_connectivity"]
      interval: 5s
      timeout: 20s
      retries: 24

  postgres:
    image: postgres:17
    command: ["postgres", "-c", "max_connections=500", "-c", "search_path=public"]
    ports:
      - "127.0.0.1:5432:5432"
    environment:
      POSTGRES_USER: einmal
      POSTGRES_DB: postgres
      POSTGRES_INITDB_ARGS: --locale=C.UTF-8
      # There is no password, because the port is published only on the loopback interface.
      POSTGRES_HOST_AUTH_METHOD: trust
    healthcheck:
      # Check over TCP, because the server listens only on its Unix socket while the image initialises the database.
      test: ["CMD", "pg_isready", "--host", "127.0.0.1", "--username", "einmal", "--dbname", "postgres"]
      interval: 2s
      timeout: 5s
      retries: 30

  redis:
    image: redis:8.0
    command: ["redis-server", "--appendonly", "yes", "--appendfsync", "always"]
    ports:
      - "127.0.0.1:6379:6379"
    healthcheck:
      test: ["CMD", "redis-cli", "ping"]
      interval: 2s
      timeout: 5s
      retries: 30

  sqs:
    image: softwaremill/elasticmq-native:1.6.14
    ports:
      - "127.0.0.1:9324:9324"
    healthcheck:
      test: ["CMD", "wget", "-q", "-O", "/dev/null", "http://127.0.0.1:9324/health"]
      interval: 2s
      timeout: 5s
      retries: 30

  # Only the examples use the services below, which start when you name them.
  mosquitto:
    profiles: [examples]
    image: eclipse-mosquitto:2.0
    command: ["mosquitto", "-c", "/mosquitto-no-auth.conf"]
    ports:
      - "127.0.0.1:1883:1883"
    healthcheck:
      test: ["CMD", "mosquitto_pub", "-h", "127.0.0.1", "-t", "health", "-n"]
      interval: 2s
      timeout: 5s
      retries: 30

  mysql:
    profiles: [examples]
    image: mariadb:11.8
    ports:
      - "127.0.0.1:3306:3306"
    environment:
      MARIADB_ALLOW_EMPTY_ROOT_PASSWORD: "1"
      MARIADB_DATABASE: app
    healthcheck:
      test: ["CMD", "healthcheck.sh", "--connect", "--innodb_initialized"]
      interval: 2s
      timeout: 5s
      retries: 30
