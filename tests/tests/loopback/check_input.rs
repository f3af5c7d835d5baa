//! `slimfaas check --file` passes no input that it has not read, and no message quotes a secret.

use std::fmt::Write as _;
use std::fs;
use std::os::unix::fs::symlink;
use std::process::Command;

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use slimfaas_tests::process::Scratch;
use slimfaas_tests::tools;

const SECRET: &str = "hunter2";

struct Outcome {
    has_passed: bool,
    /// Both outputs, with single spaces between all words.
    text: String,
}

/// Runs the binary in `dir`.
fn slimfaas(dir: &Scratch, arguments: &str, environment: &[(&str, &str)]) -> Result<Outcome> {
    let output = Command::new(tools::gateway_binary()?)
        .args(arguments.split(' '))
        .env_clear()
        .env("HOME", dir.path())
        .envs(environment.iter().copied())
        .current_dir(dir.path())
        .output()?;

    let text = String::from_utf8([output.stdout, output.stderr].concat())?;
    Ok(Outcome {
        has_passed: output.status.success(),
        text: Vec::from_iter(text.split_whitespace()).join(" "),
    })
}

fn function(name: &str, annotations: &Value) -> Value {
    let mut annotations = annotations.clone();
    annotations["SlimFaas/Function"] = json!("true");

    let container = json!({"name": "c", "image": "shop", "ports": [{"containerPort": 8080}]});
    let template = json!({
        "metadata": {"labels": {"app": name}, "annotations": annotations},
        "spec": {"containers": [container]},
    });
    json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name},
        "spec": {"selector": {"matchLabels": {"app": name}}, "template": template},
    })
}

fn with(mut object: Value, field: &str, value: Value) -> String {
    object[field] = value;
    object.to_string()
}

/// Checks a correct function together with the `stream`.
fn check(stream: &str) -> Result<Outcome> {
    let dir = Scratch::new("check")?;
    fs::write(
        dir.path().join("good.json"),
        function("good", &json!({})).to_string(),
    )?;
    fs::write(dir.path().join("input.yaml"), stream)?;
    slimfaas(&dir, "check -f good.json -f input.yaml", &[])
}

#[test]
fn fails_on_documents_that_it_cannot_examine() -> Result<()> {
    let faulty = function("faulty", &json!({"SlimFaas/ReplicasMin": "many"}));
    let bare_item = json!({"metadata": faulty["metadata"], "spec": faulty["spec"]});
    let typed_list =
        json!({"apiVersion": "apps/v1", "kind": "DeploymentList", "items": [bare_item]});
    let inner_list = json!({"kind": "List", "items": [faulty]});
    let template = json!({
        "apiVersion": "template.openshift.io/v1", "kind": "Template", "metadata": {"name": "t"},
        "objects": [faulty],
    });
    let service = "{apiVersion: v1, kind: Service, metadata: {name: s}, spec: {ports: {port: 80}}}";

    let mut failures = Vec::new();
    for (stream, expected) in [
        (
            with(faulty.clone(), "metadata", Value::Null),
            "metadata.name",
        ),
        (
            with(faulty.clone(), "metadata", json!({"name": 1})),
            "metadata.name",
        ),
        (with(faulty.clone(), "kind", Value::Null), "kind is missing"),
        (with(faulty.clone(), "items", json!([])), "ReplicasMin"),
        (typed_list.to_string(), "ReplicasMin"),
        (
            json!({"kind": "List", "items": [inner_list]}).to_string(),
            "ReplicasMin",
        ),
        (json!([faulty]).to_string(), "ReplicasMin"),
        (template.to_string(), "objects[0]"),
        (service.to_owned(), "spec.ports"),
        (
            "Error: chart not found".to_owned(),
            "not a Kubernetes object",
        ),
        ("# nothing\n".to_owned(), "no Kubernetes object"),
        ("a: b\n{{- if .Values.on }}\nc: d\n".to_owned(), "render it"),
    ] {
        let outcome = check(&stream)?;
        if outcome.has_passed || !outcome.text.contains(expected) {
            failures.push(format!("expected {expected:?}: {}", outcome.text));
        }
    }
    ensure!(failures.is_empty(), "{failures:#?}");
    Ok(())
}

