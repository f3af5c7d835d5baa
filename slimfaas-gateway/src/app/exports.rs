//! Creates the tracer and the OTLP exporter, if they are configured.

use std::sync::Arc;

use slimfaas_config::{ClusterSource, Config};
use slimfaas_telemetry::metrics::Metrics;
use slimfaas_telemetry::otlp::Exporter;
use slimfaas_telemetry::tracer::Tracer;

use crate::app::BuildError;

pub(super) fn open(
    config: &Config,
    metrics: &Arc<Metrics>,
    bytes_max: usize,
) -> Result<(Option<Arc<Tracer>>, Option<Exporter>), BuildError> {
    let stats = Arc::default();
    let tracer = config.otlp.traces.as_ref().map(|_target| Arc::new(Tracer::new(&config.otlp, &stats)));
    let (namespace, name) = (&*config.namespace, &*config.pod_name);
    let mut resource = vec![("service.namespace", namespace), ("service.instance.id", name)];
    if config.cluster == ClusterSource::Kubernetes {
        resource.extend([("k8s.namespace.name", namespace), ("k8s.pod.name", name)]);
    }
    let exporter =
        Exporter::new(&config.otlp, &resource, tracer.clone(), Arc::clone(metrics), Arc::clone(&stats), bytes_max)?;
    if exporter.is_some() {
        metrics.add_exports(&stats)?;
    }
    Ok((tracer, exporter))
}
