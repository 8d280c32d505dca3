//! Every kind of health issue that Einmal's crates report. `docs/operations/runbook.md` explains each of them.
//!
//! The names are metric labels that users' alerts match, so a released name never changes.

macro_rules! kinds {
    ($(#[$doc:meta])* $kind:ident { $($variant:ident = $name:literal,)* }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        #[non_exhaustive]
        pub enum $kind {
            $(#[doc = concat!("`", $name, "` in the runbook.")] $variant,)*
        }

        impl $kind {
            /// All kinds.
            pub const ALL: &[Self] = &[$(Self::$variant),*];

            /// The name in logs, metrics and the runbook.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)*
                }
            }
        }
    };
}

kinds! {
    /// A health issue that a component has at most once.
    IssueKind {
        // Workers and handlers
        Fatal = "fatal",
        StartCheck = "start check",
        Stopped = "stopped",
        Stalled = "stalled",
        NoProgress = "no progress",
        Retries = "retries",
        RetryQueue = "retry queue",
        Retrying = "retrying",
        HeldKeys = "held keys",
        Failures = "failures",
        FailingHandler = "failing handler",
        BlockedPartitions = "blocked partitions",
        CircuitBreaker = "circuit breaker",
        Dependency = "dependency",
        Paused = "paused",
        DeadLetters = "dead letters",
        IdLookup = "look-ups of message ids",
        UnusableMessages = "unusable_messages",
        RefusedWebhooks = "refused webhooks",
        ExpiredMessages = "expired messages",
        MixedOrigins = "mixed_origins",
        SharedScope = "shared scope",
        Replicas = "replicas",
        HeldJobs = "held jobs",
        MissedMessages = "missed messages",
        NoOrderingKeys = "no ordering keys",
        CompetingConsumers = "competing consumers",
        Redrive = "redrive",
        Rebuild = "rebuild",
        Rewind = "rewind",
        LostWrites = "lost writes",
        UnattendedMessages = "unattended messages",
        AttemptsExhausted = "attempts exhausted",
        StepDurability = "step durability",
        ConnectionPool = "connection pool",

        // Any store
        Store = "store",
        StoreUnavailable = "store unavailable",
        StoreWrites = "store writes",
        Capacity = "capacity",
        Disk = "disk",
        Purge = "purge",

        // Outbox and jobs
        NoRelay = "no relay",
        FullOutbox = "full outbox",

        // Kafka
        KafkaClient = "kafka client",
        KafkaSecurity = "kafka security",
        KafkaPassword = "kafka password",
        KafkaToken = "kafka token",
        KafkaGroup = "kafka group",
        KafkaTopics = "kafka topics",
        KafkaReading = "kafka reading",
        KafkaCommits = "kafka commits",
        KafkaOpenTransaction = "kafka open transaction",
        KafkaUnreadableMessages = "kafka unreadable messages",
        KafkaDeletedMessages = "kafka deleted messages",
        KafkaClientLog = "kafka client log",

        // RabbitMQ, NATS and SQS
        DeliveryLimit = "deliveries",
        NoDeliveries = "no deliveries",
        DroppedMessages = "dropped messages",
        Takeover = "takeover",

        // RabbitMQ
        AmqpConsumer = "consumer",
        AmqpUnreadable = "unreadable",
        AmqpConsumerTimeout = "consumer timeout",
        AmqpWaiting = "waiting",
        AmqpPublishing = "publishing",
        AmqpReplies = "replies and returned letters",
        AmqpDeadLetterQueue = "dead-letter queue",
        AmqpQueueFull = "queue full",
        AmqpQueueDeleted = "queue deleted",
        AmqpTransientMessages = "transient messages",
        AmqpBindings = "bindings",
        AmqpBrokerDelays = "broker delays",

        // NATS and SQS
        Broker = "broker",
        Acknowledgements = "acknowledgements",
        Deadlines = "deadlines",
        Lag = "lag",
        Backups = "backups",
        Discarded = "discarded",

        // MQTT
        MqttBroker = "mqtt broker",
        MqttBacklog = "mqtt backlog",
        MqttSession = "mqtt session",
        MqttClientId = "mqtt client id",
        MqttQos = "mqtt qos",
        MqttSubscription = "mqtt subscription",

        // PostgreSQL
        PostgresDataLoss = "postgres_data_loss",
        PostgresDurability = "postgres_durability",
        PostgresRowSecurity = "postgres_row_security",
        PostgresStandby = "postgres_standby",
        PostgresSequences = "postgres_sequences",
        PostgresVacuum = "postgres_vacuum",

        // Redis
        RedisSettings = "redis_settings",
        RedisStoreGone = "redis_store_gone",
        RedisDataLoss = "redis_data_loss",
        RedisEvictions = "redis_evictions",
        RedisDurability = "redis_durability",
        RedisReplicas = "redis_replicas",
        RedisMemory = "redis_memory",
    }
}

kinds! {
    /// A health issue of one queue or destination, whose name follows that of the kind, as in `stalled orders`.
    QueueIssueKind {
        Destination = "destination",
        Failing = "failing",
        Stalled = "stalled",
        NoProgress = "no progress",
        Retries = "retries",
        HeldKeys = "held keys",
        Relay = "relay",
        Queue = "queue",
        Hold = "hold",
        Take = "take",
        Finish = "finish",
    }
}
