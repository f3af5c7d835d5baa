//! The trace of a run. Its context is stored in the run's environment, so that any node can report
//! the run's end.
//!
//! The stored variable names the span that asked for the run, or the run's own span if a schedule
//! did. The process of the run gets the run's own one.

use slimfaas_model::id::RunId;
use slimfaas_model::job::{EnvVar, RunSpec};
use slimfaas_telemetry::trace::{SpanId, TraceContext};

const VARIABLE: &str = "TRACEPARENT";

/// The span of a run: the random half of its id, so that every node knows it.
pub(super) fn span_of(run: RunId) -> SpanId {
    let random = u64::from_be_bytes(run.0[8..].try_into().expect("half of sixteen bytes"));
    SpanId::from(random.max(1))
}

pub(super) fn read(spec: &RunSpec) -> Option<TraceContext> {
    let variable = spec
        .environments
        .iter()
        .find(|variable| variable.name == VARIABLE)?;
    TraceContext::parse(variable.value.as_ref()?.as_bytes())
}

/// Sets the context of a new run, unless its definition or its caller has set one.
pub(super) fn store(spec: &mut RunSpec, context: &TraceContext) {
    let mut variables = spec.environments.iter();
    if !variables.any(|variable| variable.name == VARIABLE) {
        let value = Some(context.header());
        spec.environments.push(EnvVar {
            name: VARIABLE.to_owned(),
            value,
            ..EnvVar::default()
        });
    }
}

/// Spans of the run's process become children of the run's own span.
pub(super) fn set_run_as_parent(run: RunId, spec: &mut RunSpec) {
    let Some(mut context) = read(spec).filter(|context| context.is_sampled) else {
        return;
    };
    context.span = span_of(run);

    let mut variables = spec.environments.iter_mut();
    if let Some(variable) = variables.find(|variable| variable.name == VARIABLE) {
        variable.value = Some(context.header());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_the_context_that_was_set_first() {
        let id = RunId::parse("0190a6b0-0000-7000-8000-000000000001").expect("an id");
        let context = |span| TraceContext {
            span,
            ..TraceContext::parse(HEADER.as_bytes()).expect("valid")
        };
        let mut spec = RunSpec::default();
        assert_eq!(read(&spec), None);
        store(&mut spec, &context(span_of(id)));
        store(&mut spec, &context(SpanId::from(u64::MAX)));
        assert_eq!(read(&spec), Some(context(span_of(id))));
        assert_eq!(span_of(id).to_string(), "8000000000000001");
    }

    const HEADER: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
}
