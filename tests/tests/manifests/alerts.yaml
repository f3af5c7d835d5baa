# For `promtool test rules`: each alert fires in the namespace `ill`, and not for the similar series in `well`.
rule_files: [alerts.yaml]
tests:
  - interval: 1m
    input_series:
      # SlimFaasFunctionCannotStart: nothing is ready; one replica is; a request has waited for a minute.
      - {series: 'slimfaas_function_requests_waiting{namespace="ill", function="broken"}', values: 0 2x20}
      - {series: 'slimfaas_autoscaler_ready_replicas{namespace="ill", function="broken"}', values: 0x21}
      - {series: 'slimfaas_function_requests_waiting{namespace="well", function="busy"}', values: 2x21}
      - {series: 'slimfaas_autoscaler_ready_replicas{namespace="well", function="busy"}', values: 1x21}
      - {series: 'slimfaas_function_requests_waiting{namespace="well", function="slow"}', values: 0x18 1x3}
      - {series: 'slimfaas_autoscaler_ready_replicas{namespace="well", function="slow"}', values: 0x21}
      # A node is being started.
      - {series: 'slimfaas_function_requests_waiting{namespace="well", function="pending"}', values: 1x21}
      - {series: 'slimfaas_autoscaler_ready_replicas{namespace="well", function="pending"}', values: 0x21}
      - {series: 'slimfaas_function_awaits_node{namespace="well", function="pending"}', values: 1x21}

      # SlimFaasRolloutFailed: it has just failed; it was rolled back.
      - {series: 'slimfaas_function_rollout_failed{namespace="ill", function="broken"}', values: _x20 1}
      - {series: 'slimfaas_function_rollout_failed{namespace="well", function="repaired"}', values: 1x17 stale}

      # SlimFaasFunctionAwaitsAgent: lasting; during the restart of an agent.
      - {series: 'slimfaas_function_awaits_agent{namespace="ill", function="broken"}', values: 1x21}
      - {series: 'slimfaas_function_awaits_agent{namespace="well", function="busy"}', values: _x18 1x3}

      # SlimFaasRedirectUnconfirmed: for the first time; long ago; confirmed by all.
      - {series: 'slimfaas_service_switches_total{namespace="ill", outcome="unconfirmed"}', values: _x10 1x10}
      - {series: 'slimfaas_service_switches_total{namespace="well", outcome="unconfirmed"}', values: 1x21}
      - {series: 'slimfaas_service_switches_total{namespace="well", outcome="done"}', values: 0+1x21}

      # SlimFaasFunctionErrors: 9 % and 1 per second; 1 % and 1 per second; 100 % and 0.05 per second.
      - {series: 'slimfaas_function_requests_total{namespace="ill", function="broken", code="5xx"}', values: 0+60x21}
      - {series: 'slimfaas_function_requests_total{namespace="ill", function="broken", code="2xx"}', values: 0+600x21}
      - {series: 'slimfaas_function_requests_total{namespace="well", function="busy", code="5xx"}', values: 0+60x21}
      - {series: 'slimfaas_function_requests_total{namespace="well", function="busy", code="2xx"}', values: 0+6000x21}
      - {series: 'slimfaas_function_requests_total{namespace="well", function="rare", code="5xx"}', values: 0+3x21}

      # SlimFaasWriteFailing: lasting; during the restart of a webhook.
      - {series: 'slimfaas_function_write_failing{namespace="ill", function="broken"}', values: 1x21}
      - {series: 'slimfaas_function_write_failing{namespace="well", function="busy"}', values: _x17 1 1 1 stale}

      # SlimFaasFunctionUnprotected: lasting; during the restart of an agent.
      - {series: 'slimfaas_function_unprotected{namespace="ill", function="broken"}', values: 1x21}
      - {series: 'slimfaas_function_unprotected{namespace="well", function="busy"}', values: _x19 1 stale}

      # SlimFaasQueueBehind
      - {series: 'slimfaas_function_queue_oldest_ready_seconds{namespace="ill", function="broken"}', values: 0+60x21}
      - {series: 'slimfaas_function_queue_oldest_ready_seconds{namespace="well", function="busy"}', values: 290x21}

      # Neither SlimFaasQueueBehind nor SlimFaasFunctionErrors: an Off period has just ended.
      - {series: 'slimfaas_function_scheduled_off{namespace="well", function="off"}', values: 1x17 stale}
      - {series: 'slimfaas_function_queue_oldest_ready_seconds{namespace="well", function="off"}', values: 0+60x21}
      - {series: 'slimfaas_function_requests_total{namespace="well", function="off", code="5xx"}', values: 0+60x21}

      # SlimFaasDeadLetters: one more than before, the first of a new queue; old ones, deleted ones.
      - {series: 'slimfaas_function_dead_letters{namespace="ill", function="broken"}', values: 3x10 4x10}
      - {series: 'slimfaas_function_dead_letters{namespace="ill", function="new"}', values: _x10 1x10}
      - {series: 'slimfaas_function_dead_letters{namespace="well", function="old"}', values: 3x21}
      - {series: 'slimfaas_function_dead_letters{namespace="well", function="scrape-failed"}', values: 3x4 stale 3x15}
      - {series: 'slimfaas_function_dead_letters{namespace="well", function="corrected"}', values: 3x10 0x10}

      # SlimFaasRetriesPostponed: lasting; for a minute; none.
      - {series: 'slimfaas_function_queue_postponed_items{namespace="ill", function="down"}', values: 9x21}
      - {series: 'slimfaas_function_queue_postponed_items{namespace="well", function="back"}', values: _x19 9 stale}
      - {series: 'slimfaas_function_queue_postponed_items{namespace="well", function="busy"}', values: 0x21}

      # SlimFaasResultsUnread: lasting; until the results are read.
      - {series: 'slimfaas_function_queue_awaiting_room_items{namespace="ill", function="unread"}', values: 9x21}
      - {series: 'slimfaas_function_queue_awaiting_room_items{namespace="well", function="busy"}', values: 0x17 9x4}

      # SlimFaasDeadLettersEvicted: before the first sample; long ago.
      - {series: 'slimfaas_async_dead_letters_evicted_total{namespace="ill", function="new"}', values: _x10 7x10}
      - {series: 'slimfaas_async_dead_letters_evicted_total{namespace="well", function="old"}', values: 7x21}
      - {series: 'slimfaas_async_dead_letters_evicted_total{namespace="well", function="scrape-failed"}', values: 7x4 stale 7x15}

      # SlimFaasNamespaceFillsStore: lasting; a short burst.
      - {series: 'slimfaas_namespace_queue_share_ratio{namespace="ill"}', values: 0.9x21}
      - {series: 'slimfaas_namespace_queue_share_ratio{namespace="well"}', values: 0x17 0.9x4}

      # SlimFaasClientFillsQueue: lasting; a short burst.
      - {series: 'slimfaas_function_largest_client_ratio{namespace="ill", function="flooded"}', values: 0.9x21}
      - {series: 'slimfaas_function_largest_client_ratio{namespace="well", function="busy"}', values: 0x17 0.9x4}

      # SlimFaasResultsEvicted: results before the first sample, further keys; long ago.
      - {series: 'slimfaas_async_results_evicted_total{namespace="ill", function="new"}', values: _x10 7x10}
      - {series: 'slimfaas_async_idempotency_keys_evicted_total{namespace="ill", function="new"}', values: _x10 0x10}
      - {series: 'slimfaas_async_results_evicted_total{namespace="ill", function="flooded"}', values: 0x21}
      - {series: 'slimfaas_async_idempotency_keys_evicted_total{namespace="ill", function="flooded"}', values: 0+5x21}
      - {series: 'slimfaas_async_results_evicted_total{namespace="well", function="old"}', values: 7x21}
      - {series: 'slimfaas_async_idempotency_keys_evicted_total{namespace="well", function="old"}', values: 7x21}

      # SlimFaasResponsesDropped: with the first sample; long ago.
      - {series: 'slimfaas_async_dropped_responses_total{namespace="ill", function="new"}', values: _x10 1x10}
      - {series: 'slimfaas_async_dropped_responses_total{namespace="well", function="old"}', values: 1x21}
      - {series: 'slimfaas_async_dropped_responses_total{namespace="well", function="scrape-failed"}', values: 1x4 stale 1x15}

      # SlimFaasEventsLost: the first failures, further ones; old ones, and outcomes that are no loss.
      - {series: 'slimfaas_event_deliveries_total{namespace="ill", event="paid", outcome="refused"}', values: _x10 60x10}
      - {series: 'slimfaas_event_deliveries_total{namespace="ill", event="paid", outcome="cut"}', values: 1x10 2x10}
      - {series: 'slimfaas_event_deliveries_total{namespace="well", event="paid", outcome="refused"}', values: 60x21}
      - {series: 'slimfaas_event_deliveries_total{namespace="well", event="paid", outcome="delivered"}', values: 0+9x21}
      - {series: 'slimfaas_event_deliveries_total{namespace="well", event="paid", outcome="asleep"}', values: 0+9x21}
      - {series: 'slimfaas_event_deliveries_total{namespace="well", event="scrape-failed", outcome="refused"}', values: 60x4 stale 60x15}
      # All replicas of a function had left; only some had.
      - {series: 'slimfaas_event_subscribers_gone_total{namespace="ill"}', values: 0x10 2x10}
      - {series: 'slimfaas_event_subscribers_gone_total{namespace="well"}', values: 0x21}
      - {series: 'slimfaas_event_deliveries_total{namespace="well", event="paid", outcome="gone"}', values: 0+9x21}

      # SlimFaasWorkRejected: now; in the past.
      - {series: 'slimfaas_rejections_total{namespace="ill", pod="slimfaas-0", reason="queue-full"}', values: 0x16 3x4}
      - {series: 'slimfaas_rejections_total{namespace="well", pod="slimfaas-0", reason="queue-full"}', values: 3x21}

      # SlimFaasConnectionsRejected: now; in the past.
      - {series: 'slimfaas_rejections_total{namespace="ill", pod="slimfaas-0", reason="too-many-waiting"}', values: 0x16 3x4}
      - {series: 'slimfaas_rejections_total{namespace="well", pod="slimfaas-0", reason="too-many-waiting"}', values: 3x21}

      # SlimFaasJobRunsRejected: the first rejection; an old one.
      - {series: 'slimfaas_job_runs_refused_total{namespace="ill"}', values: 0x10 1x10}
      - {series: 'slimfaas_job_runs_refused_total{namespace="well"}', values: 1x21}

      # SlimFaasQueuePaused: for long; during a repair.
      - {series: 'slimfaas_function_queue_paused{namespace="ill", function="broken"}', values: 1x21}
      - {series: 'slimfaas_function_queue_paused{namespace="well", function="busy"}', values: 0x15 1x5}

      # SlimFaasOrderedCallsStuck: without and with progress.
      - {series: 'slimfaas_function_queue_blocked_items{namespace="ill", function="broken"}', values: 4x21}
      - {series: 'slimfaas_async_succeeded_total{namespace="ill", function="broken"}', values: 9x21}
      - {series: 'slimfaas_function_queue_blocked_items{namespace="well", function="busy"}', values: 4x21}
      - {series: 'slimfaas_async_succeeded_total{namespace="well", function="busy"}', values: 0+1x21}

      # SlimFaasJobRunsFailed: the first failure; successes, and an old failure.
      - {series: 'slimfaas_job_runs_ended_total{namespace="ill", outcome="failed"}', values: 0x10 1x10}
      - {series: 'slimfaas_job_runs_ended_total{namespace="well", outcome="failed"}', values: 1x21}
      - {series: 'slimfaas_job_runs_ended_total{namespace="well", outcome="succeeded"}', values: 0+1x21}

      # SlimFaasJobRunsStuck: none starts; the cluster rejects them; they wait for a running one.
      - {series: 'slimfaas_job_runs{namespace="ill", job="report", state="queued"}', values: 2x21}
      - {series: 'slimfaas_job_runs{namespace="ill", job="report", state="started"}', values: 0x21}
      - {series: 'slimfaas_job_runs_not_taken_total{namespace="ill"}', values: 0+1x21}
      - {series: 'slimfaas_job_runs{namespace="well", job="report", state="queued"}', values: 2x21}
      - {series: 'slimfaas_job_runs{namespace="well", job="report", state="started"}', values: 1x21}

      # SlimFaasSchedulesMissed: of a job, of a function; all stored.
      - {series: 'slimfaas_job_schedules_skipped_total{namespace="ill"}', values: 0x10 1x10}
      - {series: 'slimfaas_async_scheduled_total{namespace="alone", outcome="refused"}', values: 0x10 1x10}
      - {series: 'slimfaas_async_scheduled_total{namespace="well", outcome="stored"}', values: 0+1x21}

      # SlimFaasNoGateway: the only one was killed; one of two was.
      - {series: 'slimfaas_functions{namespace="ill", pod="slimfaas-0"}', values: 3x17 stale}
      - {series: 'slimfaas_functions{namespace="well", pod="slimfaas-0"}', values: 3x10 stale}
      - {series: 'slimfaas_functions{namespace="well", pod="slimfaas-1"}', values: 3x21}

      # SlimFaasAgentDown: one does not answer; all are gone; one was replaced, and another target is down.
      - {series: 'slimfaas_agent_pinned{namespace="ill", pod="slimfaas-agent-c", job="agents", instance="c"}', values: 1x10 stale}
      - {series: 'up{namespace="ill", pod="slimfaas-agent-c", job="agents", instance="c"}', values: 1x10 0x10}
      - {series: 'slimfaas_agent_pinned{namespace="alone", pod="slimfaas-agent-d"}', values: 1x10 stale}
      - {series: 'slimfaas_agent_pinned{namespace="well", pod="slimfaas-agent-e", job="agents", instance="e"}', values: 1x10 stale}
      - {series: 'up{namespace="well", job="other", instance="e"}', values: 0x21}

      # SlimFaasNoKafkaConnector: gone; restarting.
      - {series: 'slimfaaskafka_up{namespace="ill", topic="gone"}', values: 1x10 stale}
      - {series: 'slimfaaskafka_up{namespace="well", topic="restarted"}', values: 1x18 stale}

      # SlimFaasNamespaceUnlisted: lasting; for a moment after a start.
      - {series: 'slimfaas_namespace_unlisted{namespace="ill"}', values: 1x21}
      - {series: 'slimfaas_namespace_unlisted{namespace="well"}', values: _x19 1 stale}

      # SlimFaasNamespaceNotEvaluable: lasting; until a large object is deleted.
      - {series: 'slimfaas_namespace_not_evaluable{namespace="ill", reason="memory"}', values: 1x21}
      - {series: 'slimfaas_namespace_not_evaluable{namespace="well", reason="object_size"}', values: _x19 1 stale}

      # SlimFaasWatchesFailing: lasting; during a restart of the API server.
      - {series: 'slimfaas_api_server_watch_failures_total{namespace="ill"}', values: 0+2x21}
      - {series: 'slimfaas_api_server_watch_failures_total{namespace="well"}', values: 0x17 9x4}

      # SlimFaasApiServerSlow: lasting; a mass wake.
      - {series: 'slimfaas_api_server_requests_waiting{namespace="ill"}', values: 40x21}
      - {series: 'slimfaas_api_server_requests_waiting{namespace="well"}', values: 0x18 500x3}

      # SlimFaasNoLeader: none leads; one leads alone; one leads, and one of three is down.
      - {series: 'slimfaas_store_leads{namespace="ill", pod="slimfaas-0"}', values: 0x21}
      - {series: 'slimfaas_store_leads{namespace="alone", pod="slimfaas-0"}', values: 1x21}
      - {series: 'slimfaas_store_votes{namespace="alone", pod="slimfaas-0"}', values: 1x21}
      - {series: 'slimfaas_store_voters{namespace="alone", pod="slimfaas-0"}', values: 3x21}
      - {series: 'slimfaas_store_leads{namespace="well", pod="slimfaas-0"}', values: 0x21}
      - {series: 'slimfaas_store_leads{namespace="well", pod="slimfaas-1"}', values: 1x21}
      - {series: 'slimfaas_store_votes{namespace="well", pod="slimfaas-0"}', values: 1x21}
      - {series: 'slimfaas_store_votes{namespace="well", pod="slimfaas-1"}', values: 1x21}
      - {series: 'slimfaas_store_voters{namespace="well", pod="slimfaas-1"}', values: 3x21}

      # Every kind of store problem; one that has ended, a short stall, and a restart.
      - {series: 'slimfaas_store_problem{namespace="ill", kind="log_conflict"}', values: 1x21}
      - {series: 'slimfaas_store_problem{namespace="ill", kind="diverged"}', values: 1x21}
      - {series: 'slimfaas_store_problem{namespace="ill", kind="disk_stalled"}', values: 1x21}
      - {series: 'slimfaas_store_problem{namespace="ill", kind="failed"}', values: 1x21}
      - {series: 'slimfaas_store_problem{namespace="ill", kind="corrupt"}', values: 1x21}
      - {series: 'slimfaas_store_problem{namespace="ill", kind="other_version"}', values: 1x21}
      - {series: 'slimfaas_store_problem{namespace="ill", kind="awaiting_peers"}', values: 1x21}
      - {series: 'slimfaas_store_problem{namespace="ill", kind="opening"}', values: 1x21}
      - {series: 'slimfaas_store_problem{namespace="ill", kind="no_leader"}', values: 1x21}
      - {series: 'slimfaas_store_problem{namespace="ill", kind="replaced"}', values: 1x21}
      - {series: 'slimfaas_store_problem{namespace="ill", kind="catching_up"}', values: 1x21}
      - {series: 'slimfaas_store_problem{namespace="ill", kind="under_replicated"}', values: 1x21}
      - {series: 'slimfaas_store_problem{namespace="ill", kind="split_brain"}', values: 1x21}
      - {series: 'slimfaas_store_problem{namespace="ill", pod="slimfaas-1", kind="disk_full"}', values: 1x21}
      - {series: 'slimfaas_store_problem{namespace="well", kind="log_conflict"}', values: 1x10 0x10}
      - {series: 'slimfaas_store_problem{namespace="well", kind="disk_stalled"}', values: 0x19 1 0}
      - {series: 'slimfaas_store_problem{namespace="well", kind="opening"}', values: 0x17 1x3}

      # SlimFaasSplitBrain: two leaders that do not know of each other.
      - {series: 'slimfaas_store_leads{namespace="split", pod="slimfaas-0"}', values: 1x21}
      - {series: 'slimfaas_store_leads{namespace="split", pod="slimfaas-1"}', values: 1x21}

      # SlimFaasClockOffset: behind; ahead; a little ahead; while a restarted gateway verifies its clock.
      - {series: 'slimfaas_store_clock_offset_seconds{namespace="ill", pod="slimfaas-0"}', values: -7200x21}
      - {series: 'slimfaas_store_clock_offset_seconds{namespace="ill", pod="slimfaas-1"}', values: 61x21}
      - {series: 'slimfaas_store_clock_offset_seconds{namespace="well", pod="slimfaas-0"}', values: 9x21}
      - {series: 'slimfaas_store_clock_offset_seconds{namespace="well", pod="slimfaas-1"}', values: 0x18 600x3}
      # A correction that is recent, and one that is not.
      - {series: 'slimfaas_store_clock_ahead_seconds{namespace="ill", pod="slimfaas-0"}', values: 0x10 7200x10}
      - {series: 'slimfaas_store_clock_ahead_seconds{namespace="corrected", pod="slimfaas-0"}', values: 7200x21}
      - {series: 'slimfaas_store_clock_offset_seconds{namespace="corrected", pod="slimfaas-0"}', values: -7200x21}

      # SlimFaasQueueNearlyFull
      - {series: 'slimfaas_store_queued_bytes{namespace="ill"}', values: 71x21}
      - {series: 'slimfaas_store_quota_bytes{namespace="ill"}', values: 100x21}
      - {series: 'slimfaas_store_queued_bytes{namespace="well"}', values: 69x21}
      - {series: 'slimfaas_store_quota_bytes{namespace="well"}', values: 100x21}

      # SlimFaasGatewaySilent: for long, and for a minute.
      - {series: 'slimfaas_peers_silent{namespace="ill", pod="slimfaas-0"}', values: 1x21}
      - {series: 'slimfaas_peers_silent{namespace="well", pod="slimfaas-0"}', values: 0x18 1x2}

      # SlimFaasStoreBehind
      - {series: 'slimfaas_store_lag_entries{namespace="ill", node="slimfaas-1"}', values: 10001x21}
      - {series: 'slimfaas_store_lag_entries{namespace="well", node="slimfaas-1"}', values: 9999x21}

      # SlimFaasDiskFull: now; in the past; other rejections.
      - {series: 'slimfaas_rejections_total{namespace="ill", pod="slimfaas-0", reason="storage-full"}', values: 0+1x21}
      - {series: 'slimfaas_rejections_total{namespace="well", pod="slimfaas-0", reason="storage-full"}', values: 5x21}
      - {series: 'slimfaas_rejections_total{namespace="well", pod="slimfaas-0", reason="not-found"}', values: 0+1x21}

      # SlimFaasForgedTags
      - {series: 'slimfaas_agent_tags_forged_total{namespace="ill", pod="slimfaas-agent-a"}', values: 0x15 1x6}
      - {series: 'slimfaas_agent_tags_forged_total{namespace="well", pod="slimfaas-agent-b"}', values: 1x21}

      # SlimFaasAgentNotPinned
      - {series: 'slimfaas_agent_pinned{namespace="ill", pod="slimfaas-agent-a"}', values: 0x21}
      - {series: 'slimfaas_agent_pinned{namespace="well", pod="slimfaas-agent-b"}', values: 1x21}

      # SlimFaasPodsUnclassified: for long, and for a moment.
      - {series: 'slimfaas_agent_pods_unclassified{namespace="ill", pod="slimfaas-agent-a"}', values: 1x21}
      - {series: 'slimfaas_agent_pods_unclassified{namespace="well", pod="slimfaas-agent-b"}', values: 0x19 1x1}

      # SlimFaasAgentLimitExceeded: again, for the first time, long ago, and harmless.
      - {series: 'slimfaas_agent_limits_exceeded_total{limit="pods"}', values: 0+1x21}
      - {series: 'slimfaas_agent_limits_exceeded_total{limit="rules"}', values: _x15 1x6}
      - {series: 'slimfaas_agent_limits_exceeded_total{limit="services"}', values: 1x21}
      - {series: 'slimfaas_agent_limits_exceeded_total{limit="denials"}', values: 0+1x21}

      # SlimFaasTelemetryLost: for long, and once.
      - {series: 'slimfaas_telemetry_dropped_total{namespace="ill", signal="logs"}', values: 0+5x21}
      - {series: 'slimfaas_telemetry_dropped_total{namespace="well", signal="logs"}', values: 0x17 99x4}
    promql_expr_test:
      - expr: sum without (alertstate, severity) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {value: 1, labels: '{alertname="SlimFaasFunctionCannotStart", namespace="ill", function="broken"}'}
          - {value: 1, labels: '{alertname="SlimFaasRolloutFailed", namespace="ill", function="broken"}'}
          - {value: 1, labels: '{alertname="SlimFaasFunctionAwaitsAgent", namespace="ill", function="broken"}'}
          - {value: 1, labels: '{alertname="SlimFaasRedirectUnconfirmed", namespace="ill"}'}
          - {value: 1, labels: '{alertname="SlimFaasFunctionErrors", namespace="ill", function="broken"}'}
          - {value: 1, labels: '{alertname="SlimFaasQueueBehind", namespace="ill", function="broken"}'}
          - {value: 1, labels: '{alertname="SlimFaasDeadLetters", namespace="ill", function="broken"}'}
          - {value: 1, labels: '{alertname="SlimFaasDeadLetters", namespace="ill", function="new"}'}
          - {value: 1, labels: '{alertname="SlimFaasRetriesPostponed", namespace="ill", function="down"}'}
          - {value: 1, labels: '{alertname="SlimFaasResultsUnread", namespace="ill", function="unread"}'}
          - {value: 1, labels: '{alertname="SlimFaasDeadLettersEvicted", namespace="ill", function="new"}'}
          - {value: 1, labels: '{alertname="SlimFaasNamespaceFillsStore", namespace="ill"}'}
          - {value: 1, labels: '{alertname="SlimFaasClientFillsQueue", namespace="ill", function="flooded"}'}
          - {value: 1, labels: '{alertname="SlimFaasResultsEvicted", namespace="ill", function="new"}'}
          - {value: 1, labels: '{alertname="SlimFaasResultsEvicted", namespace="ill", function="flooded"}'}
          - {value: 1, labels: '{alertname="SlimFaasResponsesDropped", namespace="ill", function="new"}'}
          - {value: 1, labels: '{alertname="SlimFaasEventsLost", namespace="ill", event="paid", outcome="refused"}'}
          - {value: 1, labels: '{alertname="SlimFaasEventsLost", namespace="ill", event="paid", outcome="cut"}'}
          - {value: 1, labels: '{alertname="SlimFaasEventsLost", namespace="ill", outcome="gone"}'}
          - {value: 1, labels: '{alertname="SlimFaasWorkRejected", namespace="ill", reason="queue-full"}'}
          - {value: 1, labels: '{alertname="SlimFaasConnectionsRejected", namespace="ill", reason="too-many-waiting"}'}
          - {value: 1, labels: '{alertname="SlimFaasJobRunsRejected", namespace="ill"}'}
          - {value: 1, labels: '{alertname="SlimFaasQueuePaused", namespace="ill", function="broken"}'}
          - {value: 1, labels: '{alertname="SlimFaasOrderedCallsStuck", namespace="ill", function="broken"}'}
          - {value: 1, labels: '{alertname="SlimFaasJobRunsFailed", namespace="ill", outcome="failed"}'}
          - {value: 1, labels: '{alertname="SlimFaasJobRunsStuck", namespace="ill", job="report"}'}
          - {value: 1, labels: '{alertname="SlimFaasJobRunsStuck", namespace="ill"}'}
          - {value: 1, labels: '{alertname="SlimFaasSchedulesMissed", namespace="ill"}'}
          - {value: 1, labels: '{alertname="SlimFaasSchedulesMissed", namespace="alone"}'}
          - {value: 1, labels: '{alertname="SlimFaasNoGateway", namespace="ill"}'}
          - {value: 1, labels: '{alertname="SlimFaasAgentDown", namespace="ill", pod="slimfaas-agent-c"}'}
          - {value: 1, labels: '{alertname="SlimFaasAgentDown", namespace="alone"}'}
          - {value: 1, labels: '{alertname="SlimFaasNoKafkaConnector", namespace="ill"}'}
          - {value: 1, labels: '{alertname="SlimFaasNamespaceNotEvaluable", namespace="ill"}'}
          - {value: 1, labels: '{alertname="SlimFaasNamespaceUnlisted", namespace="ill"}'}
          - {value: 1, labels: '{alertname="SlimFaasWatchesFailing", namespace="ill"}'}
          - {value: 1, labels: '{alertname="SlimFaasApiServerSlow", namespace="ill"}'}
          - {value: 1, labels: '{alertname="SlimFaasNoLeader", namespace="ill"}'}
          - {value: 1, labels: '{alertname="SlimFaasNoLeader", namespace="alone"}'}
          - {value: 1, labels: '{alertname="SlimFaasLogConflict", namespace="ill", kind="log_conflict"}'}
          - {value: 1, labels: '{alertname="SlimFaasStoreDiverged", namespace="ill", kind="diverged"}'}
          - {value: 1, labels: '{alertname="SlimFaasStoreUnavailable", namespace="ill", kind="disk_stalled"}'}
          - {value: 1, labels: '{alertname="SlimFaasStoreUnavailable", namespace="ill", kind="failed"}'}
          - {value: 1, labels: '{alertname="SlimFaasStoreUnavailable", namespace="ill", kind="corrupt"}'}
          - {value: 1, labels: '{alertname="SlimFaasStoreUnavailable", namespace="ill", kind="other_version"}'}
          - {value: 1, labels: '{alertname="SlimFaasStoreUnavailable", namespace="ill", kind="awaiting_peers"}'}
          - {value: 1, labels: '{alertname="SlimFaasStoreNotJoined", namespace="ill", kind="opening"}'}
          - {value: 1, labels: '{alertname="SlimFaasStoreNotJoined", namespace="ill", kind="no_leader"}'}
          - {value: 1, labels: '{alertname="SlimFaasStoreNotJoined", namespace="ill", kind="replaced"}'}
          - {value: 1, labels: '{alertname="SlimFaasStoreNotJoined", namespace="ill", kind="catching_up"}'}
          - {value: 1, labels: '{alertname="SlimFaasStoreNotJoined", namespace="ill", kind="under_replicated"}'}
          - {value: 1, labels: '{alertname="SlimFaasSplitBrain", namespace="ill"}'}
          - {value: 1, labels: '{alertname="SlimFaasSplitBrain", namespace="split"}'}
          - {value: 1, labels: '{alertname="SlimFaasDiskFull", namespace="ill", pod="slimfaas-1"}'}
          - {value: 1, labels: '{alertname="SlimFaasClockOffset", namespace="ill", pod="slimfaas-0"}'}
          - {value: 1, labels: '{alertname="SlimFaasClockOffset", namespace="ill", pod="slimfaas-1"}'}
          - {value: 1, labels: '{alertname="SlimFaasQueueNearlyFull", namespace="ill"}'}
          - {value: 1, labels: '{alertname="SlimFaasGatewaySilent", namespace="ill"}'}
          - {value: 1, labels: '{alertname="SlimFaasStoreBehind", namespace="ill", node="slimfaas-1"}'}
          - {value: 1, labels: '{alertname="SlimFaasDiskFull", namespace="ill", pod="slimfaas-0"}'}
          - {value: 1, labels: '{alertname="SlimFaasForgedTags", namespace="ill", pod="slimfaas-agent-a"}'}
          - {value: 1, labels: '{alertname="SlimFaasAgentNotPinned", namespace="ill", pod="slimfaas-agent-a"}'}
          - {value: 1, labels: '{alertname="SlimFaasPodsUnclassified", namespace="ill", pod="slimfaas-agent-a"}'}
          - {value: 1, labels: '{alertname="SlimFaasAgentLimitExceeded", limit="pods"}'}
          - {value: 1, labels: '{alertname="SlimFaasAgentLimitExceeded", limit="rules"}'}
          - {value: 1, labels: '{alertname="SlimFaasWriteFailing", namespace="ill", function="broken"}'}
          - {value: 1, labels: '{alertname="SlimFaasFunctionUnprotected", namespace="ill", function="broken"}'}
          - {value: 1, labels: '{alertname="SlimFaasTelemetryLost", namespace="ill", signal="logs"}'}

  # The Kafka connector.
  - interval: 1m
    input_series:
      # SlimFaasKafkaUnreachable: lasting; during the restart of a broker.
      - {series: 'slimfaaskafka_up{namespace="ill", topic="t"}', values: 0x21}
      - {series: 'slimfaaskafka_up{namespace="well", topic="t"}', values: 1x18 0x3}

      # SlimFaasKafkaStalled: lasting; during a slow call.
      - {series: 'slimfaaskafka_stalled_seconds{namespace="ill", topic="t"}', values: 0+60x21}
      - {series: 'slimfaaskafka_stalled_seconds{namespace="well", topic="t"}', values: 0x18 60 120 180}

      # SlimFaasKafkaStalled: a function of that name is off elsewhere; the receiver is off, or has just been.
      - {series: 'slimfaaskafka_stalled_seconds{namespace="ill", topic="namesake", function="off"}', values: 0+60x21}
      - {series: 'slimfaaskafka_stalled_seconds{namespace="well", topic="near", function="off"}', values: 0+60x21}
      - {series: 'slimfaaskafka_stalled_seconds{namespace="well", topic="far", function="off.shop"}', values: 0+60x21}
      - {series: 'slimfaas_function_scheduled_off{namespace="well", function="off"}', values: 1x21}
      - {series: 'slimfaas_function_scheduled_off{namespace="shop", function="off"}', values: 1x17 stale}

      # SlimFaasKafkaStalled: the function of the gateways' namespace is off, and the connector has its own; it has none.
      - {series: 'slimfaaskafka_stalled_seconds{namespace="ill", topic="served", function="common"}', values: 0+60x21}
      - {series: 'slimfaaskafka_stalled_seconds{namespace="well", topic="unserved", function="common"}', values: 0+60x21}
      - {series: 'slimfaas_autoscaler_desired_replicas{namespace="ill", function="common"}', values: 1x21}
      - {series: 'slimfaas_function_scheduled_off{namespace="gateways", function="common"}', values: 1x21}
      - {series: 'slimfaas_functions{namespace="gateways"}', values: 2x21}

      # SlimFaasKafkaRecordsNotDelivered: just now, and before the first scrape; long ago, and never.
      - {series: 'slimfaaskafka_records_total{namespace="ill", outcome="expired"}', values: 0x15 1x6}
      - {series: 'slimfaaskafka_records_total{namespace="ill", outcome="expired", topic="new"}', values: _x15 1x6}
      - {series: 'slimfaaskafka_records_total{namespace="ill", outcome="set_aside"}', values: 0+1x21}
      - {series: 'slimfaaskafka_records_total{namespace="well", outcome="expired"}', values: 1x21}
      - {series: 'slimfaaskafka_records_total{namespace="well", outcome="set_aside"}', values: _x15 0x6}
      - {series: 'slimfaaskafka_records_total{namespace="well", outcome="delivered"}', values: 0+60x21}

      # SlimFaasKafkaRecordsTruncated: just now; long ago.
      - {series: 'slimfaaskafka_truncated_records_total{namespace="ill", topic="t"}', values: 0x15 1x6}
      - {series: 'slimfaaskafka_truncated_records_total{namespace="well", topic="t"}', values: 1x21}
      - {series: 'slimfaaskafka_truncated_records_total{namespace="well", topic="scrape-failed"}', values: 1x4 stale 1x15}
    promql_expr_test:
      - expr: sum without (alertstate, severity) (ALERTS{alertstate="firing", alertname=~"SlimFaasKafka.*"})
        eval_time: 20m
        exp_samples:
          - {value: 1, labels: '{alertname="SlimFaasKafkaUnreachable", namespace="ill", topic="t"}'}
          - {value: 1, labels: '{alertname="SlimFaasKafkaStalled", namespace="ill", topic="t"}'}
          - {value: 1, labels: '{alertname="SlimFaasKafkaStalled", namespace="ill", topic="namesake"}'}
          - {value: 1, labels: '{alertname="SlimFaasKafkaStalled", namespace="ill", topic="served"}'}
          - {value: 1, labels: '{alertname="SlimFaasKafkaRecordsNotDelivered", namespace="ill", outcome="expired"}'}
          - {value: 1, labels: '{alertname="SlimFaasKafkaRecordsNotDelivered", namespace="ill", outcome="expired", topic="new"}'}
          - {value: 1, labels: '{alertname="SlimFaasKafkaRecordsNotDelivered", namespace="ill", outcome="set_aside"}'}
          - {value: 1, labels: '{alertname="SlimFaasKafkaRecordsTruncated", namespace="ill", topic="t"}'}

  # Without any series, as when no gateway was ever scraped. Agents and the connector are optional.
  - interval: 1m
    promql_expr_test:
      - expr: sum without (alertstate, severity) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {value: 1, labels: '{alertname="SlimFaasNoGateway"}'}
