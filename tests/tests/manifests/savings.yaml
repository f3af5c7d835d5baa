# A case for `promtool test rules`. The test replaces CPU_PANEL and MEMORY_PANEL with the dashboard's queries over one hour.
tests:
  # A group saves 2 cores and 1 GiB. Gateway a restarts, and later b is replaced by c.
  - interval: 1m
    input_series:
      - {series: 'slimfaas_group_saved_cpu_core_seconds_total{namespace="shop", group="shop", pod="a"}', values: 0+120x20 _x10 0+120x50}
      - {series: 'slimfaas_group_saved_cpu_core_seconds_total{namespace="shop", group="shop", pod="b"}', values: 9000+120x45}
      - {series: 'slimfaas_group_saved_cpu_core_seconds_total{namespace="shop", group="shop", pod="c"}', values: _x50 0+120x30}
      - {series: 'slimfaas_group_saved_memory_byte_seconds_total{namespace="shop", group="shop", pod="a"}', values: 0+64424509440x45}
      - {series: 'slimfaas_group_saved_memory_byte_seconds_total{namespace="shop", group="shop", pod="b"}', values: _x30 0+64424509440x50}
    promql_expr_test:
      - expr: round(CPU_PANEL, 0.01)
        eval_time: 72m
        exp_samples: [{labels: '{namespace="shop", group="shop"}', value: 2}]
      - expr: round(MEMORY_PANEL, 0.01)
        eval_time: 72m
        exp_samples: [{labels: '{namespace="shop", group="shop"}', value: 1}]
