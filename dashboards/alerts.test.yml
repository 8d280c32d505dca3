# Tests of the rules in alerts.yml: `promtool test rules alerts.test.yml`. Each check lists all alerts that are firing.
# There is one sample per minute: `1x9` is ten ones, `0+6x9` counts up by six, and `_x9` is nine missing samples.
rule_files: [alerts.yml]
tests:
  - name: lasting health issues fire by severity, and brief ones do not
    interval: 1m
    input_series:
      - {series: 'einmal_health_issue{issue="store", severity="not_ready"}', values: 1x9 0}
      - {series: 'einmal_health_issue{issue="lost", severity="fatal"}', values: 1x9 0}
      - {series: 'einmal_health_issue{issue="memory", severity="degraded"}', values: 1x9 0}
      - {series: 'einmal_health_issue{issue="brief", severity="not_ready"}', values: 0x3 1x3 0x2}
    promql_expr_test:
      - expr: &firing sum without (alertstate) (ALERTS{alertstate="firing"})
        eval_time: 4m
        exp_samples: []
      - expr: *firing
        eval_time: 7m
        exp_samples:
          - {labels: '{alertname="EinmalNotReady", severity="critical", issue="store"}', value: 1}
          - {labels: '{alertname="EinmalNotReady", severity="critical", issue="lost"}', value: 1}
          - {labels: '{alertname="EinmalDegraded", severity="warning", issue="memory"}', value: 1}
      - {expr: *firing, eval_time: 10m, exp_samples: []}

  - name: the first and each later loss of Redis data fires, and a gap in the scrapes does not
    interval: 1m
    input_series:
      - {series: 'einmal_redis_data_losses_total{prefix="shop"}', values: _x5 1x19 _x25 1x9 2x20}
    promql_expr_test:
      - {expr: *firing, eval_time: 4m, exp_samples: []}
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="EinmalRedisLostData", severity="critical", prefix="shop"}', value: 1}
      - {expr: *firing, eval_time: 22m, exp_samples: []}
      - {expr: *firing, eval_time: 52m, exp_samples: []}
      - expr: *firing
        eval_time: 61m
        exp_samples:
          - {labels: '{alertname="EinmalRedisLostData", severity="critical", prefix="shop"}', value: 1}
      - {expr: *firing, eval_time: 80m, exp_samples: []}

  - name: the first and each later lost webhook fires, and a gap in the scrapes does not
    interval: 1m
    input_series:
      - {series: 'einmal_http_webhooks_lost_total{scope="github"}', values: _x5 1x19 _x25 1x9 2x20}
    promql_expr_test:
      - {expr: *firing, eval_time: 4m, exp_samples: []}
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="EinmalWebhooksLost", severity="critical", scope="github"}', value: 1}
      - {expr: *firing, eval_time: 22m, exp_samples: []}
      - {expr: *firing, eval_time: 52m, exp_samples: []}
      - expr: *firing
        eval_time: 61m
        exp_samples:
          - {labels: '{alertname="EinmalWebhooksLost", severity="critical", scope="github"}', value: 1}
      - {expr: *firing, eval_time: 80m, exp_samples: []}

  - name: webhooks that could not be verified only warn
    interval: 1m
    input_series:
      - {series: 'einmal_http_webhooks_lost_total{scope="shops", answer="not-checked"}', values: _x5 1x54 2x20}
    promql_expr_test:
      - {expr: *firing, eval_time: 4m, exp_samples: []}
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="EinmalWebhooksNotChecked", severity="warning", scope="shops", answer="not-checked"}', value: 1}
      - {expr: *firing, eval_time: 22m, exp_samples: []}
      - expr: *firing
        eval_time: 61m
        exp_samples:
          - {labels: '{alertname="EinmalWebhooksNotChecked", severity="warning", scope="shops", answer="not-checked"}', value: 1}

  - name: a wrong webhook secret fires, and unsigned requests or forgeries among real webhooks do not
    interval: 1m
    input_series:
      - {series: 'einmal_http_webhooks_refused_total{scope="busy", reason="signature"}', values: 1+5x29 146x10}
      - {series: 'einmal_http_webhooks_verified_total{scope="busy"}', values: _x30 1+5x10}
      - {series: 'einmal_http_webhooks_refused_total{scope="quiet", reason="signature"}', values: 1x40}
      - {series: 'einmal_http_webhooks_refused_total{scope="scanned", reason="header"}', values: 1+100x40}
      - {series: 'einmal_http_webhooks_refused_total{scope="forged", reason="signature"}', values: 1+100x40}
      - {series: 'einmal_http_webhooks_verified_total{scope="forged"}', values: 1+1x40}
    promql_expr_test:
      - {expr: *firing, eval_time: 4m, exp_samples: []}
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="EinmalWebhooksRefused", severity="warning", scope="busy", reason="signature"}', value: 1}
          - {labels: '{alertname="EinmalWebhooksRefused", severity="warning", scope="quiet", reason="signature"}', value: 1}
      - expr: *firing
        eval_time: 25m
        exp_samples:
          - {labels: '{alertname="EinmalWebhooksRefused", severity="warning", scope="busy", reason="signature"}', value: 1}
      - {expr: *firing, eval_time: 32m, exp_samples: []}

  - name: the first and each later deletion of a RabbitMQ queue fires
    interval: 1m
    input_series:
      - {series: 'einmal_amqp_queue_deletions_total{queue="q"}', values: _x5 1x19 2x9}
    promql_expr_test:
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="EinmalRabbitMqQueueDeleted", severity="critical", queue="q"}', value: 1}
      - {expr: *firing, eval_time: 22m, exp_samples: []}
      - expr: *firing
        eval_time: 26m
        exp_samples:
          - {labels: '{alertname="EinmalRabbitMqQueueDeleted", severity="critical", queue="q"}', value: 1}

  - name: the first and each later offset reset fires, and a gap in the scrapes does not
    interval: 1m
    input_series:
      - {series: 'einmal_kafka_offset_resets_total{instance="a"}', values: _x5 1x19 _x25 1x9 2x20}
    promql_expr_test:
      - {expr: *firing, eval_time: 4m, exp_samples: []}
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="EinmalKafkaOffsetReset", severity="critical", instance="a"}', value: 1}
      - {expr: *firing, eval_time: 22m, exp_samples: []}
      - {expr: *firing, eval_time: 52m, exp_samples: []}
      - expr: *firing
        eval_time: 61m
        exp_samples:
          - {labels: '{alertname="EinmalKafkaOffsetReset", severity="critical", instance="a"}', value: 1}
      - {expr: *firing, eval_time: 80m, exp_samples: []}

  - name: a worker that finishes nothing fires, unless it is paused or idle
    interval: 1m
    input_series:
      - {series: 'einmal_in_flight{scope="stalled"}', values: 3x20}
      - {series: 'einmal_in_flight{scope="busy"}', values: 3x20}
      - {series: 'einmal_in_flight{scope="paused"}', values: 3x20}
      - {series: 'einmal_in_flight{scope="idle"}', values: 0x20}
      - {series: 'einmal_answered_total{scope="stalled", answer="unsettled"}', values: 0+6x20}
      - {series: 'einmal_answered_total{scope="busy", answer="ran_ok"}', values: 0+6x20}
      - {series: 'einmal_paused{scope="paused"}', values: 1x20}
      - {series: 'einmal_paused{scope="stalled"}', values: 0x20}
    promql_expr_test:
      - {expr: *firing, eval_time: 14m, exp_samples: []}
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="EinmalStandsStill", severity="critical", scope="stalled"}', value: 1}

  - name: lasting store errors fire, and one burst does not
    interval: 1m
    input_series:
      - {series: 'einmal_store_errors_total{scope="a", kind="full"}', values: 0+6x10 60x5}
      - {series: 'einmal_store_errors_total{scope="b", kind="full"}', values: 0 50x15}
    promql_expr_test:
      - {expr: *firing, eval_time: 4m, exp_samples: []}
      - expr: *firing
        eval_time: 7m
        exp_samples:
          - {labels: '{alertname="EinmalStoreFails", severity="critical", scope="a", kind="full"}', value: 1}
      - {expr: *firing, eval_time: 15m, exp_samples: []}

  - name: 6% dead letters fire, and 4% do not
    interval: 1m
    input_series:
      - {series: 'einmal_received_total{scope="a"}', values: 0+100x15}
      - {series: 'einmal_received_total{scope="b"}', values: 0+100x15}
      - {series: 'einmal_dead_lettered_total{scope="a"}', values: 0+6x15}
      - {series: 'einmal_dead_lettered_total{scope="b"}', values: 0+4x15}
    promql_expr_test:
      - {expr: *firing, eval_time: 9m, exp_samples: []}
      - expr: *firing
        eval_time: 12m
        exp_samples:
          - {labels: '{alertname="EinmalManyDeadLetters", severity="critical", scope="a"}', value: 1}

  - name: lasting errors in publishing dead letters fire, and one burst does not
    interval: 1m
    input_series:
      - {series: 'einmal_dead_letter_errors_total{scope="a"}', values: 0+1x15}
      - {series: 'einmal_dead_letter_errors_total{scope="b"}', values: 0 9x15}
    promql_expr_test:
      - {expr: *firing, eval_time: 9m, exp_samples: []}
      - expr: *firing
        eval_time: 12m
        exp_samples:
          - {labels: '{alertname="EinmalDeadLettersNotConfirmed", severity="critical", scope="a"}', value: 1}

  - name: a queue is stuck if it has no relay, or its relay has stopped, or one of its relays is stalled
    interval: 1m
    input_series:
      - {series: 'einmal_queue_oldest_seconds{destination="jobs"}', values: 0+60x25 0}
      - {series: 'einmal_queue_oldest_seconds{destination="stopped"}', values: 0+60x25 0}
      - {series: 'einmal_relay_stalled_seconds{destination="stopped", instance="a"}', values: Inf+0x26}
      - {series: 'einmal_queue_oldest_seconds{destination="stalled"}', values: 0+60x25 0}
      - {series: 'einmal_relay_stalled_seconds{destination="stalled", instance="a"}', values: 0x26}
      - {series: 'einmal_relay_stalled_seconds{destination="stalled", instance="b"}', values: 0+60x25 0}
    promql_expr_test:
      - {expr: *firing, eval_time: 20m, exp_samples: []}
      - expr: *firing
        eval_time: 22m
        exp_samples:
          - {labels: '{alertname="EinmalQueueIsStuck", severity="critical", destination="jobs"}', value: 1}
          - {labels: '{alertname="EinmalQueueIsStuck", severity="critical", destination="stopped"}', value: 1}
          - {labels: '{alertname="EinmalQueueIsStuck", severity="critical", destination="stalled"}', value: 1}
      - {expr: *firing, eval_time: 26m, exp_samples: []}

  - name: one dead webhook endpoint only warns, even after hours and beside a stopped relay
    interval: 1m
    input_series:
      - {series: 'einmal_queue_oldest_seconds{destination="webhooks"}', values: 0+60x120}
      - {series: 'einmal_relay_stalled_seconds{destination="webhooks", instance="a"}', values: 0x120}
      - {series: 'einmal_relay_stalled_seconds{destination="webhooks", instance="b"}', values: Inf+0x120}
    promql_expr_test:
      - {expr: *firing, eval_time: 20m, exp_samples: []}
      - expr: *firing
        eval_time: 22m
        exp_samples:
          - {labels: '{alertname="EinmalEndpointIsBehind", severity="warning", destination="webhooks"}', value: 1}
      - expr: *firing
        eval_time: 2h
        exp_samples:
          - {labels: '{alertname="EinmalEndpointIsBehind", severity="warning", destination="webhooks"}', value: 1}

  - name: the failure of all endpoints is critical, but one dead customer is not, even if the others are idle
    interval: 1m
    input_series:
      - {series: 'einmal_relay_sent_total{destination="all-fail"}', values: 0+10x1440 14400x60 14410+10x9}
      - {series: 'einmal_relay_failed_total{destination="all-fail"}', values: 0x1440 1+1x70}
      - {series: 'einmal_queue_waiting{destination="all-fail"}', values: 0x1440 10+10x70}
      - {series: 'einmal_relay_stalled_seconds{destination="all-fail"}', values: 0x1510}
      - {series: 'einmal_relay_sent_total{destination="all-reject"}', values: 0+10x1440 14400x60 14410+10x9}
      - {series: 'einmal_relay_failed_total{destination="all-reject"}', values: 0x1440 1+1x70}
      - {series: 'einmal_queue_waiting{destination="all-reject"}', values: 0x1510}
      - {series: 'einmal_relay_stalled_seconds{destination="all-reject"}', values: 0x1510}
      - {series: 'einmal_relay_dead_lettered_total{destination="all-reject"}', values: 0x1440 10+10x70}
      - {series: 'einmal_relay_sent_total{destination="one-dead"}', values: 0+10x1510}
      - {series: 'einmal_relay_failed_total{destination="one-dead"}', values: 0x1440 1+1x70}
      - {series: 'einmal_queue_waiting{destination="one-dead"}', values: 0x1440 10+10x70}
      - {series: 'einmal_relay_stalled_seconds{destination="one-dead"}', values: 0x1510}
      - {series: 'einmal_relay_sent_total{destination="one-dead-at-night"}', values: 0+10x1440 14400x60 14410+10x9}
      - {series: 'einmal_relay_failed_total{destination="one-dead-at-night"}', values: 0x1440 1+1x70}
      - {series: 'einmal_queue_waiting{destination="one-dead-at-night"}', values: 0x1440 2+2x70}
      - {series: 'einmal_relay_stalled_seconds{destination="one-dead-at-night"}', values: 0x1510}
      - {series: 'einmal_relay_sent_total{destination="scheduled"}', values: 0+10x1440 14400x60 14410+10x9}
      - {series: 'einmal_queue_waiting{destination="scheduled"}', values: 0x1440 10+10x70}
      - {series: 'einmal_relay_stalled_seconds{destination="scheduled"}', values: 0x1510}
    promql_expr_test:
      - {expr: *firing, eval_time: 24h15m, exp_samples: []}
      - expr: *firing
        eval_time: 24h22m
        exp_samples:
          - {labels: '{alertname="EinmalAllEndpointsFail", severity="critical", destination="all-fail"}', value: 1}
          - {labels: '{alertname="EinmalAllEndpointsFail", severity="critical", destination="all-reject"}', value: 1}
      - {expr: *firing, eval_time: 25h5m, exp_samples: []}

  - name: a queue that is over half full warns
    interval: 1m
    input_series:
      - {series: 'einmal_queue_filled_ratio{destination="a"}', values: 0.6x9}
      - {series: 'einmal_queue_filled_ratio{destination="b"}', values: 0.4x9}
    promql_expr_test:
      - {expr: *firing, eval_time: 4m, exp_samples: []}
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="EinmalQueueFills", severity="warning", destination="a"}', value: 1}

  - name: a RabbitMQ queue fires only when its last consumer has stopped
    interval: 1m
    input_series:
      - {series: 'einmal_amqp_consuming{queue="q", instance="a"}', values: 0x20}
      - {series: 'einmal_amqp_consuming{queue="q", instance="b"}', values: 1x9 0x10}
    promql_expr_test:
      - {expr: *firing, eval_time: 14m, exp_samples: []}
      - expr: *firing
        eval_time: 16m
        exp_samples:
          - {labels: '{alertname="EinmalRabbitMqNotConsuming", severity="critical", queue="q"}', value: 1}

  - name: a NATS or SQS queue fires only when its last worker has stopped
    interval: 1m
    input_series:
      - {series: 'einmal_pull_consuming{broker="nats", queue="q", instance="a"}', values: 0x20}
      - {series: 'einmal_pull_consuming{broker="nats", queue="q", instance="b"}', values: 1x9 0x10}
      - {series: 'einmal_pull_consuming{broker="sqs", queue="q", instance="b"}', values: 1x20}
    promql_expr_test:
      - {expr: *firing, eval_time: 14m, exp_samples: []}
      - expr: *firing
        eval_time: 16m
        exp_samples:
          - {labels: '{alertname="EinmalNotConsuming", severity="critical", broker="nats", queue="q"}', value: 1}

  - name: repeatedly missed deadlines fire, and those of one outage do not
    interval: 1m
    input_series:
      - {series: 'einmal_pull_expired_total{broker="sqs", queue="often"}', values: 0+1x14 14x10}
      - {series: 'einmal_pull_expired_total{broker="sqs", queue="once"}', values: 0x8 500x16}
    promql_expr_test:
      - {expr: *firing, eval_time: 10m, exp_samples: []}
      - expr: *firing
        eval_time: 12m
        exp_samples:
          - {labels: '{alertname="EinmalMissesDeadlines", severity="warning", broker="sqs", queue="often"}', value: 1}
      - {expr: *firing, eval_time: 21m, exp_samples: []}

  - name: retries warn immediately, and are critical only if they are many or old
    interval: 1m
    input_series:
      - {series: 'einmal_retrying{scope="poison"}', values: 1x730 0}
      - {series: 'einmal_held{scope="poison"}', values: 20x730 0}
      - {series: 'einmal_retrying_oldest_seconds{scope="poison"}', values: 0+60x730 0}
      - {series: 'einmal_answered_total{scope="poison", answer="ran_ok"}', values: 0+100x731}
      - {series: 'einmal_queue_oldest_seconds{destination="consumer:poison"}', values: 0+60x730 0}
      - {series: 'einmal_blocked_oldest_seconds{destination="consumer:poison"}', values: 0+60x730 0}
      - {series: 'einmal_retrying{scope="outage"}', values: 3x30 0}
      - {series: 'einmal_held{scope="outage"}', values: 0+100x30 0}
      - {series: 'einmal_retrying_oldest_seconds{scope="outage"}', values: 0+60x30 0}
      - {series: 'einmal_retrying{scope="transient"}', values: 50x30}
      - {series: 'einmal_retrying_oldest_seconds{scope="transient"}', values: 3x30}
    promql_expr_test:
      - expr: *firing
        eval_time: 1m
        exp_samples:
          - {labels: '{alertname="EinmalMessagesRetry", severity="warning", scope="poison"}', value: 1}
          - {labels: '{alertname="EinmalMessagesRetry", severity="warning", scope="outage"}', value: 1}
      - expr: *firing
        eval_time: 25m
        exp_samples:
          - {labels: '{alertname="EinmalMessagesRetry", severity="warning", scope="poison"}', value: 1}
          - {labels: '{alertname="EinmalMessagesRetry", severity="warning", scope="outage"}', value: 1}
          - {labels: '{alertname="EinmalRetriesPileUp", severity="critical", scope="outage"}', value: 1}
      - expr: *firing
        eval_time: 730m
        exp_samples:
          - {labels: '{alertname="EinmalMessagesRetry", severity="warning", scope="poison"}', value: 1}
          - {labels: '{alertname="EinmalRetriesPileUp", severity="critical", scope="poison"}', value: 1}
      - {expr: *firing, eval_time: 731m, exp_samples: []}

  - name: holding dead letters have their own alert, and do not count as retries
    interval: 1m
    input_series:
      - {series: 'einmal_retrying{scope="holding"}', values: 23x5 0}
      - {series: 'einmal_holding{scope="holding"}', values: 23x5 0}
      - {series: 'einmal_retrying_oldest_seconds{scope="holding"}', values: 300x5 0}
      - {series: 'einmal_retrying{scope="both"}', values: 27x5 0}
      - {series: 'einmal_holding{scope="both"}', values: 23x5 0}
      - {series: 'einmal_retrying_oldest_seconds{scope="both"}', values: 300x5 0}
      - {series: 'einmal_stored_oldest_seconds{scope="both", reason="retry"}', values: 3x2 60x2 0}
    promql_expr_test:
      - expr: *firing
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="EinmalKeysAreHeld", severity="warning", scope="holding"}', value: 1}
          - {labels: '{alertname="EinmalKeysAreHeld", severity="warning", scope="both"}', value: 1}
      - expr: *firing
        eval_time: 4m
        exp_samples:
          - {labels: '{alertname="EinmalKeysAreHeld", severity="warning", scope="holding"}', value: 1}
          - {labels: '{alertname="EinmalKeysAreHeld", severity="warning", scope="both"}', value: 1}
          - {labels: '{alertname="EinmalMessagesRetry", severity="warning", scope="both"}', value: 1}
      - {expr: *firing, eval_time: 6m, exp_samples: []}

  - name: stored messages alert if they lack a consumer or handlers, but not in a rollout or while they drain
    interval: 1m
    input_series:
      - {series: 'einmal_stored{scope="renamed", reason="worker"}', values: 30x20 0}
      - {series: 'einmal_stored{scope="moved", reason="subscription"}', values: 30x20 0}
      - {series: 'einmal_stored{scope="rollout", reason="worker"}', values: 0x17 30x2 0}
      - {series: 'einmal_stored{scope="behind", reason="handler"}', values: 200+100x20 0}
      - {series: 'einmal_stored_oldest_seconds{scope="behind", reason="handler"}', values: 100x20 0}
      - {series: 'einmal_stored{scope="draining", reason="handler"}', values: 3000-100x21}
      - {series: 'einmal_stored_oldest_seconds{scope="draining", reason="handler"}', values: 100x21}
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="EinmalMessagesUnattended", severity="critical", scope="renamed", reason="worker"}', value: 1}
          - {labels: '{alertname="EinmalMessagesUnattended", severity="critical", scope="moved", reason="subscription"}', value: 1}
          - {labels: '{alertname="EinmalStoredBacklogGrows", severity="warning", scope="behind"}', value: 1}
      - {expr: *firing, eval_time: 21m, exp_samples: []}
