//! Serves `/status-functions` and `/status-function/{name}`.

use http::Response;
use serde::Serialize;
use slimfaas_model::function::FunctionId;
use slimfaas_model::problem::Problem;
use slimfaas_model::resources::Resources;
use slimfaas_model::service::ServiceStatus;
use slimfaas_orchestrator::Orchestrator;
use slimfaas_proxy::body::Body;
use slimfaas_proxy::rejection::Rejection;
use slimfaas_registry::Registry;
use slimfaas_registry::view::Function;
use slimfaas_scaler::dependency_problems;

use super::access::Audience;
use super::json;

/// The five fields of SlimFaas (.NET), in its order and casing. Additional fields follow if they
/// are not empty.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Status<'a> {
    number_ready: u32,
    number_requested: u32,
    pod_type: &'static str,
    visibility: &'static str,
    name: &'a str,
    /// Desired replicas, if the function scales by demand.
    #[serde(skip_serializing_if = "Option::is_none")]
    wanted_replicas: Option<u32>,
    /// Ready replicas that are frozen, if freezing is enabled for the function.
    #[serde(skip_serializing_if = "Option::is_none")]
    number_frozen: Option<u32>,
    /// CPU and memory requests that frozen pods have released.
    #[serde(skip_serializing_if = "Resources::is_zero")]
    released_requests: Resources,
    /// The external autoscaler that sets the replicas.
    #[serde(skip_serializing_if = "Option::is_none")]
    scaled_by: Option<String>,
    /// The Services that can wake the function.
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    services: &'a [ServiceStatus],
    /// Open connections that bypass the gateways, once the pods have had any.
    #[serde(skip_serializing_if = "Option::is_none")]
    connections: Option<u32>,
    /// The latest workloads that made such connections.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    callers: Vec<String>,
    /// Invalid annotations and unmet dependencies.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    problems: Vec<&'a Problem>,
}

impl<'a> Status<'a> {
    /// Builds a function's status. `unmet` lists the dependency problems of all functions.
    fn of(function: &'a Function, unmet: &'a [(FunctionId, Problem)]) -> Self {
        let unmet = unmet
            .iter()
            .filter(|(id, _)| *id == function.id)
            .map(|(_, problem)| problem);
        let direct = function.direct_connections();
        Self {
            number_ready: function.replicas_ready(),
            number_requested: function.replicas_requested,
            pod_type: function.kind.as_str(),
            visibility: function.spec.default_visibility.as_str(),
            name: &function.id.name,
            wanted_replicas: function
                .spec
                .scales_by_demand()
                .map(|_| function.live.decision().demanded_replicas()),
            number_frozen: function
                .spec
                .freeze_for
                .map(|_| function.frozen_pods().frozen),
            released_requests: function.resources.released,
            scaled_by: function.autoscaler.as_ref().map(ToString::to_string),
            services: &function.services.all,
            connections: function.live.direct.last_use().map(|_| direct.open),
            callers: direct.callers,
            problems: function.problems.iter().chain(unmet).collect(),
        }
    }

    /// Builds the status that `audience` sees. Problems, Services and callers are private, since
    /// they name other workloads.
    fn seen_by(
        audience: &Audience,
        function: &'a Function,
        unmet: &'a [(FunctionId, Problem)],
    ) -> Self {
        let mut status = Self::of(function, unmet);
        if !audience.sees_private(function) {
            (status.problems, status.services, status.callers) = Default::default();
        }
        status
    }
}

pub(super) fn all(
    registry: &Registry,
    cluster: &dyn Orchestrator,
    audience: &Audience,
) -> Response<Body> {
    let view = registry.view();
    let unmet = dependency_problems(view.functions(), cluster);
    let visible = view
        .functions()
        .iter()
        .filter(|function| audience.sees(function));
    json(
        &visible
            .map(|function| Status::seen_by(audience, function, &unmet))
            .collect::<Vec<_>>(),
    )
}

pub(super) fn one(
    registry: &Registry,
    cluster: &dyn Orchestrator,
    audience: &Audience,
    name: &str,
) -> Result<Response<Body>, Rejection> {
    let view = registry.view();
    let function = view
        .route(name)
        .filter(|function| audience.sees(function))
        .ok_or(Rejection::NotFound)?;
    let unmet = dependency_problems(view.functions(), cluster);
    Ok(json(&Status::seen_by(audience, function, &unmet)))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use slimfaas_model::function::WorkloadKind;
    use slimfaas_registry::FunctionReport;

    use super::*;

    fn report(name: &str, problems: Vec<Problem>) -> FunctionReport {
        FunctionReport {
            id: FunctionId::new("default", name),
            kind: WorkloadKind::Deployment,
            created: 0,
            spec: Arc::default(),
            problems: problems.into(),
            image: None,
            replicas_requested: 2,
            autoscaler: None,
            pods: Vec::new(),
        }
    }

    #[test]
    fn fields_and_casing_match_slimfaas_dotnet() {
        let registry = Registry::new("default");
        registry.put(report("fibonacci", Vec::new()));
        let view = registry.view();
        let text = serde_json::to_string(&Status::of(view.route("fibonacci").expect("put"), &[]))
            .expect("serializes");
        assert_eq!(
            text,
            r#"{"NumberReady":0,"NumberRequested":2,"PodType":"Deployment","Visibility":"Public","Name":"fibonacci"}"#
        );
    }

    #[test]
    fn problems_show() {
        let registry = Registry::new("default");
        registry.put(report(
            "f",
            vec![Problem::new("SlimFaas/ReplicasMin", "not a number")],
        ));
        let view = registry.view();
        let unmet = [
            (
                FunctionId::new("default", "f"),
                Problem::new("SlimFaas/DependsOn", "no such workload"),
            ),
            (
                FunctionId::new("default", "g"),
                Problem::new("SlimFaas/DependsOn", "of another function"),
            ),
        ];
        let status = serde_json::to_value(Status::of(view.route("f").expect("put"), &unmet))
            .expect("serializes");
        let expected = serde_json::json!([
            {"Key": "SlimFaas/ReplicasMin", "Message": "not a number"},
            {"Key": "SlimFaas/DependsOn", "Message": "no such workload"},
        ]);
        assert_eq!(status["Problems"], expected);
    }
}
