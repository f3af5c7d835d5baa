# Early warnings, and alerts about single features. The notes at the top of ../alerts.yaml apply here too.
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata: {name: slimfaas-optional, namespace: default}
spec:
  groups:
    - name: slimfaas-functions
      rules:
        - alert: SlimFaasRolloutFailed
          expr: max by (namespace, function) (slimfaas_function_rollout_failed) > 0
          labels: {severity: warning}
          annotations:
            summary: The new release of {{ $labels.namespace }}/{{ $labels.function }} has not become ready.
            runbook: The workload's RolloutFailed Event has the cause. Correct the release, or roll it back.
        - alert: SlimFaasFunctionAwaitsAgent
          expr: max by (namespace, function) (slimfaas_function_awaits_agent) > 0
          for: 10m
          labels: {severity: warning}
          annotations:
            summary: "{{ $labels.namespace }}/{{ $labels.function }} cannot sleep: the agent of its node does not report."
            runbook: >-
              Repair the node agent, or move the function's pods. Once the function is idle,
              `slimfaas why {{ $labels.function }}` names the node.
        - alert: SlimFaasRedirectUnconfirmed
          # `increase` would miss the first occurrence, with which the series begins.
          expr: |-
            sum by (namespace) (
              slimfaas_service_switches_total{outcome=~"unconfirmed|agent_missing"} > (
                last_over_time(slimfaas_service_switches_total[15m] offset 15m) or 0 * slimfaas_service_switches_total
              )
            )
          labels: {severity: warning}
          annotations:
            summary: A node agent did not confirm its redirect when a function in {{ $labels.namespace }} went to sleep.
            runbook: >-
              Callers on that node may be refused while a pod stops. `slimfaas check` names nodes without a ready agent;
              see docs/reference/services.md#nodes-without-a-working-agent.
        - alert: SlimFaasFunctionErrors
          expr: |-
            sum by (namespace, function) (rate(slimfaas_function_requests_total{code="5xx"}[5m])) > 0.1
            and sum by (namespace, function) (rate(slimfaas_function_requests_total{code="5xx"}[5m]))
            / sum by (namespace, function) (rate(slimfaas_function_requests_total[5m])) > 0.05
            unless on (namespace, function) max_over_time(slimfaas_function_scheduled_off[10m])
          for: 10m
          labels: {severity: warning}
          annotations:
            summary: More than 5 % of the requests to {{ $labels.namespace }}/{{ $labels.function }} fail with a 5xx.
            runbook: >-
              If slimfaas_rejections_total rises too, the gateway refuses requests, and its label says why; otherwise
              read the function's log.
        - alert: SlimFaasDeadLettersEvicted
          # `increase` would miss evictions before a new queue's first sample.
          expr: |-
            max by (namespace, function) (slimfaas_async_dead_letters_evicted_total) > (
              max by (namespace, function) (last_over_time(slimfaas_async_dead_letters_evicted_total[15m] offset 15m))
              or 0 * max by (namespace, function) (slimfaas_async_dead_letters_evicted_total)
            )
          labels: {severity: critical}
          annotations:
            summary: >-
              Dead letters of {{ $labels.namespace }}/{{ $labels.function }} exceed a limit, and some are lost.
            runbook: >-
              The function has `WhenFull: DropOldest`, and a client has filled its share. `slimfaas queue clients` names it.
              Correct the function or that caller; see docs/operations/fair-shares.md.
        - alert: SlimFaasNamespaceFillsStore
          expr: max by (namespace) (slimfaas_namespace_queue_share_ratio) > 0.5
          for: 5m
          labels: {severity: warning}
          annotations:
            summary: >-
              The namespace {{ $labels.namespace }} uses {{ $value | humanizePercentage }} of its share of the store.
            runbook: >-
              Its calls get 429 at the limit. Drain or purge its queues, or enlarge the volume; see
              docs/operations/fair-shares.md.
        - alert: SlimFaasClientFillsQueue
          expr: max by (namespace, function) (slimfaas_function_largest_client_ratio) > 0.5
          for: 5m
          labels: {severity: warning}
          annotations:
            summary: >-
              One client uses {{ $value | humanizePercentage }} of its share of the queue of
              {{ $labels.namespace }}/{{ $labels.function }}.
            runbook: >-
              That client gets 429 at the limit. `slimfaas queue clients` names it, and `slimfaas queue purge --client`
              deletes what it holds. If it is a proxy, all callers behind it share that fate; see
              docs/operations/fair-shares.md.

    - name: slimfaas-kafka
      rules:
        - alert: SlimFaasKafkaUnreachable
          expr: max by (namespace, topic, group) (slimfaaskafka_up) == 0
          for: 5m
          labels: {severity: warning}
          annotations:
            summary: The connector cannot read the offsets of the group {{ $labels.group }} in {{ $labels.topic }}.
            runbook: The connector's log names the cause; see docs/guides/kafka.md#troubleshooting.
        - alert: SlimFaasKafkaStalled
          # The backlog of an Off period gets the time of a wake. A binding names its function as NAME or NAME.NAMESPACE.
          # If the connector's namespace has no such function, NAME is that of the gateways' namespace.
          # A function has the series of its replicas from its first use, which a binding with a backlog causes.
          expr: |-
            max by (namespace, topic, group) (
              slimfaaskafka_stalled_seconds
              unless on (namespace, function) max_over_time(slimfaas_function_scheduled_off[10m])
              unless on (function) label_join(max_over_time(slimfaas_function_scheduled_off[10m]), "function", ".", "function", "namespace")
              unless (
                slimfaaskafka_stalled_seconds
                and on (function) (max_over_time(slimfaas_function_scheduled_off[10m]) and on (namespace) slimfaas_functions)
                unless on (namespace, function) slimfaas_autoscaler_desired_replicas
              )
            ) > 300
          labels: {severity: warning}
          annotations:
            summary: The group {{ $labels.group }} has committed nothing in a partition of {{ $labels.topic }} for five minutes.
            runbook: >-
              The records wait in Kafka until its retention ends. The connector's log has the partition, and the response
              of the gateway or the function.
        - alert: SlimFaasKafkaRecordsNotDelivered
          # `increase` would miss what happens before the first scrape.
          expr: |-
            count by (namespace, topic, group, outcome) (
              increase(slimfaaskafka_records_total{outcome!="delivered"}[15m]) > 0
              or (slimfaaskafka_records_total{outcome!="delivered"} > 0 unless last_over_time(slimfaaskafka_records_total[15m] offset 15m))
            )
          labels: {severity: warning}
          annotations:
            summary: "The group {{ $labels.group }} gave up on records of {{ $labels.topic }}: {{ $labels.outcome }}."
            runbook: >-
              The connector's log has their offsets. Records that were set aside are in the function's queue or among its
              dead letters. Expired ones were deleted by the topic's retention.
              See docs/reference/kafka.md#delivery.
        - alert: SlimFaasKafkaRecordsTruncated
          expr: |-
            count by (namespace, topic, group) (
              increase(slimfaaskafka_truncated_records_total[15m]) > 0
              or (slimfaaskafka_truncated_records_total > 0 unless last_over_time(slimfaaskafka_truncated_records_total[15m] offset 15m))
            )
          labels: {severity: warning}
          annotations:
            summary: Records of {{ $labels.topic }} were delivered without their key or some headers.
            runbook: The connector's log has their offsets. Move large data into the value; see docs/reference/kafka.md#request-format.

    - name: slimfaas-lost-work
      rules:
        - alert: SlimFaasResponsesDropped
          # `increase` would miss the first drop, with which the series may begin.
          expr: |-
            max by (namespace, function) (slimfaas_async_dropped_responses_total) > (
              max by (namespace, function) (last_over_time(slimfaas_async_dropped_responses_total[15m] offset 15m))
              or 0 * max by (namespace, function) (slimfaas_async_dropped_responses_total)
            )
          labels: {severity: warning}
          annotations:
            summary: Results or callbacks of {{ $labels.namespace }}/{{ $labels.function }} lack the body of their response.
            runbook: The bodies are too large, or the store has no room for them; see docs/operations/fair-shares.md.
        - alert: SlimFaasResultsEvicted
          # `increase` would miss evictions before a new queue's first sample.
          expr: |-
            max by (namespace, function) (
              slimfaas_async_results_evicted_total + slimfaas_async_idempotency_keys_evicted_total
            ) > (
              max by (namespace, function) (
                last_over_time(slimfaas_async_results_evicted_total[15m] offset 15m)
                + last_over_time(slimfaas_async_idempotency_keys_evicted_total[15m] offset 15m)
              )
              or 0 * max by (namespace, function) (slimfaas_async_results_evicted_total)
            )
          labels: {severity: warning}
          annotations:
            summary: Results or idempotency keys of {{ $labels.namespace }}/{{ $labels.function }} are evicted before they expire.
            runbook: >-
              The function has `WhenFull: DropOldest`, and a client has filled its share. Shorten their retention, or enlarge
              the volume; see docs/operations/fair-shares.md.
        - alert: SlimFaasEventsLost
          # A series begins with its first delivery, which `increase` does not see.
          expr: |-
            sum by (namespace, event, outcome) (
              increase(slimfaas_event_deliveries_total{outcome!~"delivered|asleep|gone"}[15m]) > 0
              or (slimfaas_event_deliveries_total{outcome!~"delivered|asleep|gone"} > 0 unless last_over_time(slimfaas_event_deliveries_total[15m] offset 15m))
              or label_replace(increase(slimfaas_event_subscribers_gone_total[15m]) > 0, "outcome", "gone", "", "")
            )
          labels: {severity: warning}
          annotations:
            summary: "Events {{ $labels.event }} in {{ $labels.namespace }} did not reach a subscriber: {{ $labels.outcome }}."
            runbook: The gateways' log names the subscriber. Broadcast events are not kept; see docs/guides/events.md.
        - alert: SlimFaasWorkRejected
          expr: |-
            sum by (namespace, reason) (
              increase(slimfaas_rejections_total{reason=~"queue-full|queue-unavailable|events-full"}[5m])
            ) > 0
          for: 1m
          labels: {severity: warning}
          annotations:
            summary: "The gateways in {{ $labels.namespace }} reject asynchronous calls or events: {{ $labels.reason }}."
            runbook: Callers that do not retry lose this work. `slimfaas_async_refused_total` names the full queues.
        - alert: SlimFaasConnectionsRejected
          expr: |-
            sum by (namespace, reason) (
              increase(slimfaas_rejections_total{reason=~"too-many-connections|too-many-waiting"}[5m])
            ) > 0
          for: 1m
          labels: {severity: warning}
          annotations:
            summary: "The gateways in {{ $labels.namespace }} reject requests: {{ $labels.reason }}."
            runbook: The gateways' log names a client that exceeds its share. Block it at the ingress, or raise the memory limit.
        - alert: SlimFaasJobRunsRejected
          expr: sum by (namespace) (increase(slimfaas_job_runs_refused_total[15m])) > 0
          labels: {severity: warning}
          annotations:
            summary: "The gateways in {{ $labels.namespace }} reject or postpone runs of jobs."
            runbook: With the admin token, `GET /job/NAME` shows the client of each queued run; see docs/reference/jobs.md.
        - alert: SlimFaasQueuePaused
          expr: max by (namespace, function) (slimfaas_function_queue_paused) > 0
          for: 15m
          labels: {severity: warning}
          annotations:
            summary: An operator has paused the queue of {{ $labels.namespace }}/{{ $labels.function }}.
            runbook: Resume it on the dashboard's Queues page before it is full.
        - alert: SlimFaasOrderedCallsStuck
          expr: |-
            max by (namespace, function) (slimfaas_function_queue_blocked_items) > 0
            unless max by (namespace, function) (increase(slimfaas_async_succeeded_total[5m])) > 0
          for: 15m
          labels: {severity: warning}
          annotations:
            summary: "{{ $value }} calls of {{ $labels.namespace }}/{{ $labels.function }} wait for an earlier one, and none succeeds."
            runbook: The first call of their ordering key is delayed, failing or running. See the dashboard's Queues page.
        - alert: SlimFaasJobRunsFailed
          expr: sum by (namespace, outcome) (increase(slimfaas_job_runs_ended_total{outcome!="succeeded"}[15m])) > 0
          labels: {severity: warning}
          annotations:
            summary: "Runs of jobs in {{ $labels.namespace }} have {{ $labels.outcome }}."
            runbook: The leader's log and the dashboard's Jobs page have the run and the reason.
        - alert: SlimFaasJobRunsStuck
          expr: |-
            max by (namespace, job) (slimfaas_job_runs{state="queued"}) > 0
            unless max by (namespace, job) (max_over_time(slimfaas_job_runs{state="started"}[5m])) > 0
            or sum by (namespace) (increase(slimfaas_job_runs_not_taken_total[5m])) > 0
          for: 15m
          labels: {severity: warning}
          annotations:
            summary: Runs of jobs in {{ $labels.namespace }} do not start.
            runbook: A dependency is not ready, or the cluster rejects the Job. The leader's log has the reason.
        - alert: SlimFaasSchedulesMissed
          expr: |-
            sum by (namespace) (increase(slimfaas_job_schedules_skipped_total[15m])) > 0
            or sum by (namespace) (increase(slimfaas_async_scheduled_total{outcome!="stored"}[15m])) > 0
          labels: {severity: warning}
          annotations:
            summary: Schedules in {{ $labels.namespace }} have skipped or postponed an instant.
            runbook: The leader's log names the schedule. Its last run is unfinished, its job is invalid, or its queue is full.

    # The series of a process end when it cannot be scraped. These rules need no particular name of a scrape job.
    - name: slimfaas-availability
      rules:
        - alert: SlimFaasAgentDown
          expr: |-
            sum by (namespace, pod) (up == 0 and on (job, instance) last_over_time(slimfaas_agent_pinned[1d]))
            or (
              group by (namespace) (last_over_time(slimfaas_agent_pinned[1d]))
              unless group by (namespace) (slimfaas_agent_pinned)
            )
          for: 5m
          labels: {severity: warning}
          annotations:
            summary: Node agents in {{ $labels.namespace }} are down, so new pods on their nodes get no identity and no guard.
            runbook: "`slimfaas check` names nodes without a ready agent. After an uninstall, silence this for a day."
        - alert: SlimFaasNoKafkaConnector
          expr: |-
            group by (namespace) (last_over_time(slimfaaskafka_up[1d]))
            unless group by (namespace) (slimfaaskafka_up)
          for: 5m
          labels: {severity: critical}
          annotations:
            summary: No Kafka connector in {{ $labels.namespace }} reports, so records wait in their topics.
            runbook: Check the connector's pods and their log. After an uninstall, silence this for a day.

    - name: slimfaas-gateways
      rules:
        - alert: SlimFaasNamespaceUnlisted
          expr: max by (namespace) (slimfaas_namespace_unlisted) > 0
          for: 5m
          labels: {severity: warning}
          annotations:
            summary: A gateway cannot list all workloads of the namespace {{ $labels.namespace }}, and does not wake those.
            runbook: The gateway's log names the kind whose list fails, and `slimfaas check` a missing permission.
        - alert: SlimFaasNamespaceNotEvaluable
          expr: max by (namespace) (slimfaas_namespace_not_evaluable) > 0
          for: 5m
          labels: {severity: warning}
          annotations:
            summary: The namespace {{ $labels.namespace }} exceeds its budget, so some or all of its functions or jobs answer 503, and it may stay awake.
            runbook: The metric's label `reason` names the cause, and the gateway's log gives the remedy.
        - alert: SlimFaasWatchesFailing
          expr: sum by (namespace) (increase(slimfaas_api_server_watch_failures_total[3m])) > 0
          for: 10m
          labels: {severity: warning}
          annotations:
            summary: The gateways in {{ $labels.namespace }} cannot watch pods or workloads, so their view is outdated.
            runbook: The log of a gateway has the reason, such as a missing permission or an unreachable API server.
        - alert: SlimFaasApiServerSlow
          expr: max by (namespace) (min_over_time(slimfaas_api_server_requests_waiting[5m])) > 0
          for: 5m
          labels: {severity: warning}
          annotations:
            summary: The gateways in {{ $labels.namespace }} send requests faster than the API server answers.
            runbook: Wakes go first, so functions may stay up. Check the API server's latency, and its flow control.
        - alert: SlimFaasStoreNotJoined
          expr: slimfaas_store_problem{kind=~"opening|no_leader|replaced|catching_up|under_replicated"} == 1
          for: 5m
          labels: {severity: warning}
          annotations:
            summary: >-
              {{ $labels.namespace }}/{{ $labels.pod }} reports a missing copy of the store: {{ $labels.kind }}.
            runbook: >-
              Restart no other gateway. Run `slimfaas store status`, and see docs/operations/operations.md#troubleshooting.
        - alert: SlimFaasClockOffset
          # The store's time stays ahead after a correction, which is reported only while it is new.
          expr: |-
            abs(slimfaas_store_clock_offset_seconds) > 60
            unless abs(
              slimfaas_store_clock_offset_seconds
              + on (namespace) group_left () max by (namespace) (slimfaas_store_clock_ahead_seconds offset 15m)
            ) <= 60
          for: 5m
          labels: {severity: warning}
          annotations:
            summary: >-
              The clock of {{ $labels.namespace }}/{{ $labels.pod }} differs from the store's time by
              {{ $value | humanizeDuration }}.
            runbook: Check the time synchronization of the nodes, and see docs/operations/operations.md#wrong-clocks.
        - alert: SlimFaasQueueNearlyFull
          expr: max by (namespace) (slimfaas_store_queued_bytes / slimfaas_store_quota_bytes) > 0.7
          for: 10m
          labels: {severity: warning}
          annotations:
            summary: Queued requests in {{ $labels.namespace }} use {{ $value | humanizePercentage }} of their quota.
            runbook: Callers get 429 at the limit. To make room, see docs/operations/operations.md#full-disk.
        - alert: SlimFaasGatewaySilent
          expr: max by (namespace) (slimfaas_peers_silent) > 0
          for: 2m
          labels: {severity: warning}
          annotations:
            summary: >-
              {{ $value }} gateways in {{ $labels.namespace }} do not report the activity of their functions, so
              nothing is scaled down.
            runbook: >-
              The other gateways' logs name them; check that all have the same key and can be reached at port 3262.
        - alert: SlimFaasStoreBehind
          expr: max by (namespace, node) (slimfaas_store_lag_entries) > 10000
          for: 5m
          labels: {severity: warning}
          annotations:
            summary: The store of {{ $labels.node }} in {{ $labels.namespace }} lacks {{ $value }} log entries.
            runbook: >-
              Check that the pod runs and that its disk is not slow (slimfaas_store_sync_seconds_total); until it has
              caught up, restart no other gateway.
        - alert: SlimFaasForgedTags
          expr: sum by (namespace, pod) (increase(slimfaas_agent_tags_forged_total[10m])) > 0
          labels: {severity: critical}
          annotations:
            summary: >-
              Connections with forged identity tags reached the node of {{ $labels.namespace }}/{{ $labels.pod }}; they
              were treated as external.
            runbook: >-
              slimfaas_agent_forged_tags names their source addresses; find out what runs there. After a change of the
              tag keys, check that all agents have the new ones.
        - alert: SlimFaasAgentNotPinned
          expr: min by (namespace, pod) (slimfaas_agent_pinned) == 0
          for: 5m
          labels: {severity: warning}
          annotations:
            summary: "Each restart of {{ $labels.namespace }}/{{ $labels.pod }} opens the private pods of its node."
            runbook: Mount a bpffs on the node and restart the agent; see docs/operations/platforms.md#nodes-without-a-bpffs.
        - alert: SlimFaasAgentLimitExceeded
          # A series only appears when its limit is first exceeded, which increase() does not see.
          expr: |-
            count by (limit) (
              increase(slimfaas_agent_limits_exceeded_total{limit!="denials"}[15m]) > 0
              or (slimfaas_agent_limits_exceeded_total{limit!="denials"} unless last_over_time(slimfaas_agent_limits_exceeded_total[15m] offset 15m))
            )
          labels: {severity: warning}
          annotations:
            summary: "{{ $value }} node agents ignore objects because of their limit on {{ $labels.limit }}."
            runbook: The agents' log names the namespace and the consequence; see docs/reference/identity.md#size-limits.
        - alert: SlimFaasTelemetryLost
          expr: sum by (namespace, signal, reason) (rate(slimfaas_telemetry_dropped_total[5m])) > 0
          for: 10m
          labels: {severity: warning}
          annotations:
            summary: "Gateways in {{ $labels.namespace }} lose {{ $labels.signal }}: {{ $labels.reason }}."
            runbook: Check the collector; docs/operations/telemetry.md explains each reason.
