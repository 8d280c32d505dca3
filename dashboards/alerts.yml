# A counter's series starts with its first increment, which `increase` does not see. The rules for events that must not
# happen even once therefore also match a series that is new.
groups:
  - name: einmal
    rules:
      - alert: EinmalNotReady
        expr: einmal_health_issue{severity=~"not_ready|fatal"} == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.component }} on {{ $labels.instance }} is not ready ({{ $labels.issue }}). Its health endpoint names the cause."

      - alert: EinmalDegraded
        expr: einmal_health_issue{severity="degraded"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.component }} on {{ $labels.instance }} is degraded ({{ $labels.issue }}). Its health endpoint names the cause."

      - alert: EinmalRedisLostData
        expr: >-
          increase(einmal_redis_data_losses_total[15m]) > 0
          or (einmal_redis_data_losses_total unless last_over_time(einmal_redis_data_losses_total[1d] offset 15m))
        labels: {severity: critical}
        annotations:
          summary: "Redis has lost outcomes of {{ $labels.prefix }}, so their duplicates run again. Check its persistence and failover settings."

      - alert: EinmalStandsStill
        expr: >-
          einmal_in_flight > 0 unless on (instance, scope)
          rate(einmal_answered_total{answer!~"unsettled|in_progress|not_yet"}[5m]) > 0
          unless on (instance, scope) einmal_paused == 1
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.scope }} on {{ $labels.instance }} is stalled: it has messages in flight and finishes none. Check its health endpoint, then the services that its handler calls."

      - alert: EinmalStoreFails
        expr: sum by (scope, kind) (rate(einmal_store_errors_total[2m])) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The store of {{ $labels.scope }} is failing ({{ $labels.kind }}), so messages are waiting. If it is full, raise its limit; otherwise fix the error in the worker's log. Don't empty the store, because duplicates would run again."

      - alert: EinmalManyDeadLetters
        expr: >-
          sum by (scope) (rate(einmal_dead_lettered_total[5m]))
          > 0.05 * sum by (scope) (rate(einmal_received_total[5m]))
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.scope }} dead-letters more than 5% of its messages. Find the reason with `einmal dead-letters`, fix it, then run `einmal redrive`."

      # The age replaces `for`, so that this fires within a minute of the first failure. Both gauges include the holding
      # dead letters, which have their own alert.
      - alert: EinmalMessagesRetry
        expr: >-
          max by (scope) (einmal_retrying - einmal_holding or einmal_retrying) > 0
          and max by (scope) (einmal_retrying_oldest_seconds) >= 20
          unless (max by (scope) (einmal_holding) > 0
          and max by (scope) (einmal_stored_oldest_seconds{reason="retry"}) < 20)
        labels: {severity: warning}
        annotations:
          summary: "Messages of {{ $labels.scope }} keep failing ({{ $value }} for now), and hold the later messages of their keys. `einmal queue retries` shows their errors and ages."

      - alert: EinmalKeysAreHeld
        expr: max by (scope) (einmal_holding) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Dead letters of {{ $labels.scope }} hold their keys ({{ $value }} for now), so the later messages of those keys wait. `einmal queue retries` prints the commands to redrive or archive them."

      - alert: EinmalRetriesPileUp
        expr: >-
          max by (scope) (einmal_retrying + einmal_held)
          > clamp_min(0.05 * sum by (scope) (increase(einmal_answered_total{answer="ran_ok"}[15m]))
          or 0 * max by (scope) (einmal_retrying), 10)
          and max by (scope) (einmal_retrying_oldest_seconds) > 600
          or max by (scope) (einmal_retrying + einmal_held)
          and max by (scope) (einmal_retrying_oldest_seconds) > 12 * 3600
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} messages of {{ $labels.scope }} are retrying, holding dead letters or held, the oldest for over 15 minutes. `einmal queue retries` shows their errors, and the dead letters to redrive or archive."

      # The workers that are still running export this on behalf of the missing consumer.
      - alert: EinmalMessagesUnattended
        expr: max by (scope, reason) (einmal_stored{reason=~"worker|subscription"}) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} stored messages of {{ $labels.scope }} have no {{ $labels.reason }}, so they can't run. A consumer or a topic was probably renamed or removed. `einmal queue retries` gives the remedy."

      - alert: EinmalStoredBacklogGrows
        expr: >-
          max by (scope) (einmal_stored{reason="handler"})
          >= clamp_min(max by (scope) (einmal_stored{reason="handler"} offset 5m), 10)
          and max by (scope) (einmal_stored_oldest_seconds{reason="handler"}) > 60
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} stored messages of {{ $labels.scope }} wait only for a handler, and their number is not falling. Raise the concurrency, or add workers."

      - alert: EinmalDeadLettersNotConfirmed
        expr: sum by (scope) (rate(einmal_dead_letter_errors_total[5m])) > 0
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.scope }} can't publish dead letters, and will stop taking messages. Check that their topic or queue exists, and that the worker may write to it."

      # A dead webhook endpoint keeps its messages waiting for days, while the relay delivers all others. A stopped relay
      # reports infinity, which `< 1e9` leaves out. Retrying messages have their own alerts.
      - alert: EinmalQueueIsStuck
        expr: >-
          max by (destination) (einmal_queue_oldest_seconds) > 900
          unless max by (destination) (einmal_relay_stalled_seconds < 1e9) <= 900
          unless max by (destination) (einmal_blocked_oldest_seconds) > 900
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "A message for {{ $labels.destination }} has waited for over 15 minutes. Check that its relay or worker is running and not paused, and that the destination accepts messages."

      - alert: EinmalEndpointIsBehind
        expr: >-
          max by (destination) (einmal_queue_oldest_seconds) > 900
          and max by (destination) (einmal_relay_stalled_seconds < 1e9) <= 900
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The relay of {{ $labels.destination }} is working, but a message has waited for over 15 minutes, because its endpoint is failing or slow. The relay's log names the error."

      # No metric names endpoints. Failures without a confirmation could be one dead endpoint on a quiet night, so the
      # undelivered messages must also exceed half of the usual traffic. A day has 96 periods of 15 minutes.
      - alert: EinmalAllEndpointsFail
        expr: >-
          max by (destination) (delta(einmal_queue_waiting[15m]))
          + (sum by (destination) (increase(einmal_relay_dead_lettered_total[15m]))
          or 0 * max by (destination) (einmal_queue_waiting))
          > clamp_min(0.5 * sum by (destination) (increase(einmal_relay_sent_total[1d])) / 96, 10)
          and sum by (destination) (increase(einmal_relay_sent_total[15m])) == 0
          and sum by (destination) (increase(einmal_relay_failed_total[1h])) > 0
          and max by (destination) (einmal_relay_stalled_seconds < 1e9) <= 900
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "No endpoint of {{ $labels.destination }} has confirmed a message for over 15 minutes, while new messages keep failing. Find the error in the relay's log, and check your DNS, proxy, firewall and signing secrets."

      - alert: EinmalQueueFills
        expr: max by (destination) (einmal_queue_filled_ratio) > 0.5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.destination }} is over half full; when it is full, new work is refused. Add workers, or raise its limit."

      - alert: EinmalWebhooksLost
        expr: >-
          increase(einmal_http_webhooks_lost_total{answer!="not-checked"}[15m]) > 0
          or (einmal_http_webhooks_lost_total{answer!="not-checked"}
          unless last_over_time(einmal_http_webhooks_lost_total[1d] offset 15m))
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.scope }} refused webhooks ({{ $labels.answer }}) whose sender does not retry. Fix the cause, then redeliver them at the sender."

      # Only a warning, because these requests may be forged.
      - alert: EinmalWebhooksNotChecked
        expr: >-
          increase(einmal_http_webhooks_lost_total{answer="not-checked"}[15m]) > 0
          or (einmal_http_webhooks_lost_total{answer="not-checked"}
          unless last_over_time(einmal_http_webhooks_lost_total[1d] offset 15m))
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.scope }} could not verify webhooks whose sender may not retry. Fix the tenant lookup or the verification, then redeliver them at the sender."

      # Only a warning, because anyone can send a wrong signature to an idle endpoint.
      - alert: EinmalWebhooksRefused
        expr: >-
          (increase(einmal_http_webhooks_refused_total{reason=~"signature|unexpected|timestamp|certificate|unavailable"}[15m]) > 0
          or (einmal_http_webhooks_refused_total{reason=~"signature|unexpected|timestamp|certificate|unavailable"}
          unless last_over_time(einmal_http_webhooks_refused_total[1d] offset 15m)))
          unless on (instance, scope) rate(einmal_http_webhooks_verified_total[5m]) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.scope }} on {{ $labels.instance }} refuses webhooks and verifies none. Check the reason label and the secret, then redeliver them at the sender."

      - alert: EinmalKafkaOffsetReset
        expr: >-
          increase(einmal_kafka_offset_resets_total[15m]) > 0
          or (einmal_kafka_offset_resets_total unless last_over_time(einmal_kafka_offset_resets_total[1d] offset 15m))
        labels: {severity: critical}
        annotations:
          summary: "Kafka no longer had the offset of {{ $labels.instance }}: records may have been deleted unread. Find the partition in its log, and have the producer send them again."

      - alert: EinmalRabbitMqNotConsuming
        expr: max by (queue) (einmal_amqp_consuming) == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "No worker is consuming {{ $labels.queue }}. Check a worker's health endpoint, the broker, the queue and the user's permissions."

      - alert: EinmalRabbitMqQueueDeleted
        expr: >-
          increase(einmal_amqp_queue_deletions_total[15m]) > 0
          or (einmal_amqp_queue_deletions_total unless last_over_time(einmal_amqp_queue_deletions_total[1d] offset 15m))
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.queue }} was deleted, and is declared again without its messages. Restore the bindings that the service does not make itself, and have the producers resend what was lost."

      - alert: EinmalNotConsuming
        expr: max by (broker, queue) (einmal_pull_consuming) == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "No worker is consuming {{ $labels.queue }} on {{ $labels.broker }}. Check a worker's health endpoint, the broker, the queue or consumer, and the permissions."

      # One outage misses the deadlines of all held messages together, so only repeated misses fire.
      - alert: EinmalMissesDeadlines
        expr: sum by (broker, queue) (rate(einmal_pull_expired_total[5m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Workers of {{ $labels.queue }} keep missing acknowledgement deadlines, so {{ $labels.broker }} redelivers messages and may reach its delivery limit. Check the permission to extend them, or raise AckWait or the visibility timeout."
