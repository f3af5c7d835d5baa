//! The trace of a run. Its context is stored in the run's environment, so that any node can report the run's end.
//!
//! The stored variable names the span that asked for the run, or the run's own span if a schedule did. The process of the
//! run gets the run's own one.

use std::num::NonZeroU64;

use slimfaas_model::id::RequestId;
use slimfaas_model::job::{EnvVar, RunSpec};
use slimfaas_runtime::clock;
use slimfaas_store::state::jobs::command::{JobCommand, RunEnd};
use slimfaas_telemetry::trace::{SpanId, TraceContext};
use slimfaas_telemetry::tracer::Message;

use super::handle::Jobs;

const VARIABLE: &str = "TRACEPARENT";

/// The span of a run: the random half of its id, so that every node knows it.
pub(super) fn span_of(run: RequestId) -> SpanId {
    let random = u64::from_be_bytes(run.0[8..].try_into().expect("half of sixteen bytes"));
    SpanId(NonZeroU64::new(random).unwrap_or(NonZeroU64::MIN))
}

fn read(spec: &RunSpec) -> Option<TraceContext> {
    let variable = spec.environments.iter().find(|variable| variable.name == VARIABLE)?;
    TraceContext::parse(variable.value.as_ref()?.as_bytes())
}

/// Sets the context of a new run, unless its definition or its caller has set one.
pub(super) fn store(spec: &mut RunSpec, context: &TraceContext) {
    if !spec.environments.iter().any(|variable| variable.name == VARIABLE) {
        let value = Some(text(context));
        spec.environments.push(EnvVar { name: VARIABLE.to_owned(), value, ..EnvVar::default() });
    }
}

/// Spans of the run's process become children of the run's own span.
pub(super) fn hand_over(jobs: &Jobs, run: RequestId, spec: &mut RunSpec) {
    let context = read(spec).filter(|context| jobs.tracer.is_some() && context.is_sampled);
    let variable = spec.environments.iter_mut().find(|variable| variable.name == VARIABLE);
    if let (Some(context), Some(variable)) = (context, variable) {
        variable.value = Some(text(&TraceContext { span: span_of(run), ..context }));
    }
}

fn text(context: &TraceContext) -> String {
    String::from_utf8_lossy(&context.header()).into_owned()
}

/// A run whose end is about to be stored, which removes its spec.
pub(super) struct EndingRun {
    context: TraceContext,
    message: Message,
    span: SpanId,
    started_ms: u64,
    has_failed: bool,
}

impl EndingRun {
    /// `None`: it has no trace, or `command` does not end it.
    pub(super) fn of(jobs: &Jobs, command: &JobCommand) -> Option<Self> {
        let JobCommand::Finish { id, end } = command else { return None };
        jobs.tracer.as_ref()?;
        let spec = super::executor::spec_of(jobs, *id).ok()??;
        let run = jobs.store.jobs().ok()?.runs.remove(id)?;
        let started_ms = run.started_ms()?;
        let message = Message { destination: run.job.name, id: Some(id.to_string()), attempt: 1, function: None };
        let has_failed = matches!(end, RunEnd::Failed(_));
        Some(Self { context: read(&spec)?, message, span: span_of(*id), started_ms, has_failed })
    }

    pub(super) fn record(self, jobs: &Jobs) {
        let Some(tracer) = &jobs.tracer else { return };
        let Self { context, message, span, started_ms, has_failed } = self;
        let sender = Some(context.span).filter(|sender| *sender != span);
        let context = TraceContext { span, ..context };
        tracer.end_run(context, sender, message, (started_ms, clock::unix_millis()), has_failed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_the_context_that_was_set_first() {
        let id = RequestId::parse("0190a6b0-0000-7000-8000-000000000001").expect("an id");
        let context = |span| TraceContext { span, ..TraceContext::parse(HEADER.as_bytes()).expect("valid") };
        let mut spec = RunSpec::default();
        assert_eq!(read(&spec), None);
        store(&mut spec, &context(span_of(id)));
        store(&mut spec, &context(SpanId(NonZeroU64::MAX)));
        assert_eq!(read(&spec), Some(context(span_of(id))));
        assert_eq!(span_of(id).to_string(), "8000000000000001");
    }

    const HEADER: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
}
