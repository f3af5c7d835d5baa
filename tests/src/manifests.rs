//! Renders the charts of `deploy/` with Helm, and its examples with kubectl's kustomize.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use crate::tools;

/// Environment variables that override the paths of the binaries.
const KUBECTL: &str = "SLIMFAAS_KUBECTL";
const HELM: &str = "SLIMFAAS_HELM";

const GATEWAY_CHART: &str = "slimfaas";
const AGENT_CHART: &str = "slimfaas-agent";

/// The binaries that render manifests, and the chart that Helm uses: by default, the gateway's.
#[derive(Clone, Debug)]
pub struct Renderer {
    kubectl: PathBuf,
    helm: PathBuf,
    /// Name of the chart and of its release.
    chart: &'static str,
    chart_dir: PathBuf,
}

impl Renderer {
    /// Finds kubectl and Helm.
    ///
    /// # Errors
    /// Fails if a binary is missing; the message says how to install it.
    pub fn find() -> Result<Self> {
        Ok(Self {
            kubectl: binary(KUBECTL, "kubectl")?,
            helm: binary(HELM, "helm")?,
            chart: GATEWAY_CHART,
            chart_dir: chart_dir(GATEWAY_CHART),
        })
    }

    /// Returns a renderer for the node agent's chart.
    #[must_use]
    pub fn for_agent(&self) -> Self {
        Self {
            chart: AGENT_CHART,
            chart_dir: chart_dir(AGENT_CHART),
            ..self.clone()
        }
    }

    /// Copies the chart into `dir`, and returns a renderer for that copy, which a test may change.
    ///
    /// # Errors
    /// Fails if the copy does.
    pub fn for_copy_in(&self, dir: &Path) -> Result<Self> {
        output(
            Command::new("cp")
                .arg("-R")
                .arg(self.chart_dir.join("."))
                .arg(dir),
        )?;
        Ok(Self {
            chart_dir: dir.to_owned(),
            ..self.clone()
        })
    }

    /// Returns a renderer that uses Helm 3 instead of Helm 4.
    ///
    /// # Errors
    /// Fails if the binary is missing; the message says how to install it.
    pub fn with_helm_3(&self) -> Result<Self> {
        Ok(Self {
            helm: tools::find("helm3")?,
            ..self.clone()
        })
    }

    /// Renders a kustomization as YAML.
    ///
    /// # Errors
    /// Fails if the kustomization does not build.
    pub fn kustomize(&self, dir: &Path) -> Result<String> {
        output(Command::new(&self.kubectl).arg("kustomize").arg(dir))
    }

    /// Renders the chart as YAML. Each of `values` is an argument of `--set`.
    ///
    /// # Errors
    /// Fails if the values are rejected or the chart does not render.
    pub fn chart(&self, namespace: &str, values: &[&str]) -> Result<String> {
        self.helm(&["template", self.chart, "--namespace", namespace], values)
    }

    /// Runs Helm with `arguments`, the chart's directory and `--set` for each of `values`, and
    /// returns its output. Unless `values` say otherwise, there is one gateway, which serves only its
    /// own namespace, so that tests can share a cluster.
    ///
    /// # Errors
    /// Fails if Helm does.
    pub fn helm(&self, arguments: &[&str], values: &[&str]) -> Result<String> {
        let mut helm = Command::new(&self.helm);
        helm.args(arguments).arg(&self.chart_dir);
        if self.chart == GATEWAY_CHART {
            helm.args(["--set", "clusterWide=false,replicas=1"]);
        }
        for value in values {
            helm.args(["--set", value]);
        }
        output(&mut helm)
    }

    /// Installs the chart under its own name, or upgrades it, in the cluster of KUBECONFIG. Only
    /// a first installation waits for its pods.
    ///
    /// # Errors
    /// Fails if Helm or the API server rejects the release.
    pub fn install(&self, namespace: &str, values: &[&str]) -> Result<()> {
        self.helm(
            &["upgrade", "--install", self.chart, "--namespace", namespace],
            values,
        )
        .map(drop)
    }

    /// Uninstalls the release if it exists; waits for nothing.
    ///
    /// # Errors
    /// Fails if Helm does.
    pub fn uninstall(&self, namespace: &str) -> Result<()> {
        self.uninstall_with(namespace, &[])
    }

    /// Like [`Self::uninstall`], with further options of Helm.
    ///
    /// # Errors
    /// Fails if Helm does.
    pub fn uninstall_with(&self, namespace: &str, options: &[&str]) -> Result<()> {
        let arguments = [
            "uninstall",
            self.chart,
            "--ignore-not-found",
            "--namespace",
            namespace,
        ];
        output(Command::new(&self.helm).args(arguments).args(options)).map(drop)
    }
}

/// The repository's `deploy` directory.
#[must_use]
pub fn deploy() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .parent()
        .expect("the package lies in the repository")
        .join("deploy")
}

/// The chart's directory with the alerts and the Grafana dashboard.
#[must_use]
pub fn monitoring() -> PathBuf {
    chart_dir(GATEWAY_CHART).join("monitoring")
}

/// Returns a Prometheus rule file with the default and the optional alerts.
///
/// # Errors
/// Fails if a file cannot be read, or is not a `PrometheusRule`.
pub fn alert_rules() -> Result<Value> {
    let mut groups = Vec::new();
    for file in ["alerts.yaml", "optional/alerts.yaml"] {
        for rule in objects(&std::fs::read_to_string(monitoring().join(file))?)? {
            let found = rule["spec"]["groups"].as_array();
            groups.extend_from_slice(found.with_context(|| format!("{file} has no groups"))?);
        }
    }
    Ok(json!({"groups": groups}))
}

/// The directories of the Helm charts.
#[must_use]
pub fn charts() -> [PathBuf; 2] {
    [GATEWAY_CHART, AGENT_CHART].map(chart_dir)
}

fn chart_dir(name: &str) -> PathBuf {
    let gateway = deploy().join("helm").join(GATEWAY_CHART);
    if name == GATEWAY_CHART {
        gateway
    } else {
        gateway.join("charts").join(name)
    }
}

/// Parses the non-empty documents of a YAML stream.
///
/// # Errors
/// Fails if the text is not valid YAML.
pub fn objects(yaml: &str) -> Result<Vec<Value>> {
    let documents: Vec<Value> = serde_saphyr::from_multiple(yaml).context("invalid YAML")?;
    Ok(documents
        .into_iter()
        .filter(|document| !document.is_null())
        .collect())
}

fn binary(variable: &str, name: &str) -> Result<PathBuf> {
    match std::env::var_os(variable) {
        Some(path) if !path.is_empty() => Ok(path.into()),
        _ => tools::find(name),
    }
}

fn output(command: &mut Command) -> Result<String> {
    let output = command
        .output()
        .with_context(|| format!("cannot run {command:?}"))?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{command:?}: {stderr}");
    Ok(String::from_utf8(output.stdout)?)
}
