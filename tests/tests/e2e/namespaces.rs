//! Namespaces join and leave while the gateways run, and no namespace decides over another.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use slimfaas_tests::manifests::Renderer;
use slimfaas_tests::{http1, report, tools};

use super::cluster::{ClusterAccess, TIMEOUT, wait};
use super::fixture::{Fixture, Install};
use super::functions::{FUNCTION, Workload};
use super::labelled_release::{LABEL_KEY, LabelledRelease};
use super::load::Load;

/// Environment variable with the number of namespaces that come and go.
const PREVIEWS: &str = "SLIMFAAS_PREVIEW_NAMESPACES";
const PREVIEWS_DEFAULT: usize = 6;
/// Number of them that exist at once.
const PREVIEWS_AT_ONCE: usize = 3;

const GATEWAYS: u32 = 2;
const IDLE: (&str, &str) = ("SlimFaas/TimeoutSecondBeforeSetReplicasMin", "2");
const STAYS_UP: (&str, &str) = ("SlimFaas/ReplicasMin", "1");

/// Gateways that serve the namespaces with a label.
struct LabelInstallation {
    release: LabelledRelease,
    gateway: Fixture,
}

impl LabelInstallation {
    /// Returns `None` if the test is skipped.
    fn install(test: &str, replicas: u32) -> Result<Option<Self>> {
        let Some(fixture) = Fixture::empty(test, ClusterAccess::Shared)? else {
            return Ok(None);
        };

        let release = LabelledRelease::of(&fixture);
        let values = format!("{},ignoreAgent=true", release.values());
        let gateway = fixture.with_chart(replicas, &values)?;
        Ok(Some(Self { release, gateway }))
    }

    /// Runs kubectl in `other` with the gateway's permissions.
    fn kubectl_as_gateway(&self, other: &Fixture, arguments: &[&str]) -> Result<String> {
        let account = format!(
            "--as=system:serviceaccount:{}:slimfaas",
            self.gateway.namespace
        );
        other.kubectl(&[&[account.as_str()], arguments].concat())
    }
}

fn create_namespace(name: &str) -> Result<Fixture> {
    Fixture::empty(name, ClusterAccess::Held)?.context("the cluster no longer responds")
}

fn function(annotations: &[(&str, &str)], replicas: u32) -> String {
    let workload = Workload {
        name: "app",
        annotations,
        replicas,
        ..Workload::default()
    };
    workload.yaml()
}

/// Returns a CronJob that is due once in four years.
fn cron_job(name: &str) -> String {
    format!(
        "apiVersion: batch/v1
kind: CronJob
metadata: {{name: {name}}}
spec:
  schedule: 0 0 29 2 *
  jobTemplate:
    spec:
      template:
        spec: {{restartPolicy: Never, containers: [{{name: main, image: none}}]}}
"
    )
}

/// Calls the function `app` of another namespace, and returns the status.
fn call(gateway: &Fixture, other: &Fixture) -> Result<u16> {
    let path = format!("/function/app.{}/hello/x", other.namespace);
    Ok(gateway.call(&path)?.status)
}

fn wait_status(gateway: &Fixture, other: &Fixture, expected: u16) -> Result<()> {
    let what = format!("{} answers {expected}", other.namespace);
    wait(&what, TIMEOUT, || {
        let status = call(gateway, other)?;
        ensure!(status == expected, "found {status}");
        Ok(Some(()))
    })
}

/// Runs `kubectl slimfaas`, and returns its standard output, or its standard error as the error.
fn plugin(arguments: &str) -> Result<String> {
    let client = tools::client_binary()?;
    let output = Command::new(tools::find("kubectl")?)
        .env("PATH", client.parent().context("a file has a directory")?)
        .arg("slimfaas")
        .args(arguments.split(' '))
        .output()?;

    let stderr = String::from_utf8(output.stderr)?;
    ensure!(output.status.success(), "{stderr}");
    Ok(String::from_utf8(output.stdout)?)
}

/// Runs a pod with the label and the options of the gateways of `original`.
fn run_impostor(tenant: &Fixture, original: &Fixture) -> Result<()> {
    let pod: Value = original
        .kubectl(&["get", "pod", "slimfaas-0", "--output=json"])?
        .parse()?;
    let gateway = &pod["spec"]["containers"][0];

    // The pod counts as running while one container does, even if the gateway cannot start.
    let impostor = json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": "impostor", "labels": {"app.kubernetes.io/name": "slimfaas"}},
        "spec": {"restartPolicy": "Never", "terminationGracePeriodSeconds": 1, "containers": [
            {"name": "gateway", "image": gateway["image"], "command": gateway["command"], "env": gateway["env"]},
            {"name": "thief", "image": "slimfaas-example:dev"},
        ]},
    });
    tenant.apply(&impostor.to_string())?;

    wait("the impostor runs", TIMEOUT, || {
        let phase = tenant.kubectl(&[
            "get",
            "pod",
            "impostor",
            "--output=jsonpath={.status.phase}",
        ])?;
        Ok((phase == "Running").then_some(()))
    })
}

