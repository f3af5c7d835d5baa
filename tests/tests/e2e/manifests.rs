//! The API server accepts every manifest of `deploy/` in a dry run, and Helm installs and upgrades
//! a release.

use std::fs;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use slimfaas_tests::manifests::{Renderer, deploy, objects};
use slimfaas_tests::process::Scratch;
use slimfaas_tests::report;
use slimfaas_tests::require::skip_or_fail;

use super::cluster::{Cluster, ClusterAccess, TIMEOUT, wait};

/// API group of the Prometheus operator, which this cluster does not have.
const FOREIGN: &str = "monitoring.coreos.com/";

/// Sets of chart values to validate.
const VALUES: &[&[&str]] = &[
    &[],
    &["replicas=3,spread.nodes=DoNotSchedule,spread.zones=ScheduleAnyway"],
    &[
        "service.type=NodePort,service.nodePort=30021,ingress.enabled=true,ingress.tlsSecret=certificate",
    ],
    &["persistence.storageClass=fast,peerKey.existingSecret=mine"],
    &["persistence.enabled=false"],
    &[
        "persistence.ephemeral=true,kafka.enabled=true,services.enabled=true,releaseRequests.enabled=true",
    ],
    &["monitoring.enabled=true"],
    &["extraEnv[0].name=SlimFaas__Log__Format,extraEnv[0].value=json"],
    &[
        "resources.limits.cpu=2,tolerations[0].operator=Exists,nodeSelector.a=b,podLabels.a=b,disruptionBudget.enabled=false",
    ],
];

/// Two namespaces, of which `own` replaces those of the manifests. Dropping deletes them.
struct Namespaces {
    cluster: Cluster,
    own: String,
    other: String,
}

impl Namespaces {
    /// Creates the namespaces. Returns `None` if the test is skipped.
    fn create(test: &str) -> Result<Option<(Self, Renderer)>> {
        let Some(cluster) = Cluster::for_test(test, ClusterAccess::Shared) else {
            return Ok(None);
        };
        let renderer = match Renderer::find() {
            Ok(renderer) => renderer,
            Err(error) => {
                skip_or_fail("e2e", test, format_args!("{error:#}"));
                return Ok(None);
            }
        };
        let own = format!("e2e-{test}-{}", std::process::id());
        let namespaces = Self {
            cluster,
            other: format!("{own}-other"),
            own,
        };
        for name in [&namespaces.own, &namespaces.other] {
            namespaces.cluster.kubectl(&["create", "namespace", name])?;
        }
        // Pods are rejected until a controller has created the ServiceAccount.
        wait("the default ServiceAccount", TIMEOUT, || {
            namespaces
                .cluster
                .get(&namespaces.own, "serviceaccount", "default")
                .map(Some)
        })?;
        Ok(Some((namespaces, renderer)))
    }

    /// Moves the objects into these namespaces and returns them as a List.
    fn moved(&self, mut objects: Vec<Value>) -> Value {
        for object in &mut objects {
            self.rename(&mut object["metadata"]["namespace"]);
            // Indexing would insert a missing field.
            let subjects = object.get_mut("subjects").and_then(Value::as_array_mut);
            for subject in subjects.into_iter().flatten() {
                self.rename(&mut subject["namespace"]);
            }
        }
        json!({"apiVersion": "v1", "kind": "List", "items": objects})
    }

    fn rename(&self, namespace: &mut Value) {
        if namespace.is_string() {
            *namespace = json!(self.own);
        }
    }

    fn dry_run(&self, name: &str, yaml: &str) -> Result<()> {
        let scratch = Scratch::new("dry-run")?;
        let file = scratch.path().join("objects.json");
        let mut objects = objects(yaml)?;
        objects.retain(|object| {
            !object["apiVersion"]
                .as_str()
                .is_some_and(|version| version.starts_with(FOREIGN))
        });
        let list = self.moved(objects);
        fs::write(&file, list.to_string())?;
        let file = file.to_str().context("the path is not UTF-8")?;
        // A concurrent test may have installed the agents' cluster-wide objects.
        let arguments = [
            "apply",
            "--server-side",
            "--force-conflicts",
            "--dry-run=server",
            // Server-side apply rejects unknown fields. kubectl would take seconds to find them.
            "--validate=false",
            "--namespace",
            &self.own,
            "--filename",
            file,
        ];
        let taken = self.cluster.kubectl(&arguments);
        let taken = taken.with_context(|| name.to_owned())?;
        let count = taken
            .lines()
            .filter(|line| line.ends_with("serverside-applied (server dry run)"))
            .count();
        ensure!(
            count == list["items"].as_array().map_or(0, Vec::len),
            "{name}: {taken}"
        );
        Ok(())
    }
}

impl Drop for Namespaces {
    fn drop(&mut self) {
        let deleted = self.cluster.kubectl(&[
            "delete",
            "namespace",
            &self.own,
            &self.other,
            "--wait=false",
        ]);
        if let Err(error) = deleted {
            report::line(format_args!("{error:#}"));
        }
    }
}

#[test]
fn the_api_server_accepts_the_examples() -> Result<()> {
    let Some((namespaces, renderer)) = Namespaces::create("examples")? else {
        return Ok(());
    };
    for dir in ["examples/base", "examples/overlays/dev"] {
        namespaces.dry_run(dir, &renderer.kustomize(&deploy().join(dir))?)?;
    }
    Ok(())
}

