//! Parses and validates the table of custom kinds in `SlimFaas__WorkloadKinds`. Pure.

use serde::Deserialize;
use slimfaas_model::function::CustomKind;
use slimfaas_model::scaling::operator::{
    Controlled, FieldValue, NAME_PLACEHOLDER, OPERATOR_PORTS_MAX, OperatedPods, OperatorRow,
    StopPatch,
};

use crate::text::{entries, quoted};
use crate::url_template::is_host_byte;

/// The reason why the table is rejected.
#[derive(Debug, thiserror::Error)]
pub enum WorkloadKindError {
    /// An entry does not name a custom resource.
    #[error("allowed: custom resources such as argoproj.io/v1alpha1/Rollout/rollouts")]
    Name,
    /// The rows are no valid JSON, or have a wrong key or type.
    #[error("{0}; see docs/guides/operators.md")]
    Json(#[from] serde_json::Error),
    /// A row breaks a rule.
    #[error("the row of {} {problem}; see docs/guides/operators.md", quoted(.kind))]
    Row {
        /// The kind that the row names.
        kind: String,
        /// The broken rule.
        problem: RowProblem,
    },
}

/// A rule that one row breaks.
#[derive(Debug, thiserror::Error)]
pub enum RowProblem {
    /// Another row has the same resource.
    #[error("is repeated")]
    Repeated,
    /// The row has keys of an operator's resource, but no patch.
    #[error("needs `stop`")]
    NoStop,
    /// The patch does not name exactly one field.
    #[error(
        "needs either `stop.annotation` with a string value, or one key of the spec in `stop.field`"
    )]
    Stop,
    /// The pods of a resource cannot be told from those of others, or their readiness is unknown.
    #[error("needs `readyCondition`, and a value with {{name}} in `pods.labels`")]
    Pods,
    /// The row of an autoscaler describes pods.
    #[error("allows only `stop` beside `autoscaler`")]
    Autoscaler,
    /// The ports are too many, or would hide the connections of clients.
    #[error("allows up to {OPERATOR_PORTS_MAX} `operatorPorts`, and none of `pods.ports`")]
    OperatorPorts,
}

/// A row as the chart's values have it.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct WrittenRow {
    group: String,
    version: String,
    kind: String,
    resource: String,
    stop: Option<WrittenStop>,
    ready_condition: Option<String>,
    pods: Option<OperatedPods>,
    #[serde(default)]
    autoscaler: bool,
    #[serde(default)]
    role_labels: Vec<String>,
    #[serde(default)]
    operator_ports: Vec<u16>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct WrittenStop {
    annotation: Option<String>,
    field: Option<String>,
    value: FieldValue,
}

/// Parses a JSON array of rows, or a list of `group/version/Kind/resource`.
///
/// # Errors
/// Fails at the first invalid row.
pub fn parse(text: &str) -> Result<Vec<CustomKind>, WorkloadKindError> {
    let rows: Vec<WrittenRow> = if text.trim_start().starts_with('[') {
        serde_json::from_str(text)?
    } else {
        entries(text)
            .map(WrittenRow::of_name)
            .collect::<Result<_, _>>()?
    };

    let mut kinds: Vec<CustomKind> = Vec::new();
    for row in rows {
        let new = row.into_kind()?;
        if kinds
            .iter()
            .any(|old| old.group == new.group && old.plural == new.plural)
        {
            return Err(WorkloadKindError::Row {
                kind: new.kind,
                problem: RowProblem::Repeated,
            });
        }
        kinds.push(new);
    }
    Ok(kinds)
}

impl WrittenRow {
    fn of_name(text: &str) -> Result<Self, WorkloadKindError> {
        let parts: Vec<_> = text.split('/').map(str::to_owned).collect();
        let [group, version, kind, resource] = parts.try_into().or(Err(WorkloadKindError::Name))?;
        Ok(Self {
            group,
            version,
            kind,
            resource,
            ..Self::default()
        })
    }

    fn into_kind(self) -> Result<CustomKind, WorkloadKindError> {
        // The group of a custom resource is a domain name.
        let names = [&self.group, &self.version, &self.kind, &self.resource];
        if !names.iter().all(|name| is_name(name)) || !self.group.contains('.') {
            return Err(WorkloadKindError::Name);
        }

        match self.operator_row() {
            Ok(operator) => Ok(CustomKind {
                group: self.group,
                version: self.version,
                kind: self.kind,
                plural: self.resource,
                operator,
            }),
            Err(problem) => Err(WorkloadKindError::Row {
                kind: self.kind,
                problem,
            }),
        }
    }