#[test]
fn fails_on_files_that_it_does_not_read() -> Result<()> {
    let dir = Scratch::new("check")?;
    let good = function("good", &json!({})).to_string();
    for name in [
        "plain",
        "charts/shop",
        "linked",
        "binary",
        "upper",
        "empty",
        "failed",
    ] {
        fs::create_dir_all(dir.path().join(name))?;
    }
    for name in ["plain", "charts", "linked", "binary", "upper", "failed"] {
        fs::write(dir.path().join(name).join("good.json"), &good)?;
    }
    fs::write(dir.path().join("charts/shop/Chart.yaml"), "name: shop")?;
    fs::write(dir.path().join("failed/app.yaml"), "")?;
    symlink("../plain", dir.path().join("linked/more"))?;
    fs::write(dir.path().join("binary/a.yaml"), b"\xff\xfe")?;
    fs::write(dir.path().join("upper/A.YAML"), "kind: Deployment")?;

    ensure!(slimfaas(&dir, "check --strict -f plain", &[])?.has_passed);
    for (files, expected) in [
        ("charts", "helm template"),
        ("charts/shop/Chart.yaml", "helm template"),
        ("failed", "no Kubernetes object"),
        ("linked", "symbolic link"),
        ("binary", "cannot be read"),
        ("upper", "A.YAML"),
        ("plain -f absent", "cannot be read"),
        ("plain -f empty", "no Kubernetes object"),
        ("plain -f -", "standard input"),
    ] {
        let Outcome { has_passed, text } = slimfaas(&dir, &format!("check -f {files}"), &[])?;
        ensure!(!has_passed && text.contains(expected), "{files}: {text}");
    }
    Ok(())
}

#[test]
fn reads_large_streams_and_rejects_alias_bombs() -> Result<()> {
    let mut stream = String::new();
    for number in 0..3000 {
        writeln!(
            stream,
            "---\n{{apiVersion: v1, kind: ConfigMap, metadata: {{name: c{number}}}}}"
        )?;
    }
    // A schema with more values and levels than the parser allows by default.
    let values = "[],".repeat(260_000);
    let schema = format!("{}[{values}]{}", "{a: ".repeat(80), "}".repeat(80));
    writeln!(
        stream,
        "---\napiVersion: a.example/v1\nkind: Big\nmetadata: {{name: b}}\nspec: {schema}"
    )?;
    writeln!(stream, "---\n{}", function("last", &json!({})))?;

    let Outcome { has_passed, text } = check(&stream)?;
    ensure!(has_passed && text.contains("2 functions"), "{text}");

    let mut bomb = "a0: &a0 [x, x, x, x, x, x, x, x, x, x]\n".to_owned();
    for level in 1..12 {
        let aliases = format!("*a{},", level - 1).repeat(10);
        writeln!(bomb, "a{level}: &a{level} [{aliases}]")?;
    }
    let Outcome { has_passed, text } = check(&bomb)?;
    ensure!(!has_passed && text.contains("aliases expand"), "{text}");
    Ok(())
}

