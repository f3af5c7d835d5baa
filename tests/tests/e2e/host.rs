//! Runs this machine's programs in pods, since the test cluster has no registry.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result};
use serde_json::{Value, json};
use slimfaas_tests::manifests::objects;
use slimfaas_tests::tools;

use super::fixture::{Fixture, repository};
use super::functions::with_host_directories;

/// The image by which a manifest asks for this machine's programs.
const IMAGE: &str = "host";
const PYTHON: &str = "python-groups";
/// The other tools whose directories are on the `PATH` of a container.
const TOOLS: [&str; 9] = [
    "postgres",
    "redis-server",
    "traefik",
    "etcd",
    "ssh",
    "gitea",
    "mongod",
    "hikari",
    "valkey-server",
];

pub(super) struct HostPrograms {
    python: PathBuf,
    /// The directories in which the interpreters are installed.
    prefixes: Vec<String>,
    /// The directory `groups/programs`, which is the working directory of containers.
    sources: String,
    search_path: String,
}

impl HostPrograms {
    /// Fails with advice if a tool is not installed.
    pub(super) fn find() -> Result<Self> {
        let mut programs = Self::find_python_and(&TOOLS)?;

        let java_home = java_home()?;
        programs.search_path = format!("{java_home}/bin:{}", programs.search_path);
        programs.prefixes.push(java_home);
        Ok(programs)
    }

    /// Like [`Self::find`], for the tests of the presubmit, which does not install all tools.
    pub(super) fn find_python_and(others: &[&str]) -> Result<Self> {
        let mut dirs = Vec::new();
        for name in [PYTHON].iter().chain(others) {
            let binary = tools::find(name)?.canonicalize()?;
            dirs.push(binary.with_file_name("").display().to_string());
        }
        dirs.push("/usr/bin".to_owned());

        let python = tools::find(PYTHON)?;
        let prefix = Command::new(&python)
            .args(["-c", "import sys; print(sys.base_prefix)"])
            .output()?;
        let sources = repository().join("tests/tests/e2e/groups/programs");
        Ok(Self {
            python,
            prefixes: vec![str::from_utf8(&prefix.stdout)?.trim().to_owned()],
            sources: sources.display().to_string(),
            search_path: dirs.join(":"),
        })
    }

    /// Applies manifests, in which `${NAMESPACE}` is replaced. The first container of a pod
    /// template can have `image: host`, and then its init containers too.
    pub(super) fn apply(&self, fixture: &Fixture, yaml: &str) -> Result<()> {
        let mut items = objects(&yaml.replace("${NAMESPACE}", &fixture.namespace))?;
        for object in &mut items {
            if let Some(pod) = object.pointer_mut("/spec/template/spec")
                && pod["containers"][0]["image"] == IMAGE
            {
                self.mount_into(pod)?;
            }
        }

        fixture.apply(&json!({"apiVersion": "v1", "kind": "List", "items": items}).to_string())
    }

    /// Makes the first container of a pod run this machine's programs instead of its image.
    pub(super) fn mount_into(&self, pod: &mut Value) -> Result<()> {
        let mut dirs: Vec<&str> = self.prefixes.iter().map(String::as_str).collect();
        dirs.push(&self.sources);

        let own = pod["containers"][0].take();
        let mut host = with_host_directories(own.clone(), &self.python, &dirs)?;

        let mut container = host["containers"][0].take();
        container["workingDir"] = json!(self.sources);
        container["env"] = json!([{"name": "PATH", "value": self.search_path}]);
        append(&mut container["env"], &own["env"])?;
        append(&mut container["volumeMounts"], &own["volumeMounts"])?;
        if let Some(context) = own.get("securityContext") {
            container["securityContext"] = context.clone();
        }

        let init_containers = pod.get_mut("initContainers").and_then(Value::as_array_mut);
        for init in init_containers.into_iter().flatten() {
            if init["image"] == IMAGE {
                for field in ["image", "imagePullPolicy", "env", "volumeMounts"] {
                    init[field] = container[field].clone();
                }
            }
        }

        append(&mut host["volumes"], &pod["volumes"])?;
        pod["volumes"] = host["volumes"].take();
        pod["containers"][0] = container;
        Ok(())
    }
}

/// Returns the directory of the JDK on `PATH`, which has compiled the tools. The one behind
/// `/usr/bin/java` may be too old for them.
pub(super) fn java_home() -> Result<String> {
    let java = tools::find("java")?.canonicalize()?;
    let home = java.ancestors().nth(2).context("java is in HOME/bin")?;
    Ok(home.display().to_string())
}

/// Appends the items of `optional`, which is a list or null.
fn append(list: &mut Value, optional: &Value) -> Result<()> {
    let items = optional.as_array().into_iter().flatten().cloned();
    list.as_array_mut()
        .context("expected a list")?
        .extend(items);
    Ok(())
}
