//! The hooks that start sleeping workloads before the gateways lose the means to wake them.

use std::fs;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use slimfaas_tests::manifests::{Renderer, charts};
use slimfaas_tests::process::Scratch;

use super::scheduling::render_with_hooks;
use crate::{containers, find, renderer};

const UNINSTALL_HOOK: &str = "Job/default/slimfaas-restore";
const UPGRADE_HOOK: &str = "Job/default/slimfaas-restore-dropped";

const ON_ROLLBACK: &str = "pre-rollback";
const ON_UPGRADE_TOO: &str = "pre-rollback,pre-upgrade";

fn stateful_set(values: &Value) -> Result<Value> {
    let [chart, _agent] = charts();
    let rendered = render_with_hooks(&chart, values)?;
    find(&rendered, "StatefulSet/default/slimfaas").cloned()
}

/// Returns the hook's events in an upgrade from the StatefulSet `installed` to `values`. `lookup`
/// needs a cluster, so a copy of the chart reads the StatefulSet from a file.
fn hook_events(installed: &Value, values: &Value) -> Result<Value> {
    const LOOKUP: &str = r#"lookup "apps/v1" "StatefulSet" .Release.Namespace "slimfaas""#;
    const READ_FILE: &str = r#".Files.Get "installed.json" | fromJson"#;

    let scratch = Scratch::new("chart")?;
    let copy = scratch.path();
    Renderer::find()?.for_copy_in(copy)?;

    let path = copy.join("templates/restore.yaml");
    let template = fs::read_to_string(&path)?;
    ensure!(template.contains(LOOKUP), "restore.yaml has no {LOOKUP}");
    fs::write(&path, template.replace(LOOKUP, READ_FILE))?;
    fs::write(copy.join("installed.json"), installed.to_string())?;

    let rendered = render_with_hooks(copy, values)?;
    Ok(find(&rendered, UPGRADE_HOOK)?["metadata"]["annotations"]["helm.sh/hook"].clone())
}

/// Gateways without `services.enabled` may neither list nor delete EndpointSlices, so only the
/// garbage collector can take their former addresses out of the tenants' Services.
#[test]
fn turning_services_off_removes_the_owners_of_all_slices() -> Result<()> {
    if renderer("turning_services_off_removes_the_owners").is_none() {
        return Ok(());
    }
    let [chart, _agent] = charts();

    for is_enabled in [true, false] {
        let values = json!({"services": {"enabled": is_enabled}});
        let rendered = render_with_hooks(&chart, &values)?;

        for owner in [
            "RoleBinding/default/slimfaas-services",
            "ClusterRoleBinding//slimfaas-services.default",
        ] {
            assert_eq!(find(&rendered, owner).is_ok(), is_enabled, "{owner}");
        }
    }
    Ok(())
}

#[test]
fn an_upgrade_runs_the_hook_if_it_changes_what_the_gateways_can_wake() -> Result<()> {
    if renderer("an_upgrade_runs_the_hook").is_none() {
        return Ok(());
    }
    let defaults = json!({});
    let unrelated = json!({"name": "SlimFaas__Log__Format", "value": "json"});

    for (values, expected) in [
        (
            json!({"namespaceLabel": "slimfaas.io/served-by=other"}),
            ON_UPGRADE_TOO,
        ),
        (json!({"operators": ["cloudnative-pg"]}), ON_UPGRADE_TOO),
        (
            json!({"services": {"ports": "10000-10099"}}),
            ON_UPGRADE_TOO,
        ),
        (json!({"extraEnv": [unrelated]}), ON_ROLLBACK),
    ] {
        let installed = stateful_set(&values)?;
        assert_eq!(hook_events(&installed, &defaults)?, expected, "{values}");
        assert_eq!(hook_events(&installed, &values)?, ON_ROLLBACK, "{values}");
    }

    let mut interrupted = stateful_set(&defaults)?;
    interrupted["metadata"]["annotations"] = json!({"slimfaas.io/uninstalling": "true"});
    assert_eq!(hook_events(&interrupted, &defaults)?, ON_UPGRADE_TOO);
    Ok(())
}

#[test]
fn the_hooks_get_only_the_options_that_decide_what_the_gateways_can_wake() -> Result<()> {
    if renderer("the_hooks_get_only_the_options").is_none() {
        return Ok(());
    }
    let [chart, _agent] = charts();
    let kinds = json!({"name": "SlimFaas__WorkloadKinds", "value": "example.com/v1/App/apps"});
    let label = json!({"name": "SlimFaas__NamespaceLabel", "value": "by=us"});
    let unrelated = json!({"name": "SlimFaas__Log__Format", "value": "json"});
    let values = json!({"namespaceLabel": "by=us", "extraEnv": [kinds, unrelated]});
    let rendered = render_with_hooks(&chart, &values)?;

    for (name, events, command) in [
        (
            UNINSTALL_HOOK,
            "pre-delete",
            json!(["slimfaas", "restore-workloads"]),
        ),
        (
            UPGRADE_HOOK,
            ON_ROLLBACK,
            json!(["slimfaas", "restore-workloads", "--dropped"]),
        ),
    ] {
        let job = find(&rendered, name)?;
        let container = containers(job).next().context("no container")?;
        let env = container["env"].as_array().context("no env")?;

        assert_eq!(job["metadata"]["annotations"]["helm.sh/hook"], events);
        assert_eq!(container["command"], command);
        assert!(env.contains(&kinds), "{name}: {env:?}");
        assert!(env.contains(&label), "{name}: {env:?}");
        assert!(!env.contains(&unrelated), "{name}: {env:?}");
    }
    Ok(())
}
