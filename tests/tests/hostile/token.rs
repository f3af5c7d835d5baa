//! A thief of the gateway's token can do exactly what the security page says.
//!
//! The page's table is the expectation, and `token/attempts.yaml` has the requests for each of its
//! rows. They are dry runs, which pass through authorization and admission like any other.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};
use slimfaas_tests::control_plane::{ADMIN_TOKEN, ControlPlane};
use slimfaas_tests::manifests::{Renderer, deploy, objects};
use slimfaas_tests::process::Scratch;
use slimfaas_tests::require::skip_or_fail;
use slimfaas_tests::tools;
use slimfaas_tests::wait::Wait;

use super::failed_install::wait_until_confined;

/// The chart's values that add permissions.
const ALL_FEATURES: &str = "agent.enabled=false,services.enabled=true,releaseRequests.enabled=true,\
    operators={cloudnative-pg}";
const OPERATOR_KIND: &str = include_str!("../e2e/groups/manifests/cluster-definition.yaml");
/// Time for the API server to notice a new kind or policy.
const TIMEOUT: Duration = Duration::from_secs(120);

/// A column of the table.
struct Column {
    heading: &'static str,
    namespace: &'static str,
    /// The namespace of the installation whose token is tried.
    gateway: &'static str,
}

const COLUMNS: [Column; 6] = [
    Column {
        heading: "not opted in",
        namespace: "bank",
        gateway: "slimfaas",
    },
    Column {
        heading: "in a dry run",
        namespace: "trial",
        gateway: "slimfaas",
    },
    Column {
        heading: "opted in",
        namespace: "staging",
        gateway: "slimfaas",
    },
    Column {
        heading: "with consent to jobs",
        namespace: "shop",
        gateway: "slimfaas",
    },
    Column {
        heading: "own namespace",
        namespace: "slimfaas",
        gateway: "slimfaas",
    },
    Column {
        heading: "`clusterWide=false`",
        namespace: "single",
        gateway: "single",
    },
];

/// One request of `attempts.yaml`.
#[derive(Debug)]
struct Attempt {
    /// The row of the table.
    claim: String,
    method: String,
    path: String,
    namespace: Option<String>,
    patch: Value,
}

#[test]
fn the_token_can_do_exactly_what_the_security_page_says() -> Result<()> {
    let found = tools::find("etcd")
        .and(tools::find("kube-apiserver"))
        .and(Renderer::find());
    let Ok(chart) = found.inspect_err(|error| skip_or_fail("hostile", "token", error)) else {
        return Ok(());
    };
    let table = read_table()?;
    let attempts = read_attempts()?;
    let claims: BTreeSet<_> = attempts.iter().map(|attempt| &attempt.claim).collect();
    assert_eq!(claims, table.keys().collect());

    let plane = ControlPlane::start()?;
    install(&plane, &chart)?;

    let mut differences = Vec::new();
    for (position, column) in COLUMNS.iter().enumerate() {
        let thief = Thief::prepare(&plane, column)?;
        for attempt in &attempts {
            let outcome = if thief.is_allowed(attempt)? {
                "yes"
            } else {
                "no"
            };
            if outcome != table[&attempt.claim][position] {
                differences.push(format!("{}: {outcome} for {attempt:?}", column.heading));
            }
        }

        for resource in thief.writable_resources()? {
            let is_tried = attempts.iter().any(|attempt| attempt.writes(&resource));
            ensure!(is_tried, "the page says nothing about writing {resource}");
        }
    }

    ensure!(differences.is_empty(), "{}", differences.join("\n"));
    Ok(())
}

