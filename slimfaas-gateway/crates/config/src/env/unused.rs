//! Options of other versions that have no effect here, so that they are not reported as unknown.

pub(super) struct UnusedOptions {
    pub(super) why: &'static str,
    /// Option names, separated by spaces.
    names: &'static str,
}

impl UnusedOptions {
    pub(super) fn names(&self) -> impl Iterator<Item = &'static str> + use<> {
        self.names.split(' ')
    }
}

pub(super) const UNUSED: &[UnusedOptions] = &[
    UnusedOptions {
        why: "appsettings files are not read: set their options as variables",
        names: "ASPNETCORE_ENVIRONMENT DOTNET_ENVIRONMENT",
    },
    UnusedOptions {
        why: "calls are not filtered by host name: use an ingress",
        names: "AllowedHosts",
    },
    UnusedOptions {
        why: "the store has no such setting",
        names: "SlimFaas__BaseSlimDataUrl BASE_SLIMDATA_URL \
                RaftClientHandler__ConnectTimeoutMilliseconds \
                SLIMDATA_SOCKETS_HTTP_HANDLER_TIMEOUT \
                RaftClientHandler__PooledConnectionLifetimeMinutes \
                RaftClientHandler__PooledConnectionIdleTimeoutSeconds \
                RaftClientHandler__MaxConnectionsPerServer SlimData__Configuration \
                SLIMDATA_CONFIGURATION SlimData__AllowColdStart SlimData__WarmupRounds \
                SlimData__BatchMode SlimData__BatchPartitionCount SlimData__LowLoadFastPath \
                SlimData__LowLoadRequestsPerSecond SlimData__QueueLowLatencyEnabled \
                SlimData__QueueMutationMaxWaitMilliseconds SlimData__BackupDirectory \
                SlimData__BackupIntervalSeconds SlimData__WalMemoryManagement \
                SlimData__SnapshotIntervalEntries SlimData__SnapshotIntervalBytes \
                SlimData__Files__MaxInFlightBytes SlimData__Files__UnknownLengthReservationBytes \
                SlimData__Files__MaxPendingTransfers SlimData__Files__QueueWaitTimeoutSeconds \
                SlimData__Files__DropPageCache SlimData__Membership__ChangeTimeoutSeconds \
                SlimData__Membership__AnnouncementTimeoutSeconds \
                SlimData__Membership__RemovalMissingCycles",
    },
    UnusedOptions {
        why: "there are no WebSocket functions",
        names: "SlimFaas__WebSocketPort",
    },
    UnusedOptions {
        why: "the status stream has no such setting",
        names: "SlimFaas__StatusStream__QueueLengthsCacheMilliseconds \
                SlimFaas__StatusStream__JobsCacheMilliseconds \
                SlimFaas__StatusStream__PeerSyncIntervalMilliseconds \
                SlimFaas__StatusStream__PeerSyncInitialDelayMilliseconds \
                SlimFaas__StatusStream__SubscriberChannelCapacity \
                SlimFaas__StatusStream__RecentActivityLimit SlimFaas__StatusStream__KnownIdsLimit \
                SlimFaas__StatusStream__MaxLiveEventsPerSecond \
                SlimFaas__StatusStream__LiveEventSamplingRatio \
                SlimFaas__StatusStream__LiveActivityBatchSize",
    },
    UnusedOptions {
        why: "there is no load shedding by CPU use",
        names: "SlimFaas__RateLimiting__Enabled SlimFaas__RateLimiting__CpuHighThreshold \
                SlimFaas__RateLimiting__CpuLowThreshold SlimFaas__RateLimiting__SampleIntervalMs \
                SlimFaas__RateLimiting__RetryAfterSeconds SlimFaas__RateLimiting__ExcludedPaths",
    },
    UnusedOptions {
        why: "the limits of scraping have no options: [limits](scaling.md#trigger-limits)",
        names: "SlimFaas__MetricsScraping__MaxConcurrentTargets \
                SlimFaas__MetricsScraping__MaxResponseBytes \
                SlimFaas__MetricsScraping__MaxLineBytes \
                SlimFaas__MetricsScraping__MaxSelectedSeriesPerTarget \
                SlimFaas__MetricsScraping__RequestTimeoutSeconds",
    },
    UnusedOptions {
        why: "the local mode uses its manifest instead",
        names: "SlimFaas__Local__NodeCount SlimFaas__Local__NodeNamePrefix \
                SlimFaas__Local__SlimDataPortBase SlimFaas__Local__HttpPortBase \
                SlimFaas__Local__FunctionName SlimFaas__Local__FunctionHost \
                SlimFaas__Local__FunctionPort SlimFaas__Local__NumberParallelRequest \
                SlimFaas__Process__SupervisorUrl SlimFaas__Process__Token",
    },
    UnusedOptions {
        why: "outside of a pod, KUBECONFIG is used automatically",
        names: "UseKubeConfig",
    },
    UnusedOptions {
        why: "there are no data sets, files or streams",
        names: "Data__DefaultVisibility SlimFaas__ExposeDataMetadata \
                SlimFaas__Streams__DefaultVisibility SlimFaas__Streams__EnableFront \
                SlimData__Files__DurableWrites SlimData__Files__RequiredDurableCopies \
                SlimData__Files__AdmissionTimeoutSeconds \
                SlimData__Files__ReconcileIntervalSeconds SlimData__Files__ReconcileBatchSize \
                SlimData__Files__ReconcileMaxBytes",
    },
    UnusedOptions {
        why: "logs and dead letters are never public: use the admin token",
        names: "SlimFaas__ExposeLogs SlimFaas__DeadLetterQueue__DefaultVisibility \
                SlimFaas__DeadLetterQueue__EnableFront",
    },
    UnusedOptions {
        why: "the Kubernetes client has no such setting",
        names: "SlimFaas__KubernetesSkipTlsVerify SlimFaas__KubernetesWatch__Enabled \
                SlimFaas__KubernetesWatch__FunctionsResyncSeconds \
                SlimFaas__KubernetesWatch__JobsResyncSeconds \
                SlimFaas__KubernetesWatch__JobsConfigurationResyncSeconds \
                SlimFaas__KubernetesWatch__DebounceMilliseconds \
                SlimFaas__KubernetesWatch__WatchTimeoutSeconds \
                SlimFaas__KubernetesWatch__ReconnectMaxDelayMilliseconds \
                SlimFaas__KubernetesWatch__ReconnectInitialDelayMilliseconds",
    },
    UnusedOptions {
        why: "telemetry is exported over OTLP only",
        names: "OpenTelemetry__EnableConsoleExporter OTEL_EXPORTER_ZIPKIN_ENDPOINT \
                OTEL_EXPORTER_ZIPKIN_TIMEOUT",
    },
    UnusedOptions {
        why: "`/metrics` is served on the gateway's own ports",
        names: "OTEL_EXPORTER_PROMETHEUS_HOST OTEL_EXPORTER_PROMETHEUS_PORT",
    },
    UnusedOptions {
        why: "failures of the export are in the gateway's log",
        names: "OTEL_LOG_LEVEL",
    },
    UnusedOptions {
        why: "the events and links of the gateway's spans have no attributes",
        names: "OTEL_EVENT_ATTRIBUTE_COUNT_LIMIT OTEL_LINK_ATTRIBUTE_COUNT_LIMIT",
    },
    UnusedOptions {
        why: "the OpenTelemetry SDK for Rust does not implement it",
        names: "OTEL_METRICS_EXEMPLAR_FILTER OTEL_LOGRECORD_ATTRIBUTE_COUNT_LIMIT \
                OTEL_LOGRECORD_ATTRIBUTE_VALUE_LENGTH_LIMIT OTEL_CONFIG_FILE \
                OTEL_EXPERIMENTAL_CONFIG_FILE OTEL_ENTITIES",
    },
    UnusedOptions {
        why: "changes are watched instead of polled",
        names: "Workers__QueuesDelayMilliseconds SLIM_WORKER_DELAY_MILLISECONDS \
                Workers__DelayMilliseconds Workers__JobsDelayMilliseconds \
                SLIM_JOBS_WORKER_DELAY_MILLISECONDS Workers__JobsConfigurationDelayMilliseconds \
                Workers__ReplicasSynchronizationDelayMilliseconds \
                REPLICAS_SYNCHRONISATION_WORKER_DELAY_MILLISECONDS \
                Workers__HistorySynchronizationDelayMilliseconds \
                HISTORY_SYNCHRONISATION_WORKER_DELAY_MILLISECONDS \
                Workers__ScaleReplicasDelayMilliseconds SCALE_REPLICAS_WORKER_DELAY_MILLISECONDS \
                Workers__HealthDelayMilliseconds HEALTH_WORKER_DELAY_MILLISECONDS \
                Workers__HealthDelayToExitSeconds HEALTH_WORKER_DELAY_TO_EXIT_SECONDS \
                Workers__HealthDelayToStartHealthCheckSeconds \
                HEALTH_WORKER_DELAY_TO_START_HEALTH_CHECK_SECONDS",
    },
];