    fn operator_row(&self) -> Result<Option<OperatorRow>, RowProblem> {
        let Some(stop) = &self.stop else {
            if self.autoscaler || self.describes_pods() {
                return Err(RowProblem::NoStop);
            }
            return Ok(None);
        };

        let mut client_ports = self.pods.iter().flat_map(|pods| pods.ports.values());
        if self.operator_ports.len() > OPERATOR_PORTS_MAX
            || client_ports.any(|port| self.operator_ports.contains(port))
        {
            return Err(RowProblem::OperatorPorts);
        }

        Ok(Some(OperatorRow {
            stop: stop.patch()?,
            controls: self.controls()?,
            ready_condition: self.ready_condition.clone(),
            role_labels: self.role_labels.clone(),
            operator_ports: self.operator_ports.clone(),
        }))
    }

    fn controls(&self) -> Result<Controlled, RowProblem> {
        if self.autoscaler {
            if self.describes_pods() {
                return Err(RowProblem::Autoscaler);
            }
            return Ok(Controlled::Autoscaler);
        }
        let Some(pods) = &self.pods else {
            return Ok(Controlled::Workload);
        };

        let has_name = pods
            .labels
            .values()
            .any(|value| value.contains(NAME_PLACEHOLDER));
        if !has_name || self.ready_condition.is_none() {
            return Err(RowProblem::Pods);
        }
        Ok(Controlled::Pods(pods.clone()))
    }

    fn describes_pods(&self) -> bool {
        self.pods.is_some()
            || self.ready_condition.is_some()
            || !self.role_labels.is_empty()
            || !self.operator_ports.is_empty()
    }
}

impl WrittenStop {
    fn patch(&self) -> Result<StopPatch, RowProblem> {
        let path = match (
            self.annotation.as_deref(),
            self.field.as_deref(),
            &self.value,
        ) {
            (Some(key), None, FieldValue::Text(_)) if key.splitn(2, '/').all(is_name) => {
                vec!["metadata", "annotations", key]
            }
            (None, Some(key), _) if is_name(key) && !key.contains('.') => vec!["spec", key],
            _ => return Err(RowProblem::Stop),
        };

        Ok(StopPatch {
            path: path.into_iter().map(str::to_owned).collect(),
            value: self.value.clone(),
        })
    }
}

pub(crate) fn is_name(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(is_host_byte)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn rejects_an_invalid_row() {
        let valid = json!({
            "group": "a.io", "version": "v1", "kind": "Db", "resource": "dbs",
            "stop": {"field": "pause", "value": true},
            "readyCondition": "Ready",
            "pods": {"labels": {"db": "{name}"}, "ports": {"sql": 5432}},
        });
        parse(&json!([valid]).to_string()).unwrap();

        for (key, value, expected) in [
            ("group", json!("apps"), "custom resources"),
            ("ready", json!("Ready"), "unknown field"),
            ("stop", json!(null), "needs `stop`"),
            ("stop", json!({"value": 0}), "either"),
            ("stop", json!({"field": "spec.size", "value": 0}), "either"),
            ("stop", json!({"annotation": "a", "value": true}), "either"),
            ("stop", json!({"field": "a", "value": {}}), "a boolean"),
            ("readyCondition", json!(null), "readyCondition"),
            ("pods", json!({"labels": {}, "ports": {}}), "pods.labels"),
            ("autoscaler", json!(true), "only `stop`"),
            ("operatorPorts", json!([5432]), "operatorPorts"),
            ("operatorPorts", json!([1, 2, 3, 4, 5]), "operatorPorts"),
            ("version", json!("v2"), "is repeated"),
        ] {
            let mut row = valid.clone();
            row[key] = value;

            let error = parse(&json!([valid, row]).to_string()).unwrap_err();
            assert!(error.to_string().contains(expected), "{row}: {error}");
        }
    }

    #[test]
    fn kinds_of_workloads() {
        for (text, expected) in [
            ("argoproj.io/v1alpha1/Rollout/rollouts", true),
            ("argoproj.io/v1alpha1/Rollout", false),
            ("argoproj.io//Rollout/rollouts", false),
            ("argoproj.io/v1/Rollout/rollouts?a", false),
            ("apps/v1/Deployment/deployments", false),
        ] {
            assert_eq!(parse(text).is_ok(), expected, "{text}");
        }
    }
}