#[test]
fn findings_quote_no_secret() -> Result<()> {
    let secret = "apiVersion: v1\nkind: Secret\nmetadata: {name: s}\nstringData:\n";
    let annotated = |key: &str, value: &str| function("a", &json!({key: value})).to_string();

    let mut mistyped = function("a", &json!({}));
    mistyped["spec"]["template"]["spec"]["containers"][0]["env"] = json!(["PASSWORD=hunter2"]);
    let gateway = |name: &str, value: &str| {
        let mut gateway = function("slimfaas", &json!({}));
        let env = json!([{"name": name, "value": value}]);
        gateway["spec"]["template"] = json!({"spec": {"containers": [
            {"name": "c", "image": "slimfaas", "args": ["gateway"], "env": env},
        ]}});
        gateway.to_string()
    };
    let job = json!({
        "apiVersion": "batch/v1", "kind": "CronJob",
        "metadata": {"name": "report", "annotations": {
            "SlimFaas/Job": "true", "SlimFaas/Schedules": r#"[{"Args":"hunter2"}]"#,
        }},
        "spec": {"suspend": true, "jobTemplate": {"spec": function("a", &json!({}))["spec"]}},
    });

    let mut failures = Vec::new();
    for stream in [
        format!("{secret}  password: hunter2\n  password: hunter2\n"),
        format!("{secret}  hunter2:\n  hunter2:\n"),
        format!("{secret}  password: !!int hunter2\n"),
        mistyped.to_string(),
        job.to_string(),
        annotated("SlimFaas/CallbackUrls", "https://me:hunter2@example.com/"),
        annotated(
            "SlimFaas/CallbackUrls",
            "https://example.com/?token=hunter2",
        ),
        annotated(
            "SlimFaas/CallbackUrls",
            "https://h/?to=a@b.com&token=hunter2",
        ),
        annotated(
            "SlimFaas/CallbackUrls",
            "https://h/?scope=a,b&token=hunter2",
        ),
        gateway("SlimFaas__SubscribeEvents", "a=>https://h/hunter2,b"),
        gateway("SlimFaas__SubscribeEvents", "a=>https://h/hunter2?wait=1"),
        annotated("SlimFaas/ScheduledCalls", r#"[{"Body":"hunter2""#),
        gateway("SlimFaas__BaseFunctionUrl", "http://me:hunter2@{pod_ip}"),
        gateway(
            "SlimFaas__JobsConfiguration",
            r#"{"Jobs":{"abc":{"Environments":["hunter2"]}}}"#,
        ),
    ] {
        let outcome = check(&stream)?;
        if outcome.has_passed || outcome.text.contains(SECRET) {
            failures.push(format!("{stream}: {}", outcome.text));
        }
    }
    ensure!(failures.is_empty(), "{failures:#?}");
    Ok(())
}

#[test]
fn reads_the_options_of_a_gateway_from_config_maps() -> Result<()> {
    let option = "SlimFaas__JobsConfiguration";
    let map = json!({
        "apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "options"},
        "data": {option: "{"},
    });
    let by_key = json!({"configMapKeyRef": {"name": "options", "key": option}});

    for (field, sources) in [
        ("env", json!([{"name": option, "valueFrom": by_key}])),
        ("envFrom", json!([{"configMapRef": {"name": "options"}}])),
    ] {
        let container =
            json!({"name": "c", "image": "slimfaas", "args": ["gateway"], field: sources});
        let mut gateway = function("slimfaas", &json!({}));
        gateway["spec"]["template"] = json!({"spec": {"containers": [container]}});

        let text = check(&json!([gateway, map]).to_string())?.text;
        ensure!(
            text.contains(&format!("does not start: {option}")),
            "{text}"
        );
        let text = check(&gateway.to_string())?.text;
        ensure!(
            text.contains("ConfigMap options were not examined"),
            "{text}"
        );
    }
    Ok(())
}

#[test]
fn summaries_count_jobs() -> Result<()> {
    let dir = Scratch::new("summaries")?;
    let manifest = "jobs: {report: {command: [a], annotations: {SlimFaas/Job: 'true'}}}";
    fs::write(dir.path().join("slimfaas.local.yaml"), manifest)?;

    let text = slimfaas(&dir, "local validate", &[])?.text;
    ensure!(text.ends_with("0 functions, 0 processes, 1 job"), "{text}");

    let pods = json!({"spec": {"containers": [{"name": "c", "image": "report"}]}});
    let cron_job = json!({
        "apiVersion": "batch/v1", "kind": "CronJob",
        "metadata": {"name": "report", "annotations": {"SlimFaas/Job": "true"}},
        "spec": {"schedule": "@daily", "suspend": true, "jobTemplate": {"spec": {"template": pods}}},
    });

    let text = check(&cron_job.to_string())?.text;
    ensure!(text.contains("1 function, 1 job, 0 errors"), "{text}");
    Ok(())
}

#[test]
fn local_problems_quote_no_variable_and_name_unknown_exclusions() -> Result<()> {
    let dir = Scratch::new("validate")?;
    for (entry, expected) in [
        (r#"SlimFaas/ReplicasMin: "${TOKEN}""#, "${TOKEN}"),
        (r#"SlimFaas/Hosts: "${TOKEN:-hunter2}""#, "variable's name"),
        (
            "SlimFaas/ExcludeDeploymentsFromVisibilityPrivate: 'app,wbe'",
            "\"wbe\" excludes no caller",
        ),
        (
            "SlimFaas/PathsStartWithVisibility: 'Public:/,Private:/a'",
            "does not protect",
        ),
    ] {
        let annotations = format!("{{SlimFaas/Function: 'true', {entry}}}");
        let manifest = format!("functions: {{app: {{command: [a], annotations: {annotations}}}}}");
        fs::write(dir.path().join("slimfaas.local.yaml"), manifest)?;

        let text = slimfaas(&dir, "local validate", &[("TOKEN", SECRET)])?.text;
        ensure!(text.contains(expected) && !text.contains(SECRET), "{text}");
        ensure!(!text.contains("\"app\" excludes"), "{text}");
    }
    Ok(())
}
