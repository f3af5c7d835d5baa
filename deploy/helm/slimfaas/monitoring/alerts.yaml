# The default alerts, on which a person must act. optional/alerts.yaml has the others.
#
# Every gateway exports the state of queues and replicas, hence `max`; it counts only its own requests, hence `sum`.
# Earlier values are read with `last_over_time`, since one failed scrape would make a series look new.
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata: {name: slimfaas, namespace: default}
spec:
  groups:
    - name: slimfaas
      rules:
        - alert: SlimFaasNoGateway
          # The series of a process end when it cannot be scraped, so the name of the scrape job does not matter.
          expr: |-
            group by (namespace) (last_over_time(slimfaas_functions[1d])) unless group by (namespace) (slimfaas_functions)
            or absent_over_time(slimfaas_functions[1d])
          for: 1m
          labels: {severity: critical}
          annotations:
            summary: No gateway in {{ $labels.namespace }} is up, so calls fail and schedules do not fire.
            runbook: Check the gateways' pods, and that Prometheus can scrape them. After an uninstall, delete these rules.
        - alert: SlimFaasFunctionCannotStart
          # Uses a one-minute window, because callers time out and retry.
          expr: |-
            sum by (namespace, function) (max_over_time(slimfaas_function_requests_waiting[1m])) > 0
            and max by (namespace, function) (slimfaas_autoscaler_ready_replicas) == 0
            unless max by (namespace, function) (slimfaas_function_awaits_node) > 0
          for: 2m
          labels: {severity: warning}
          annotations:
            summary: Requests wait for {{ $labels.namespace }}/{{ $labels.function }}, which has no ready replica.
            runbook: For the reason, run `slimfaas why {{ $labels.function }}` or open the function in the dashboard.
        - alert: SlimFaasWriteFailing
          expr: max by (namespace, function) (slimfaas_function_write_failing) > 0
          for: 5m
          labels: {severity: warning}
          annotations:
            summary: "{{ $labels.namespace }}/{{ $labels.function }} cannot be scaled, stopped or restored."
            runbook: The Event NotScaled of that workload or CronJob has the API server's message, often that of a webhook.
        - alert: SlimFaasFunctionUnprotected
          expr: max by (namespace, function) (slimfaas_function_unprotected) > 0
          for: 2m
          labels: {severity: critical}
          annotations:
            summary: "The guard of a pod of {{ $labels.namespace }}/{{ $labels.function }} is missing or unconfirmed."
            runbook: The function's Event Unprotected names the cause; see docs/operations/why.md#protection.
        - alert: SlimFaasPodsUnclassified
          expr: max by (namespace, pod) (slimfaas_agent_pods_unclassified) > 0
          for: 2m
          labels: {severity: critical}
          annotations:
            summary: "{{ $value }} new pods on the node of {{ $labels.namespace }}/{{ $labels.pod }} are open, even if they are private."
            runbook: The API server has not reported them to the agent. Check the agent's log and its connection to the API server.
        - alert: SlimFaasQueueBehind
          # The backlog of an Off period gets the time of a wake.
          expr: |-
            max by (namespace, function) (slimfaas_function_queue_oldest_ready_seconds) > 300
            unless on (namespace, function) max_over_time(slimfaas_function_scheduled_off[10m])
          labels: {severity: warning}
          annotations:
            summary: >-
              A queued request for {{ $labels.namespace }}/{{ $labels.function }} has waited for
              {{ $value | humanizeDuration }}.
            runbook: >-
              `slimfaas why {{ $labels.function }}` names the reason and its remedy, such as a paused queue or a limit;
              see docs/guides/asynchronous.md#when-calls-wait.
        - alert: SlimFaasRetriesPostponed
          expr: max by (namespace, function) (slimfaas_function_queue_postponed_items) > 0
          for: 2m
          labels: {severity: warning}
          annotations:
            summary: >-
              Queued requests for {{ $labels.namespace }}/{{ $labels.function }} keep failing, so their retries are
              postponed.
            runbook: >-
              Read the function's log, and check the services that it needs. The requests become dead letters an hour
              after their first failure; see docs/guides/asynchronous.md#when-a-function-fails.
        - alert: SlimFaasResultsUnread
          expr: max by (namespace, function) (slimfaas_function_queue_awaiting_room_items) > 0
          for: 5m
          labels: {severity: warning}
          annotations:
            summary: >-
              Queued requests for {{ $labels.namespace }}/{{ $labels.function }} wait, because their client's unread
              results fill its share.
            runbook: >-
              `slimfaas queue clients` names the client. Have it read its results, repair the receiver of its callbacks,
              or set WhenFull to DropOldest; see docs/guides/asynchronous.md#when-calls-wait.
        - alert: SlimFaasDeadLetters
          # A new queue has no earlier sample, so its first dead letter also fires the alert.
          expr: |-
            max by (namespace, function) (slimfaas_function_dead_letters) > (
              max by (namespace, function) (last_over_time(slimfaas_function_dead_letters[15m] offset 15m))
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
        - alert: SlimFaasDiskFull
          expr: |-
            sum by (namespace, pod) (slimfaas_store_problem{kind="disk_full"}) > 0
            or sum by (namespace, pod) (increase(slimfaas_rejections_total{reason="storage-full"}[5m])) > 0
          labels: {severity: critical}
          annotations:
            summary: "{{ $labels.namespace }}/{{ $labels.pod }} refuses to store requests: a disk is nearly full."
            runbook: Free space on the volumes, or enlarge them; see docs/operations/operations.md#full-disk.
        - alert: SlimFaasNoLeader
          # Also fires if the running voters are no majority.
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
              policies, and errors in their logs. If volumes are lost, see docs/operations/operations.md#quorum-loss.
        - alert: SlimFaasStoreUnavailable
          expr: slimfaas_store_problem{kind=~"disk_stalled|failed|corrupt|other_version|awaiting_peers"} == 1
          for: 1m
          labels: {severity: critical}
          annotations:
            summary: >-
              {{ $labels.namespace }}/{{ $labels.pod }} cannot use its store: {{ $labels.kind }}.
            runbook: >-
              `slimfaas store status` names the cause and the next step; see docs/operations/operations.md#troubleshooting.
        - alert: SlimFaasSplitBrain
          # Gateways that cannot reach each other do not report the problem, so leaders are counted too.
          expr: |-
            sum by (namespace) (slimfaas_store_problem{kind="split_brain"}) > 0
            or sum by (namespace) (slimfaas_store_leads) > 1
          for: 1m
          labels: {severity: critical}
          annotations:
            summary: The gateways in {{ $labels.namespace }} use more than one store.
            runbook: Compare them with `slimfaas store status`, and follow docs/operations/operations.md#troubleshooting.
        - alert: SlimFaasLogConflict
          expr: slimfaas_store_problem{kind="log_conflict"} == 1
          labels: {severity: critical}
          annotations:
            summary: >-
              {{ $labels.namespace }}/{{ $labels.pod }} has committed requests that the leader lacks.
            runbook: >-
              Keep this volume, which may be their only copy, and follow docs/operations/operations.md#troubleshooting.
        - alert: SlimFaasStoreDiverged
          expr: slimfaas_store_problem{kind="diverged"} == 1
          labels: {severity: critical}
          annotations:
            summary: >-
              The state of {{ $labels.namespace }}/{{ $labels.pod }} differs from a peer's at the same log index.
            runbook: >-
              Take a backup on each gateway, and follow docs/operations/operations.md#troubleshooting.