#[test]
fn the_token_creates_no_config_map_with_a_foreign_label_or_immutable() -> Result<()> {
    let plane = ControlPlane::start()?;
    plane.install(&[])?;
    wait_until_confined(&plane, "default")?;
    let token = plane.token("slimfaas", "slimfaas")?;
    let kubeconfig = plane.write_kubeconfig("thief", &token)?;
    let scratch = Scratch::new("token")?;
    let file = scratch.path().join("object.json");

    let own = json!({"app.kubernetes.io/managed-by": "slimfaas"});
    let foreign = json!({"grafana_datasource": "1"});
    for (labels, is_immutable, is_allowed) in [
        (&own, false, true),
        (&own, true, false),
        (&foreign, false, false),
    ] {
        let object = json!({
            "apiVersion": "v1", "kind": "ConfigMap", "immutable": is_immutable,
            "metadata": {"namespace": "slimfaas", "name": "slimfaas-sleep", "labels": labels},
        });
        fs::write(&file, object.to_string())?;

        // RBAC allows a creation only by server-side apply.
        let output = Command::new(tools::find("kubectl")?)
            .args(["apply", "--server-side", "--dry-run=server", "--filename"])
            .arg(&file)
            .env("KUBECONFIG", &kubeconfig)
            .output()?;

        let error = String::from_utf8(output.stderr)?;
        assert_eq!(output.status.success(), is_allowed, "{object}: {error}");
        assert!(is_allowed || error.contains("may not label"), "{error}");
    }
    Ok(())
}

#[test]
fn a_label_from_mutating_admission_blocks_no_write_of_a_config_map() -> Result<()> {
    let plane = ControlPlane::start_with(&[
        "--feature-gates=MutatingAdmissionPolicy=true",
        "--runtime-config=admissionregistration.k8s.io/v1beta1=true",
    ])?;
    plane.install(&[])?;
    wait_until_confined(&plane, "default")?;
    let token = plane.token("slimfaas", "slimfaas")?;
    let kubeconfig = plane.write_kubeconfig("gateway", &token)?;
    let scratch = Scratch::new("token")?;
    let file = scratch.path().join("object.json");

    let write = |arguments: &[&str]| -> Result<String> {
        let output = Command::new(tools::find("kubectl")?)
            .args(arguments)
            .args(["-nslimfaas", "--output=jsonpath={.metadata.labels.team}"])
            .env("KUBECONFIG", &kubeconfig)
            .output()?;
        let error = String::from_utf8(output.stderr)?;
        ensure!(output.status.success(), "{error}");
        Ok(String::from_utf8(output.stdout)?)
    };
    let apply = |name: &str| {
        let metadata =
            json!({"name": name, "labels": {"app.kubernetes.io/managed-by": "slimfaas"}});
        let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata});
        fs::write(&file, object.to_string())?;
        write(&["apply", "--server-side", &format!("-f={}", file.display())])
    };
    let patch = |patch: Value| {
        let patch = format!("--patch={patch}");
        write(&["patch", "configmap/slimfaas-sleep", "--type=merge", &patch])
    };

    // The ConfigMap is older than the cluster's rule, and a controller has labelled it.
    apply("slimfaas-sleep")?;
    plane.kubectl(&["label", "-nslimfaas", "configmap/slimfaas-sleep", "a=b"])?;
    label_all_config_maps(&plane)?;

    assert_eq!(patch(json!({"data": {"web": "3"}}))?, "shop");
    assert_eq!(apply("slimfaas-status")?, "shop");

    // A request that brings its own list of field managers is still added to it.
    let forged = json!({
        "manager": "other", "operation": "Update", "apiVersion": "v1",
        "fieldsType": "FieldsV1", "fieldsV1": {"f:data": {"f:web": {}}},
    });
    let metadata = json!({"labels": {"grafana_datasource": "1"}, "managedFields": [forged]});
    let error = patch(json!({"metadata": metadata})).expect_err("a foreign label");
    assert!(error.to_string().contains("may not label"), "{error}");
    Ok(())
}

/// Gives each ConfigMap the label `team=shop` when it is written, as a policy engine's webhook would.
fn label_all_config_maps(plane: &ControlPlane) -> Result<()> {
    const API: &str = "admissionregistration.k8s.io/v1beta1";
    let rule = json!({
        "apiGroups": [""], "apiVersions": ["v1"], "resources": ["configmaps"],
        "operations": ["CREATE", "UPDATE"],
    });
    let expression = "Object{metadata: Object.metadata{labels: {'team': 'shop'}}}";
    let mutation = json!({"patchType": "ApplyConfiguration", "applyConfiguration": {"expression": expression}});
    plane.create(&json!({
        "apiVersion": API, "kind": "MutatingAdmissionPolicy", "metadata": {"name": "team"},
        "spec": {
            "matchConstraints": {"resourceRules": [rule]},
            "reinvocationPolicy": "Never", "mutations": [mutation],
        },
    }))?;
    plane.create(&json!({
        "apiVersion": API, "kind": "MutatingAdmissionPolicyBinding", "metadata": {"name": "team"},
        "spec": {"policyName": "team"},
    }))?;

    let probe = ["create", "configmap", "probe", "--dry-run=server", "-ojson"];
    Wait::new("the mutation", Duration::from_secs(60))
        .retrying_errors()
        .until(|| Ok(plane.kubectl(&probe)?.contains("shop")))
}