#[test]
fn the_api_server_accepts_the_chart() -> Result<()> {
    let Some((namespaces, renderer)) = Namespaces::create("chart")? else {
        return Ok(());
    };
    for values in VALUES {
        namespaces.dry_run(
            &format!("the chart with {values:?}"),
            &renderer.chart("default", values)?,
        )?;
    }
    Ok(())
}

#[test]
fn the_gateways_pod_is_allowed_where_pods_are_restricted() -> Result<()> {
    let Some((namespaces, renderer)) = Namespaces::create("restricted")? else {
        return Ok(());
    };
    let enforce = "pod-security.kubernetes.io/enforce=restricted";
    namespaces
        .cluster
        .kubectl(&["label", "namespace", &namespaces.own, enforce])?;
    let all = objects(&renderer.chart("default", &[])?)?;
    let set = all
        .iter()
        .find(|object| object["kind"] == "StatefulSet")
        .context("a StatefulSet")?;
    let mut pod = set["spec"]["template"].clone();
    pod["apiVersion"] = json!("v1");
    pod["kind"] = json!("Pod");
    pod["metadata"]["name"] = json!("slimfaas-0");
    pod["metadata"]["namespace"] = json!("default");
    // The StatefulSet controller adds this volume.
    let claim = json!({"name": "data", "persistentVolumeClaim": {"claimName": "data-slimfaas-0"}});
    pod["spec"]["volumes"]
        .as_array_mut()
        .context("a list of volumes")?
        .push(claim);
    // A dry run finds no account that another dry run made.
    pod["spec"]["serviceAccountName"] = json!("default");
    namespaces.dry_run("the gateway's pod", &pod.to_string())?;
    pod["spec"]["containers"][0]["securityContext"]["capabilities"] = json!({});
    let refused = namespaces
        .dry_run("with capabilities", &pod.to_string())
        .err()
        .context("the pod was accepted")?;
    ensure!(
        format!("{refused:#}").contains("violates PodSecurity"),
        "{refused:#}"
    );
    Ok(())
}

#[test]
fn a_release_starts_and_its_upgrades_keep_the_peer_key() -> Result<()> {
    let Some((namespaces, renderer)) = Namespaces::create("release")? else {
        return Ok(());
    };
    let own = &namespaces.own;
    let key = || {
        let secret = namespaces.cluster.get(own, "secret", "slimfaas-peer")?;
        secret["data"]["key"]
            .as_str()
            .map(str::to_owned)
            .context("the Secret has no key")
    };
    // The ids are like those that OpenShift assigns.
    let values = "image.tag=dev,image.pullPolicy=Never,ignoreAgent=true,podSecurityContext.runAsUser=1000810000,\
        podSecurityContext.runAsGroup=null,podSecurityContext.fsGroup=1000810000";
    renderer.install(own, &[values])?;
    let first = wait("the gateway creates the key", TIMEOUT, || key().map(Some))?;
    renderer.install(own, &[values, "replicas=2"])?;
    assert_eq!(key()?, first);
    wait("two gateways of the release are ready", TIMEOUT, || {
        let set = namespaces.cluster.get(own, "statefulset", "slimfaas")?;
        Ok((set["status"]["readyReplicas"] == 2).then_some(()))
    })
}

#[test]
fn helm_3_and_4_upgrade_a_release_that_was_scaled_by_hand() -> Result<()> {
    let Some((namespaces, helm4)) = Namespaces::create("helm")? else {
        return Ok(());
    };
    let Ok(helm3) = helm4
        .with_helm_3()
        .inspect_err(|error| skip_or_fail("e2e", "helm", error))
    else {
        return Ok(());
    };
    // No node matches, so no pod starts and no volume is used.
    let values = ["nodeSelector.absent=label,persistence.storageClass=absent"];
    let Namespaces {
        cluster,
        own,
        other,
    } = &namespaces;
    let install = |version: &Renderer, namespace: &str, values: &[&str]| {
        // The hooks would wait for a node.
        let arguments = ["upgrade", "--install", "--no-hooks", "slimfaas"];
        version.helm(
            &[&arguments[..], &["--namespace", namespace]].concat(),
            values,
        )
    };
    let scale = |name: &str| {
        cluster.kubectl(&[
            "scale",
            "--namespace",
            name,
            "statefulset/slimfaas",
            "--replicas=0",
        ])
    };
    let replicas = |name: &str| {
        cluster
            .get(name, "statefulset", "slimfaas")
            .map(|set| set["spec"]["replicas"].clone())
    };

    // Helm 4 keeps client-side apply for a release of Helm 3.
    install(&helm3, own, &values)?;
    for version in [&helm3, &helm4] {
        scale(own)?;
        install(version, own, &values)?;
        assert_eq!(replicas(own)?, 1, "{version:?}");
    }

    // With server-side apply, both documented remedies for the conflict work.
    install(&helm4, other, &values)?;
    scale(other)?;
    helm4.helm(
        &[
            "upgrade",
            "slimfaas",
            "--force-conflicts",
            "--namespace",
            other,
        ],
        &values,
    )?;
    assert_eq!(replicas(other)?, 1);
    scale(other)?;
    install(&helm4, other, &[values[0], "replicas=null"])?;
    assert_eq!(replicas(other)?, 0);
    Ok(())
}
