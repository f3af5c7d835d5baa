//! Notes the setting of each GitOps tool that manages functions, once for each namespace.

use std::collections::BTreeMap;
use std::sync::Arc;

use slimfaas_registry::view::Function;
use slimfaas_scaler::gitops;

use super::finding::{Finding, Severity};

pub(super) fn examine(functions: &[Arc<Function>], findings: &mut Vec<Finding>) {
    let mut namespaces: BTreeMap<&str, Vec<_>> = BTreeMap::new();
    for function in functions {
        let tools = namespaces.entry(&function.id.namespace).or_default();
        tools.extend(function.workload.gitops);
    }

    for (namespace, tools) in namespaces {
        for message in gitops::advice(tools) {
            findings.push(Finding {
                severity: Severity::Note,
                object: format!("Namespace {namespace}"),
                message,
            });
        }
    }
}
