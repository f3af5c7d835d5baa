//! The placement and the metadata of all pods of the gateway's chart, and of the agents' hook.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use slimfaas_tests::manifests::{charts, objects};
use slimfaas_tests::process::Scratch;
use slimfaas_tests::tools;

use crate::{find, renderer};

/// Renders a chart with its hooks, which a plain `helm template` omits.
pub(super) fn render_with_hooks(chart: &Path, values: &Value) -> Result<Vec<Value>> {
    let scratch = Scratch::new("values")?;
    let file = scratch.path().join("values.json");
    fs::write(&file, values.to_string())?;
    let output = Command::new(tools::find("helm")?)
        .args(["template", "slimfaas", "--namespace=default", "--values"])
        .args([file.as_path(), chart])
        .arg("--api-versions=batch/v1/Job")
        .output()?;
    ensure!(output.status.success(), "{output:?}");
    objects(str::from_utf8(&output.stdout)?)
}

/// Returns the pod templates of the gateways, the Kafka connector and the uninstall hook.
fn templates(mut values: Value) -> Result<[Value; 3]> {
    let [chart, _agent] = charts();
    values["kafka"] = json!({"enabled": true});

    let rendered = render_with_hooks(&chart, &values)?;
    Ok([
        template(&rendered, "StatefulSet/default/slimfaas")?,
        template(&rendered, "Deployment/default/slimfaas-kafka")?,
        template(&rendered, "Job/default/slimfaas-restore")?,
    ])
}

fn template(objects: &[Value], workload: &str) -> Result<Value> {
    Ok(find(objects, workload)?["spec"]["template"].clone())
}

#[test]
fn pods_stay_out_of_meshes_unless_the_values_say_otherwise() -> Result<()> {
    if renderer("pods_stay_out_of_meshes_unless_the_values_say_otherwise").is_none() {
        return Ok(());
    }

    for pod in templates(json!({}))? {
        let metadata = &pod["metadata"];
        assert_eq!(metadata["annotations"]["linkerd.io/inject"], "disabled");
        assert_eq!(metadata["labels"]["sidecar.istio.io/inject"], "false");
        assert_eq!(metadata["labels"]["istio.io/dataplane-mode"], "none");
    }

    // A sidecar would keep the hook from ending.
    let meshed = templates(json!({"podAnnotations": {"linkerd.io/inject": "enabled"}}))?;
    let injection = meshed.map(|pod| pod["metadata"]["annotations"]["linkerd.io/inject"].clone());
    assert_eq!(injection, ["enabled", "enabled", "disabled"]);
    Ok(())
}

#[test]
fn scheduling_values_apply_to_all_pods() -> Result<()> {
    if renderer("scheduling_values_apply_to_all_pods").is_none() {
        return Ok(());
    }
    let zones = json!({"maxSkew": 2, "topologyKey": "zone", "whenUnsatisfiable": "DoNotSchedule"});
    let values = json!({
        "podLabels": {"team": "a", "app.kubernetes.io/name": "other"},
        "podAnnotations": {"team": "b"},
        "nodeSelector": {"pool": "system"},
        "tolerations": [{"operator": "Exists"}],
        "priorityClassName": "3e3",
        "affinity": {
            "nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": []},
            "podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": []},
        },
        "topologySpreadConstraints": [zones],
        "podSecurityContext": {"seLinuxOptions": {"level": "s0:c1,c2"}},
    });

    let [gateway, kafka, hook] = templates(values.clone())?;

    for pod in [&gateway, &kafka, &hook] {
        let spec = &pod["spec"];
        for field in ["nodeSelector", "tolerations", "priorityClassName"] {
            assert_eq!(spec[field], values[field], "{field}");
        }
        let node_affinity = &values["affinity"]["nodeAffinity"];
        assert_eq!(spec["affinity"]["nodeAffinity"], *node_affinity);
        let label = &spec["securityContext"]["seLinuxOptions"];
        assert_eq!(label["level"], "s0:c1,c2");
        assert_eq!(pod["metadata"]["labels"]["team"], "a");
    }

    // An annotation may inject a sidecar, which would keep the hook from ending.
    assert_eq!(gateway["metadata"]["annotations"]["team"], "b");
    assert_eq!(kafka["metadata"]["annotations"]["team"], "b");
    assert_eq!(hook["metadata"]["annotations"]["team"], Value::Null);

    assert_eq!(gateway["spec"]["affinity"], values["affinity"]);
    assert_eq!(hook["spec"]["affinity"]["podAntiAffinity"], Value::Null);

    for (pod, name) in [(&gateway, "slimfaas"), (&kafka, "slimfaas-kafka")] {
        let constraints = &pod["spec"]["topologySpreadConstraints"];
        let selected = &constraints[0]["labelSelector"]["matchLabels"];
        assert_eq!(constraints[0]["topologyKey"], "zone");
        assert_eq!(constraints[1], Value::Null);
        assert_eq!(selected["app.kubernetes.io/name"], name);
        assert_eq!(pod["metadata"]["labels"]["app.kubernetes.io/name"], name);
    }
    Ok(())
}

#[test]
fn the_agents_hook_tolerates_only_named_taints() -> Result<()> {
    if renderer("the_agents_hook_tolerates_only_named_taints").is_none() {
        return Ok(());
    }
    let [_gateway, chart] = charts();
    let hook = |values: Value| {
        let rendered = render_with_hooks(&chart, &values)?;
        template(&rendered, "Job/default/slimfaas-agent-uninstall")
    };

    let default = hook(json!({}))?;
    assert_eq!(default["spec"]["tolerations"], Value::Null);
    let command = &default["spec"]["containers"][0]["command"];
    assert_eq!(*command, json!(["slimfaas-agent", "uninstall"]));

    let named = json!({"key": "pool", "operator": "Exists"});
    let tolerant = hook(json!({"tolerations": [{"operator": "Exists"}, named]}))?;
    assert_eq!(tolerant["spec"]["tolerations"], json!([named]));
    Ok(())
}
