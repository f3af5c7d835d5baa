# Every gateway exports the state of queues and replicas, hence `max`; it counts only its own requests, hence `sum`.
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata: {name: slimfaas, namespace: default}
spec:
  groups:
    - name: slimfaas-functions
      rules:
        - alert: SlimFaasFunctionCannotStart
          # Uses a one-minute window, because callers time out and retry.
          expr: |-
            sum by (namespace, function) (max_over_time(slimfaas_function_requests_waiting[1m])) > 0
            and max by (namespace, function) (slimfaas_autoscaler_ready_replicas) == 0
          for: 2m
          labels: {severity: warning}
          annotations:
            summary: Requests wait for {{ $labels.namespace }}/{{ $labels.function }}, which has no ready replica.
            runbook: For the reason, run `slimfaas why {{ $labels.function }}` or open the function in the dashboard.
        - alert: SlimFaasFunctionErrors
          expr: |-
            sum by (namespace, function) (rate(slimfaas_function_requests_total{code="5xx"}[5m])) > 0.1
            and sum by (namespace, function) (rate(slimfaas_function_requests_total{code="5xx"}[5m]))
            / sum by (namespace, function) (rate(slimfaas_function_requests_total[5m])) > 0.05
          for: 10m
          labels: {severity: warning}
          annotations:
            summary: More than 5 % of the requests to {{ $labels.namespace }}/{{ $labels.function }} fail with a 5xx.
            runbook: >-
              If slimfaas_rejections_total rises too, the gateway refuses requests, and its label says why; otherwise
              read the function's log.
        - alert: SlimFaasQueueBehind
          expr: max by (namespace, function) (slimfaas_function_queue_oldest_ready_seconds) > 300
          labels: {severity: warning}
          annotations:
            summary: >-
              A queued request for {{ $labels.namespace }}/{{ $labels.function }} has waited for
              {{ $value | humanizeDuration }}.
            runbook: >-
              Check on the dashboard's Queues page that the queue is not paused and that the function starts; then
              allow more replicas or a higher concurrency.
        - alert: SlimFaasDeadLetters
          # A new queue has no earlier sample, so its first dead letter also fires the alert.
          expr: |-
            max by (namespace, function) (slimfaas_function_dead_letters) > (
              max by (namespace, function) (slimfaas_function_dead_letters offset 15m)
              or 0 * max by (namespace, function) (slimfaas_function_dead_letters)
            )
          labels: {severity: warning}
          annotations:
            summary: >-
              Queued requests for {{ $labels.namespace }}/{{ $labels.function }} failed for the last time; there are
              {{ $value }} dead letters.
            runbook: >-
              The dashboard's Queues page shows the status of each attempt; correct the function, then replay or delete
              them.

    - name: slimfaas-gateways
      rules:
        - alert: SlimFaasNoLeader
          # A leader without a quorum still reports itself as leader, so running voters are counted too.
          expr: |-
            sum by (namespace) (slimfaas_store_leads) == 0
            or 2 * sum by (namespace) (slimfaas_store_votes) <= max by (namespace) (slimfaas_store_voters)
          for: 1m
          labels: {severity: critical}
          annotations:
            summary: >-
              No gateway in {{ $labels.namespace }} leads a majority of the store, so asynchronous requests and jobs
              are refused.
            runbook: >-
              A majority of the gateways must run and reach each other at port 3262; look for missing pods, network
              policies, and errors in their logs.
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
        - alert: SlimFaasDiskFull
          expr: sum by (namespace, pod) (increase(slimfaas_rejections_total{reason="storage-full"}[5m])) > 0
          labels: {severity: critical}
          annotations:
            summary: "{{ $labels.namespace }}/{{ $labels.pod }} refuses to store requests: a disk is nearly full."
            runbook: Delete dead letters, let queues drain, or give the gateways larger volumes.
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
        - alert: SlimFaasTelemetryLost
          expr: sum by (namespace, signal, reason) (rate(slimfaas_telemetry_dropped_total[5m])) > 0
          for: 10m
          labels: {severity: warning}
          annotations:
            summary: "Gateways in {{ $labels.namespace }} lose {{ $labels.signal }}: {{ $labels.reason }}."
            runbook: Check the collector; docs/telemetry.md explains each reason.