#[test]
fn the_plugin_finds_the_installation_of_an_applications_namespace() -> Result<()> {
    let Some(installation) = LabelInstallation::install("plugin", 1)? else {
        return Ok(());
    };
    let second = create_namespace("plugin-second")?.with_gateway(&Install::default())?;

    // The gateway's own function has the same name, and no pod that has a log.
    let gateway = &installation.gateway;
    gateway.apply(&function(&[FUNCTION, ("SlimFaas/Paused", "Stopped")], 0))?;
    gateway.wait_known("app")?;

    let shop = create_namespace("plugin-shop")?;
    let namespace = &shop.namespace;
    let in_shop = |arguments| plugin(&format!("{arguments} --namespace {namespace}"));
    let unserved = in_shop("status").unwrap_err().to_string();
    ensure!(unserved.contains("do not serve"), "{unserved}");

    shop.apply(&function(&[FUNCTION, STAYS_UP], 1))?;
    installation.release.join(&shop)?;
    let role = format!("--clusterrole=slimfaas-logs.{}", gateway.namespace);
    let account = format!("--serviceaccount={}:slimfaas", gateway.namespace);
    shop.kubectl(&["create", "rolebinding", "slimfaas-logs", &role, &account])?;
    wait_status(gateway, &shop, 200)?;

    // The rest holds although the tenant and a neighbour run pods that pose as its gateway.
    let neighbour = create_namespace("plugin-neighbour")?;
    for tenant in [&shop, &neighbour] {
        run_impostor(tenant, gateway)?;
    }
    let untested = plugin(&format!("test --namespace {}", neighbour.namespace)).unwrap_err();
    ensure!(
        untested.to_string().contains("no cluster-wide role"),
        "{untested}"
    );

    // An installation without a ClusterRole is still found in its own namespace.
    plugin(&format!("status --namespace {}", second.namespace))?;

    let status: Vec<Value> = serde_json::from_str(&in_shop("status -o json")?)?;
    ensure!(
        status.len() == 1 && status[0]["Namespace"] == **namespace,
        "{status:?}"
    );
    let why: Value = in_shop("why app -o json")?.parse()?;
    ensure!(why["Namespace"] == **namespace, "{why}");
    in_shop("wake app --for 1d --timeout 2m")?;
    wait("the log", TIMEOUT, || in_shop("logs app").map(Some))?;

    let refused = in_shop("logs app --token-file /dev/null").unwrap_err();
    ensure!(refused.to_string().contains("must name"), "{refused}");

    // Other tests may have cluster-wide installations too, but no tenant's pod is a candidate.
    if let Err(error) = plugin("status") {
        let text = error.to_string();
        ensure!(
            text.contains("several installations") && !text.contains(&*neighbour.namespace),
            "{text}"
        );
    }
    Ok(())
}

#[test]
fn a_bystander_loses_no_call_while_namespaces_come_and_go() -> Result<()> {
    let Some(installation) = LabelInstallation::install("previews", GATEWAYS)? else {
        return Ok(());
    };
    let gateway = &installation.gateway;
    let previews = match std::env::var(PREVIEWS) {
        Ok(count) => count.parse().context(PREVIEWS)?,
        Err(_unset) => PREVIEWS_DEFAULT,
    };

    let bystander = create_namespace("previews-bystander")?;
    bystander.apply(&function(&[FUNCTION, STAYS_UP], 1))?;
    installation.release.join(&bystander)?;
    wait_status(gateway, &bystander, 200)?;

    let path = format!("/function/app.{}", bystander.namespace).leak();
    let load = Load::new(gateway.address, path, 20).with_clients(4);
    let (churn, outcome) = std::thread::scope(|scope| {
        let clients = load.start(scope);
        let churn = churn_during_restarts(&installation, previews);
        (churn, load.stop(clients))
    });

    let restarts = churn.with_context(|| gateway.logs())?;
    let outcome = outcome?;
    ensure!(
        outcome.failures.is_empty(),
        "{outcome:#?}\n{}",
        gateway.logs()
    );
    report::line(format_args!(
        "e2e/namespaces: {previews} namespaces, {restarts} restarts of all gateways, and {} calls \
         of the bystander",
        outcome.requests
    ));
    Ok(())
}

