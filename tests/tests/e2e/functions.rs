//! Manifests of example functions, as their owners would write them.

use std::fmt::Write;
use std::path::Path;

use anyhow::{Context, Result};
use serde_json::{Value, json};

/// A workload of one container of the example image.
pub(super) struct Workload<'a> {
    pub(super) kind: &'a str,
    pub(super) name: &'a str,
    pub(super) replicas: u32,
    /// Annotations of the pod template; empty for a workload that is not a function.
    pub(super) annotations: &'a [(&'a str, &'a str)],
    /// Seconds between two of the kubelet's readiness probes; `None`: no probe.
    pub(super) probe_period: Option<u32>,
    /// Port that the container declares, if any.
    pub(super) port: Option<u16>,
    /// Delay before the function listens, in milliseconds.
    pub(super) start_delay: u32,
    /// CPU request of the container in millicores; zero for none.
    pub(super) cpu_request: u32,
    /// Delays SIGTERM with a `preStop` hook. Without one, the function closes its connections at
    /// the same time as the gateway learns that the pod is terminating, and a POST that is sent in
    /// between fails.
    pub(super) pre_stop: bool,
}

/// Annotation that makes a workload a function.
pub(super) const FUNCTION: (&str, &str) = ("SlimFaas/Function", "true");

impl Default for Workload<'_> {
    fn default() -> Self {
        Self {
            kind: "Deployment",
            name: "fibonacci",
            replicas: 0,
            annotations: &[FUNCTION],
            probe_period: Some(1),
            port: Some(8080),
            start_delay: 0,
            cpu_request: 0,
            pre_stop: false,
        }
    }
}

impl Workload<'_> {
    pub(super) fn yaml(&self) -> String {
        let Self {
            kind,
            name,
            replicas,
            ..
        } = self;
        let mut yaml = format!(
            "apiVersion: apps/v1\nkind: {kind}\nmetadata:\n  name: {name}\nspec:\n  replicas: {replicas}\n  selector:\n    \
             matchLabels: {{app: {name}}}\n"
        );
        if *kind == "StatefulSet" {
            yaml += &format!("  serviceName: {name}\n");
        }
        yaml += &format!(
            "  template:\n    metadata:\n      labels: {{app: {name}}}\n      annotations:\n"
        );
        yaml += "        example.com/owner: tests\n";
        for (key, value) in self.annotations {
            // JSON strings are YAML strings.
            writeln!(yaml, "        {key}: {}", Value::from(*value)).expect("writing to a string");
        }
        yaml += &format!(
            "    spec:\n      terminationGracePeriodSeconds: 10\n      containers:\n      - name: main\n        \
             image: slimfaas-example:dev\n        imagePullPolicy: Never\n        env:\n        \
             - {{name: FUNCTION_NAME, value: {name}}}\n        - {{name: PORT, value: \"8080\"}}\n        - {{name: START_DELAY_MS, value: \"{}\"}}\n",
            self.start_delay
        );
        if self.cpu_request > 0 {
            yaml += &format!(
                "        resources: {{requests: {{cpu: {}m}}}}\n",
                self.cpu_request
            );
        }
        if self.pre_stop {
            yaml += "        lifecycle: {preStop: {sleep: {seconds: 5}}}\n";
        }
        if let Some(port) = self.port {
            yaml += &format!("        ports:\n        - {{containerPort: {port}}}\n");
        }
        if let Some(period) = self.probe_period {
            yaml += &format!(
                "        readinessProbe:\n          httpGet: {{path: /health, port: 8080}}\n          \
                 periodSeconds: {period}\n"
            );
        }
        yaml + "---\n"
    }
}

/// Returns the spec of a pod whose `container` runs a `tool` of this machine, which may need
/// further `directories`.
pub(super) fn with_host_directories(
    mut container: Value,
    tool: &Path,
    directories: &[&str],
) -> Result<Value> {
    let tools = tool
        .parent()
        .and_then(Path::parent)
        .and_then(Path::to_str)
        .context("a tool is in a directory")?;
    let mut all = vec!["/usr", "/bin", "/lib", "/lib64", "/etc"];
    all.extend(
        [&tools]
            .into_iter()
            .chain(directories)
            .filter(|dir| !Path::new(dir).starts_with("/usr")),
    );
    let named = || {
        all.iter()
            .enumerate()
            .map(|(at, dir)| (format!("v{at}"), dir))
    };
    container["image"] = json!("slimfaas-example:dev");
    container["imagePullPolicy"] = json!("Never");
    container["securityContext"] = json!({"runAsUser": 0});
    container["volumeMounts"] = named()
        .map(|(name, dir)| json!({"name": name, "mountPath": dir, "readOnly": true}))
        .collect();
    let volumes: Value = named()
        .map(|(name, dir)| json!({"name": name, "hostPath": {"path": dir}}))
        .collect();
    Ok(json!({"containers": [container], "volumes": volumes}))
}