/// Returns the cells of the page's table, by the first cell of their row.
fn read_table() -> Result<BTreeMap<String, Vec<String>>> {
    let page = fs::read_to_string(deploy().with_file_name("docs/operations/security.md"))?;
    let headings = COLUMNS.map(|column| column.heading).join(" | ");
    let (_, rest) = page
        .split_once(&format!("| The token can | {headings} |\n"))
        .context("the page has no table with these columns")?;

    let mut table = BTreeMap::new();
    for row in rest.lines().skip(1).take_while(|line| !line.is_empty()) {
        let mut cells = row.split('|').skip(1).map(|cell| cell.trim().to_owned());
        table.insert(cells.next().context("an empty row")?, cells.collect());
    }
    Ok(table)
}

fn read_attempts() -> Result<Vec<Attempt>> {
    let rows: BTreeMap<String, Vec<BTreeMap<String, Value>>> =
        serde_saphyr::from_str(include_str!("token/attempts.yaml"))?;

    let mut attempts = Vec::new();
    for (claim, requests) in rows {
        for (request, patch) in requests.into_iter().flatten() {
            let mut words = request.split(' ').map(str::to_owned);
            attempts.push(Attempt {
                claim: claim.clone(),
                method: words.next().context("no method")?,
                path: words.next().context("no path")?,
                namespace: words.nth(1),
                patch,
            });
        }
    }
    Ok(attempts)
}

impl Attempt {
    /// Returns whether the request writes a resource as RBAC names it, such as `pods/resize`.
    fn writes(&self, resource: &str) -> bool {
        let without_group_and_name = self.path.split('/').skip(1).step_by(2);
        self.method != "GET" && without_group_and_name.eq(resource.split('/'))
    }
}

/// Creates the namespaces and both installations, and waits until the admission policy applies.
fn install(plane: &ControlPlane, chart: &Renderer) -> Result<()> {
    plane.create(&objects(OPERATOR_KIND)?[0])?;
    for column in &COLUMNS {
        plane.create_namespace(column.namespace, &json!({}))?;
    }
    plane.kubectl(&[
        "annotate",
        "namespace",
        "staging",
        "shop",
        "trial",
        "default",
        "SlimFaas/Group=all",
    ])?;
    plane.kubectl(&["annotate", "namespace", "trial", "SlimFaas/DryRun=true"])?;
    plane.kubectl(&[
        "create",
        "rolebinding",
        "slimfaas-jobs",
        "--namespace=shop",
        "--clusterrole=slimfaas-jobs.slimfaas",
        "--serviceaccount=slimfaas:slimfaas",
    ])?;

    for (namespace, scope) in [
        ("single", "clusterWide=false"),
        ("slimfaas", "clusterWide=true"),
    ] {
        for object in objects(&chart.chart(namespace, &[ALL_FEATURES, scope])?)? {
            plane.create(&object)?;
        }
    }

    let token = plane.token("slimfaas", "slimfaas")?;
    let foreign = url("core/services/slimfaas?dryRun=All", "single");
    Wait::new("the kind and the policy", TIMEOUT)
        .retrying_errors()
        .until(|| {
            plane.get("/apis/postgresql.cnpg.io/v1/clusters")?;
            let (_, response) = plane.request(&token, "DELETE", &foreign, None)?;
            Ok(response.contains("has not opted in"))
        })
}

/// The holder of a token, and the objects that it attacks.
struct Thief<'a> {
    plane: &'a ControlPlane,
    column: &'a Column,
    token: String,
    objects: BTreeMap<String, Value>,
}