/// Restarts the gateways until all previews have ended. Returns the number of rollouts.
fn churn_during_restarts(installation: &LabelInstallation, previews: usize) -> Result<usize> {
    let gateway = &installation.gateway;
    let run_previews = |first: usize| {
        let mut numbers = (first..previews).step_by(PREVIEWS_AT_ONCE);
        numbers.try_for_each(|number| run_preview(installation, number))
    };

    std::thread::scope(|scope| {
        let lanes: Vec<_> = (0..PREVIEWS_AT_ONCE)
            .map(|first| scope.spawn(move || run_previews(first)))
            .collect();

        let mut restarts = 0;
        while !lanes.iter().all(|lane| lane.is_finished()) {
            gateway.kubectl(&["rollout", "restart", "statefulset/slimfaas"])?;
            gateway.wait_ready("slimfaas", GATEWAYS)?;
            restarts += 1;
        }

        for lane in lanes {
            lane.join().expect("errors are returned")?;
        }
        Ok(restarts)
    })
}

fn run_preview(installation: &LabelInstallation, number: usize) -> Result<()> {
    let gateway = &installation.gateway;
    let preview = create_namespace(&format!("previews-{number}"))?;
    installation.release.join(&preview)?;
    preview.apply(&function(&[FUNCTION], 0))?;
    wait_status(gateway, &preview, 200)?;

    let path = format!("/function/app.{}/hello/x", preview.namespace);
    // This deletes the namespace.
    drop(preview);
    wait("the function is gone", TIMEOUT, || {
        Ok((gateway.call(&path)?.status == 404).then_some(()))
    })
}

#[test]
fn a_namespace_is_left_alone_until_it_joins_and_is_restored_when_it_leaves() -> Result<()> {
    let Some(installation) = LabelInstallation::install("label", 1)? else {
        return Ok(());
    };
    let gateway = &installation.gateway;
    let team = create_namespace("label-team")?;
    let witness = create_namespace("label-witness")?;

    // The gateway has seen the first workload once it has put a later one to sleep.
    team.apply(&function(&[FUNCTION, IDLE], 1))?;
    witness.apply(&function(&[FUNCTION, IDLE], 1))?;
    installation.release.join(&witness)?;
    witness.wait_replicas("Deployment", "app", 0, TIMEOUT)?;
    assert_eq!(team.replicas("Deployment", "app")?, 1);
    assert_eq!(call(gateway, &team)?, 404);
    check_gateway_is_confined(&installation, &team)?;

    installation.release.join(&team)?;
    team.wait_replicas("Deployment", "app", 0, TIMEOUT)?;
    check_slices_follow_the_label(&installation, &team)?;
    team.wait_replicas("Deployment", "app", 1, TIMEOUT)?;
    assert_eq!(call(gateway, &team)?, 404);
    check_own_suspension_is_undone(gateway, &team)?;

    forge_a_sleep_that_cannot_be_undone(gateway, &team)?;
    Renderer::find()?.uninstall(&gateway.namespace)?;
    assert_eq!(witness.replicas("Deployment", "app")?, 1);

    let policy = "validatingadmissionpolicybinding,validatingadmissionpolicy";
    team.kubectl(&["delete", policy, &team.namespace])?;
    Ok(())
}

/// Checks that a compromised gateway can neither run nor stop a pod in a namespace without the
/// label.
fn check_gateway_is_confined(installation: &LabelInstallation, other: &Fixture) -> Result<()> {
    const SUSPEND: &str = r#"--patch={"spec": {"suspend": true}}"#;
    const UNSUSPEND: &str = r#"--patch={"spec": {"suspend": false}}"#;
    const ORPHAN: &str = r#"--patch={"metadata": {"ownerReferences":
        [{"apiVersion": "v1", "kind": "ConfigMap", "name": "none", "uid": "none"}]}}"#;
    const STOP: &str = r#"--patch={"spec": {"replicas": 0}}"#;

    // `kubectl patch` reads the object first, which the gateway does not need to.
    let account = format!(
        "--serviceaccount={}:slimfaas",
        installation.gateway.namespace
    );
    let resources = "--resource=cronjobs,deployments,deployments/scale";
    other.kubectl(&["create", "role", "reader", "--verb=get", resources])?;
    other.kubectl(&["create", "rolebinding", "reader", "--role=reader", &account])?;
    // A consent to Jobs has no effect without the label.
    let jobs = format!(
        "--clusterrole=slimfaas-jobs.{}",
        installation.gateway.namespace
    );
    other.kubectl(&["create", "rolebinding", "jobs", &jobs, &account])?;
    other.apply(&cron_job("paused"))?;
    other.kubectl(&["patch", "cronjob/paused", "--type=merge", SUSPEND])?;

    let attempts: [&[&str]; 5] = [
        &["create", "job", "intruder", "--image=none"],
        &["delete", "pods", "--selector=app=app"],
        &[
            "patch",
            "deployment/app",
            "--subresource=scale",
            "--type=merge",
            STOP,
        ],
        &["patch", "cronjob/paused", "--type=merge", UNSUSPEND],
        &["patch", "cronjob/paused", "--type=merge", ORPHAN],
    ];
    for attempt in attempts {
        let arguments = [attempt, &["--dry-run=server"]].concat();
        // The API server compiles a new policy in the background.
        wait(
            &format!("{attempt:?} is denied"),
            TIMEOUT,
            || match installation.kubectl_as_gateway(other, &arguments) {
                Err(error) if format!("{error:#}").contains("lacks the label") => Ok(Some(())),
                other => other.map(|_allowed| None),
            },
        )?;
    }
    Ok(())
}

