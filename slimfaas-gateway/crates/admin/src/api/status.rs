//! Serves `/status-functions` and `/status-function/{name}`.

use std::cell::LazyCell;

use http::Response;
use slimfaas_api::status::FunctionStatus;
use slimfaas_model::function::FunctionId;
use slimfaas_model::problem::Problem;
use slimfaas_proxy::ApiRequest;
use slimfaas_proxy::body::Body;
use slimfaas_proxy::rejection::Rejection;
use slimfaas_registry::view::Function;
use slimfaas_scaler::dependency_problems;

use super::access;
use super::audience::Audience;
use super::message::json;
use super::state::Api;

pub(super) async fn all(api: &Api, request: &ApiRequest<'_>) -> Response<Body> {
    let audience = access::audience(api, request).await;
    let view = api.registry.view();
    let home = request.home();

    // The dependencies of a namespace are examined only for the callers that see it.
    let mut statuses = Vec::new();
    for functions in view
        .functions()
        .chunk_by(|one, other| one.id.namespace == other.id.namespace)
    {
        let unmet_dependencies =
            LazyCell::new(|| dependency_problems(functions, &*api.orchestrator));
        for function in functions.iter().filter(|function| audience.lists(function)) {
            let mut status = visible_status(&audience, function, &unmet_dependencies);
            // Clients call and wake the listed names, and a tenant's plain names are its own.
            if home != *view.own_namespace() {
                status.name = function.id.name_from(&home);
            }
            statuses.push(status);
        }
    }
    json(&statuses)
}

pub(super) async fn one(
    api: &Api,
    request: &ApiRequest<'_>,
    name: &str,
) -> Result<Response<Body>, Rejection> {
    let audience = access::audience(api, request).await;
    let view = api.registry.view();
    let function = view
        .function_or_member(&request.home(), name)
        .filter(|function| audience.sees(function))
        .ok_or(Rejection::NotFound)?;

    let neighbours = view.functions_in(&function.id.namespace);
    let unmet_dependencies = dependency_problems(neighbours, &*api.orchestrator);
    Ok(json(&visible_status(
        &audience,
        function,
        &unmet_dependencies,
    )))
}

/// Fails with the cause and the remedy if `name` is unknown, and its namespace or the jobs in it
/// exceed their budget. A plain name may be that of a namespace's group.
pub(super) fn check_evaluable(api: &Api, name: &str) -> Result<(), Rejection> {
    let view = api.registry.view();
    let namespace = name.rsplit('.').next().unwrap_or(name);

    let rejection = if let Some(excess) = view.listing().excess(namespace) {
        Rejection::NotEvaluable(excess)
    } else if let Some(jobs) = &api.jobs
        && let Some(excess) = jobs.definitions.listing().excess(namespace)
    {
        Rejection::JobsNotServed(excess)
    } else {
        return Ok(());
    };

    let is_function = view
        .function_or_member(view.own_namespace(), name)
        .is_some();
    if is_function || view.find_group(name).is_some() {
        Ok(())
    } else {
        Err(rejection)
    }
}

/// Builds the status that `audience` sees. Problems, Services and callers are private, since
/// they name other workloads.
fn visible_status(
    audience: &Audience,
    function: &Function,
    unmet_dependencies: &[(FunctionId, Problem)],
) -> FunctionStatus {
    let mut status = full_status(function, unmet_dependencies);
    if !audience.sees_private(function) {
        status.problems.clear();
        status.services.clear();
    }
    if !audience.sees_callers(function) {
        status.callers.clear();
    }
    status
}

/// Builds a function's status. `unmet_dependencies` lists the dependency problems of all functions.
fn full_status(
    function: &Function,
    unmet_dependencies: &[(FunctionId, Problem)],
) -> FunctionStatus {
    let mut problems = function.problems.to_vec();
    for (id, problem) in unmet_dependencies {
        if *id == function.id {
            problems.push(problem.clone());
        }
    }

    let direct = function.direct_connections();

    // The JSON has the fields of these features only if the function uses them.
    let scales_by_demand = function.plan.load.demand_max.is_some();
    let can_freeze = function.spec.freeze_for.is_some();
    let was_called_directly = function.live.direct.last_use().is_some();

    FunctionStatus {
        number_ready: function.replicas_up(),
        number_requested: function.replicas_requested,
        pod_type: function.kind.as_str().to_owned(),
        visibility: function.spec.default_visibility,
        name: function.id.name.to_string(),
        wanted_replicas: scales_by_demand.then(|| function.live.decision().demanded_replicas()),
        number_frozen: can_freeze.then(|| function.frozen_pods().frozen),
        released_requests: function.resources.released,
        scaled_by: function.autoscaler.as_ref().map(ToString::to_string),
        services: function.services.all.clone(),
        connections: was_called_directly.then_some(direct.open),
        callers: direct.callers,
        problems,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use slimfaas_model::function::WorkloadKind;
    use slimfaas_registry::{FunctionReport, Registry};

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
            workload: Default::default(),
            pods: Vec::new(),
        }
    }

    #[test]
    fn fields_and_casing_match_slimfaas_dotnet() {
        let registry = Registry::new("default");
        registry.put(report("fibonacci", Vec::new()));

        let status = full_status(registry.view().route("fibonacci").unwrap(), &[]);

        let expected = concat!(
            r#"{"NumberReady":0,"NumberRequested":2,"PodType":"Deployment","#,
            r#""Visibility":"Public","Name":"fibonacci"}"#
        );
        assert_eq!(serde_json::to_string(&status).unwrap(), expected);
    }

    #[test]
    fn lists_invalid_annotations_and_unmet_dependencies() {
        let registry = Registry::new("default");
        let invalid = Problem::new("SlimFaas/ReplicasMin", "not a number");
        registry.put(report("f", vec![invalid]));
        let unmet_dependencies = [
            (
                FunctionId::new("default", "f"),
                Problem::new("SlimFaas/DependsOn", "no such workload"),
            ),
            (
                FunctionId::new("default", "g"),
                Problem::new("SlimFaas/DependsOn", "of another function"),
            ),
        ];

        let status = full_status(registry.view().route("f").unwrap(), &unmet_dependencies);

        let expected = serde_json::json!([
            {"Key": "SlimFaas/ReplicasMin", "Message": "not a number"},
            {"Key": "SlimFaas/DependsOn", "Message": "no such workload"},
        ]);
        assert_eq!(serde_json::to_value(status).unwrap()["Problems"], expected);
    }
}