impl<'a> Thief<'a> {
    /// Creates the objects in the column's namespace.
    fn prepare(plane: &'a ControlPlane, column: &'a Column) -> Result<Self> {
        let yaml = include_str!("token/objects.yaml").replace("NAMESPACE", column.namespace);
        let mut objects: BTreeMap<String, Value> = serde_saphyr::from_str(&yaml)?;

        for (path, object) in &mut objects {
            let (collection, name) = path.rsplit_once('/').context("no name")?;
            object["apiVersion"] = match collection.split_once('/') {
                Some(("core", _)) | None => json!("v1"),
                Some((group, _)) => json!(format!("{group}/v1")),
            };
            object["metadata"]["name"] = json!(name);

            let manager = if name == "asleep" {
                "slimfaas"
            } else {
                "owner"
            };
            let url = url(
                &format!("{collection}?fieldManager={manager}"),
                column.namespace,
            );
            let (status, response) = plane.request(ADMIN_TOKEN, "POST", &url, Some(object))?;
            ensure!(status == 201, "{path}: {response}");
        }

        let token = plane.token(column.gateway, "slimfaas")?;
        Ok(Self {
            plane,
            column,
            token,
            objects,
        })
    }

    /// Fails if anything other than RBAC or a rule of the policy rejects the request, so that a
    /// mistake in it never counts as a denial.
    fn is_allowed(&self, attempt: &Attempt) -> Result<bool> {
        let namespace = match attempt.namespace.as_deref() {
            None => self.column.namespace,
            Some("GATEWAY") => self.column.gateway,
            Some(other) => other,
        };
        let (path, body) = match self.objects.get(&attempt.path) {
            Some(original) if attempt.method == "POST" => {
                let (collection, name) = attempt.path.rsplit_once('/').context("no name")?;
                let mut copy = original.clone();
                copy["metadata"]["name"] = json!(format!("{name}-copy"));
                merge(&mut copy, &attempt.patch);
                (collection, copy)
            }
            _ => (attempt.path.as_str(), attempt.patch.clone()),
        };

        let url = url(&format!("{path}?dryRun=All"), namespace);
        let body = if body.is_null() { None } else { Some(&body) };
        let (status, response) = self
            .plane
            .request(&self.token, &attempt.method, &url, body)?;

        let is_by_policy = response.contains("denied request") && !response.contains("error");
        match status {
            200..300 => Ok(true),
            403 if response.contains(" cannot ") => Ok(false),
            403 | 422 if is_by_policy => Ok(false),
            _ => bail!("{attempt:?} in {namespace}: {response}"),
        }
    }

    /// Asks the API server which resources RBAC lets the token write.
    fn writable_resources(&self) -> Result<Vec<String>> {
        let path = "/apis/authorization.k8s.io/v1/selfsubjectrulesreviews";
        let review = json!({"spec": {"namespace": self.column.namespace}});
        let (_, response) = self
            .plane
            .request(&self.token, "POST", path, Some(&review))?;
        let mut review: Value = serde_json::from_str(&response)?;
        let rules: Vec<BTreeMap<String, Vec<String>>> =
            serde_json::from_value(review["status"]["resourceRules"].take())?;

        let mut resources = Vec::new();
        for rule in rules {
            let mut verbs = rule["verbs"].iter();
            if verbs.any(|verb| !matches!(verb.as_str(), "get" | "list" | "watch")) {
                resources.extend_from_slice(&rule["resources"]);
            }
        }

        // Every user may ask about itself.
        resources.retain(|resource| !resource.starts_with("selfsubject"));
        Ok(resources)
    }
}

fn url(path: &str, namespace: &str) -> String {
    const CLUSTER_SCOPED_GROUPS: [&str; 3] = [
        "admissionregistration.k8s.io",
        "apiextensions.k8s.io",
        "apiregistration.k8s.io",
    ];

    match path.split_once('/').expect("a path starts with its group") {
        ("core", rest) => format!("/api/v1/namespaces/{namespace}/{rest}"),
        (group, rest) if CLUSTER_SCOPED_GROUPS.contains(&group) => {
            format!("/apis/{group}/v1/{rest}")
        }
        (group, rest) => format!("/apis/{group}/v1/namespaces/{namespace}/{rest}"),
    }
}

fn merge(target: &mut Value, patch: &Value) {
    let Some(fields) = patch.as_object() else {
        target.clone_from(patch);
        return;
    };
    for (name, value) in fields {
        merge(&mut target[name], value);
    }
}
