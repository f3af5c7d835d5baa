//! The admission policy lets the gateway's token write exactly where the gateway means to. A second
//! one refuses a dry run that would leave functions stopped.

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use slimfaas_config::annotations::NamespaceAnnotations;
use slimfaas_config::env;
use slimfaas_kube_objects::namespaces::NamespaceSelection;
use slimfaas_model::scaling::group::RunMode;
use slimfaas_tests::control_plane::ControlPlane;

use super::failed_install::wait_until_confined;
use super::wishes::{group, wait};

const SERVED_BY: &str = "slimfaas.io/served-by";
const DRY_RUN: &str = "SlimFaas/DryRun";
const GROUP: &str = "SlimFaas/Group";

/// Reads the selection from the environment of the installed gateways.
fn installed_selection(plane: &ControlPlane) -> Result<NamespaceSelection> {
    let gateways = plane.get("/apis/apps/v1/namespaces/slimfaas/statefulsets/slimfaas")?;
    let all = gateways["spec"]["template"]["spec"]["containers"][0]["env"].as_array();

    let mut variables = vec![("SlimFaas__Namespace".to_owned(), "slimfaas".to_owned())];
    for variable in all.context("no environment")? {
        if let Some(name) = variable["name"].as_str()
            && let Some(value) = variable["value"].as_str()
            && name.starts_with("SlimFaas__Namespace")
        {
            variables.push((name.to_owned(), value.to_owned()));
        }
    }
    let loaded = env::load(variables).ok().context("invalid options")?;
    Ok(NamespaceSelection::of(&loaded.config))
}

fn may_record_a_sleep(plane: &ControlPlane, namespace: &str) -> Result<bool> {
    let token = plane.token("slimfaas", "slimfaas")?;
    let records = json!({"metadata": {"name": "slimfaas-sleep"}, "data": {"web": "asleep"}});
    plane.kubectl(&["-n", namespace, "create", "configmap", "slimfaas-sleep"])?;

    let path = format!("/api/v1/namespaces/{namespace}/configmaps/slimfaas-sleep");
    let (status, response) = plane.request(&token, "PATCH", &path, Some(&records))?;
    ensure!(
        status == 200 || response.contains("has not opted in"),
        "{response}"
    );
    Ok(status == 200)
}

fn check(default: RunMode) -> Result<()> {
    let plane = ControlPlane::start()?;
    let dry_run = format!("policy.dryRun={}", default.is_dry());
    plane.install(&["policy.enabled=true,policy.matchLabels.env=test", &dry_run])?;
    wait_until_confined(&plane, "default")?;
    let selection = installed_selection(&plane)?;

    let selected = &json!({"env": "test"});
    let none = &Value::Null;
    for (name, labels, annotations, expected) in [
        ("selected", selected, none, Some(default)),
        ("unlabelled", none, none, None),
        ("other", &json!({"env": "production"}), none, None),
        (
            "out",
            &json!({"env": "test", SERVED_BY: "none"}),
            none,
            None,
        ),
        ("kube-flannel", selected, none, None),
        ("istio-system", selected, &json!({DRY_RUN: "false"}), None),
        (
            "on",
            selected,
            &json!({DRY_RUN: "False"}),
            Some(RunMode::Real),
        ),
        (
            "typo",
            selected,
            &json!({DRY_RUN: "no"}),
            Some(RunMode::Dry),
        ),
        ("group", selected, &json!({GROUP: "a"}), Some(RunMode::Real)),
        (
            "functions",
            &json!({"env": "test", SERVED_BY: "default"}),
            none,
            Some(RunMode::Real),
        ),
        (
            "single",
            none,
            &json!({GROUP: "a", DRY_RUN: "true"}),
            Some(RunMode::Dry),
        ),
    ] {
        let metadata = json!({"name": name, "labels": labels, "annotations": annotations});
        plane.create(&json!({"apiVersion": "v1", "kind": "Namespace", "metadata": metadata}))?;

        let effective = selection.select(name, serde_json::from_value(metadata)?);
        let mode = effective.map(|metadata| {
            NamespaceAnnotations::of(&metadata.annotations.unwrap_or_default()).run_mode()
        });
        assert_eq!(mode, expected, "{name}");

        let is_real = expected == Some(RunMode::Real);
        assert_eq!(may_record_a_sleep(&plane, name)?, is_real, "{name}");
    }

    let policy = selection.policy.context("no policy")?;
    for own in ["slimfaas", "slimfaas-agents"] {
        assert!(!policy.matches(own, &serde_json::from_value(selected.clone())?));
    }
    Ok(())
}

#[test]
fn admission_and_gateway_agree_on_a_policy() -> Result<()> {
    check(RunMode::Real)
}

#[test]
fn admission_and_gateway_agree_on_a_dry_run() -> Result<()> {
    check(RunMode::Dry)
}

/// Returns the API server's refusal of a change to the metadata of a Namespace, and changes nothing.
fn refusal(plane: &ControlPlane, namespace: &str, metadata: &Value) -> Option<String> {
    let path = format!("/api/v1/namespaces/{namespace}?dryRun=All");
    let outcome = plane.patch(&path, &json!({"metadata": metadata}));
    outcome.err().map(|error| error.to_string())
}

#[test]
fn no_dry_run_begins_in_a_namespace_that_is_served_for_its_functions() -> Result<()> {
    let plane = ControlPlane::start()?;
    plane.create(&group("group"))?;
    for (name, labels, annotations) in [
        ("functions", json!({SERVED_BY: "default"}), json!({})),
        (
            "dry",
            json!({SERVED_BY: "default"}),
            json!({DRY_RUN: "yes"}),
        ),
        ("foreign", json!({SERVED_BY: "previews"}), json!({})),
        ("plain", json!({}), json!({})),
    ] {
        let metadata = json!({"name": name, "labels": labels, "annotations": annotations});
        plane.create(&json!({"apiVersion": "v1", "kind": "Namespace", "metadata": metadata}))?;
    }
    // Only now, since the policy would refuse the namespace `dry`.
    plane.install(&[])?;
    let with_mode = |value: &str| json!({"annotations": {GROUP: "app", DRY_RUN: value}});

    let remedy = "kubectl label namespace functions slimfaas.io/served-by-";
    wait("the dry run is refused", || {
        let error = refusal(&plane, "functions", &with_mode("true"));
        Ok(error.is_some_and(|error| error.contains(remedy)))
    })?;

    for (name, value, is_refused) in [
        ("functions", "flase", true),
        ("functions", " False", false),
        ("slimfaas", "true", true),
        ("dry", "true", false),
        ("group", "true", false),
        ("foreign", "true", false),
        ("plain", "true", false),
    ] {
        let error = refusal(&plane, name, &with_mode(value));
        assert_eq!(error.is_some(), is_refused, "{name}, {value}: {error:?}");
    }

    // Both settings can arrive at once, in an update or in a new Namespace.
    let mut both = with_mode("true");
    both["labels"] = json!({SERVED_BY: "default"});
    assert!(refusal(&plane, "plain", &both).is_some());

    both["name"] = json!("new");
    let mut namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": both});
    let error = plane.create(&namespace).expect_err("both settings");
    ensure!(error.to_string().contains("leave out the label"), "{error}");

    namespace["metadata"]["labels"] = json!({});
    plane.create(&namespace)?;
    Ok(())
}