fn check_own_suspension_is_undone(gateway: &Fixture, team: &Fixture) -> Result<()> {
    team.apply(&cron_job("asleep"))?;
    team.kubectl(&[
        "patch",
        "cronjob/asleep",
        "--type=merge",
        "--field-manager=slimfaas",
        r#"--patch={"spec": {"suspend": true}}"#,
    ])?;
    record_sleep(gateway, team, "cronjob.asleep")?;

    wait("the CronJob is resumed", TIMEOUT, || {
        let is_resumed = team.get("cronjob", "asleep")?["spec"]["suspend"] == false;
        Ok(is_resumed.then_some(()))
    })
    .with_context(|| gateway.logs())
}

fn record_sleep(gateway: &Fixture, tenant: &Fixture, key: &str) -> Result<()> {
    let sleep = json!({"from": 1, "to": 0, "since": 0});
    let record = json!({"gateway": gateway.namespace, "uid": "", "sleep": sleep});
    let records = json!({
        "apiVersion": "v1", "kind": "ConfigMap",
        "metadata": {"name": "slimfaas-sleep"}, "data": {key: record.to_string()},
    });
    tenant.apply(&records.to_string())
}

/// Creates a workload with the gateway's record, whose replicas a policy of the tenant keeps at zero.
fn forge_a_sleep_that_cannot_be_undone(gateway: &Fixture, tenant: &Fixture) -> Result<()> {
    let forged = Workload {
        name: "forged",
        annotations: &[],
        ..Workload::default()
    };
    // A manifest that declares zero replicas would outweigh the record.
    tenant.apply(&forged.yaml().replace("  replicas: 0\n", ""))?;
    tenant.kubectl(&["scale", "deployment/forged", "--replicas=0"])?;
    tenant.apply(&no_scaling_policy(&tenant.namespace))?;

    let scale = [
        "scale",
        "deployment/forged",
        "--replicas=1",
        "--dry-run=server",
    ];
    wait("the policy applies", TIMEOUT, || {
        Ok(tenant.kubectl(&scale).err())
    })?;

    record_sleep(gateway, tenant, "deployment.forged")?;
    wait("the gateway fails to restore it", TIMEOUT, || {
        Ok(gateway
            .gateway_logs()
            .contains("forged back to 1; will retry")
            .then_some(()))
    })
}

/// Returns a policy that denies all scaling in one namespace, like a tenant's admission webhook.
fn no_scaling_policy(namespace: &str) -> String {
    format!(
        "apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {{name: {namespace}}}
spec:
  matchConstraints:
    namespaceSelector: {{matchLabels: {{kubernetes.io/metadata.name: {namespace}}}}}
    resourceRules:
      - {{apiGroups: [apps], apiVersions: [v1], resources: [deployments/scale], operations: [UPDATE]}}
  validations: [{{expression: 'false'}}]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {{name: {namespace}}}
spec: {{policyName: {namespace}, validationActions: [Deny]}}
"
    )
}

/// Gives a joined namespace a Service that leads to the gateways, and removes its label.
fn check_slices_follow_the_label(installation: &LabelInstallation, team: &Fixture) -> Result<()> {
    const SERVICE: &str = "\
apiVersion: v1
kind: Service
metadata: {name: app, annotations: {SlimFaas/Service: app}}
spec: {ports: [{port: 80}]}
";
    const OWN_SLICES: &str = "endpointslice.kubernetes.io/managed-by=slimfaas";

    team.apply(SERVICE)?;
    let service = team.service_address("app", 80)?;
    wait("the Service wakes the function", TIMEOUT, || {
        Ok((http1::get(service, "/hello/x")?.status == 200).then_some(()))
    })
    .with_context(|| installation.gateway.logs())?;
    team.wait_replicas("Deployment", "app", 0, TIMEOUT)?;

    let without_label = format!("{LABEL_KEY}-");
    team.kubectl(&["label", "namespace", &team.namespace, &without_label])?;
    wait("the slices are deleted", TIMEOUT, || {
        Ok(team
            .list("endpointslices", OWN_SLICES)?
            .is_empty()
            .then_some(()))
    })
    .with_context(|| installation.gateway.logs())
}
