//! The installation of `docs/getting-started.md`, on which the examples build. Commands run in a
//! copy of the repository's `deploy` directory, with the substitutions that the pages name.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result};
use serde_json::{Value, json};
use slimfaas_tests::manifests::{deploy, objects};
use slimfaas_tests::process::{Scratch, free_address};
use slimfaas_tests::require::skip_or_fail;
use slimfaas_tests::transcript::{Page, Terminal};
use slimfaas_tests::{report, tools};

use super::agents::NO_HOLD;
use super::cluster::{Cluster, ClusterAccess};
use super::host::HostPrograms;

const GUIDE: &str = "docs/getting-started.md";
/// The headings that end the first two parts of the guide's commands.
const FUNCTION_HEADING: &str = "### 3. Deploy a function";
const AGENT_HEADING: &str = "### 5. Add the node agent";

/// The gateway's namespace on the pages. Each test has its own in its place.
const NAMESPACE: &str = "shop";
const GATEWAY_IMAGE: &str = "slimfaas:0.1.0";

/// A gateway that the guide's commands have installed. Dropping it deletes its namespace.
pub(super) struct QuickStart {
    cluster: Cluster,
    access: ClusterAccess,
    namespace: String,
    /// The objects to delete at the end, as `KIND/NAME`.
    objects: Vec<String>,
    clone: Scratch,
    /// The binaries of `slimfaas`, kubectl and Helm.
    commands: [PathBuf; 3],
}

impl QuickStart {
    /// Follows the guide until the gateway runs. Returns `None` if the test is skipped.
    pub(super) fn install(test: &str, access: ClusterAccess) -> Result<Option<Self>> {
        let Some(cluster) = Cluster::for_test(test, access) else {
            return Ok(None);
        };
        let found = tools::find("helm");
        let Ok(helm) = found.inspect_err(|error| skip_or_fail("e2e", test, error)) else {
            return Ok(None);
        };

        let clone = Scratch::new("clone")?;
        fs::create_dir(clone.path().join("deploy"))?;
        std::os::unix::fs::symlink(deploy().join("helm"), clone.path().join("deploy/helm"))?;

        let namespace = format!("e2e-{test}-{}", std::process::id());
        let start = Self {
            commands: [tools::gateway_binary()?, cluster.kubectl.clone(), helm],
            objects: vec![format!("namespace/{namespace}")],
            cluster,
            access,
            namespace,
            clone,
        };

        let (installation, _) = Page::read(GUIDE)?.split(FUNCTION_HEADING)?;
        start.follow(&installation)?;
        Ok(Some(start))
    }

    /// Follows the guide's steps that deploy a function, put it to sleep and wake it.
    pub(super) fn try_function(&self) -> Result<()> {
        let (_, rest) = Page::read(GUIDE)?.split(FUNCTION_HEADING)?;
        let (function, _) = rest.split(AGENT_HEADING)?;

        self.copy_manifest("hello.yaml", None)?;
        self.follow(&function)
    }

    /// Follows the rest of the guide. The caller must have reserved the agents.
    pub(super) fn add_agents(&self) -> Result<()> {
        let (_, agent) = Page::read(GUIDE)?.split(AGENT_HEADING)?;
        self.follow(&agent)
    }

    /// Deletes objects that pages create outside of the gateway's namespace: now, in case an
    /// earlier run has left them, and at the end.
    pub(super) fn clean_up(&mut self, objects: &[&str]) -> Result<()> {
        self.objects
            .extend(objects.iter().map(|object| (*object).to_owned()));
        self.cluster
            .kubectl(&[&["delete", "--ignore-not-found"], objects].concat())?;
        Ok(())
    }

    /// Copies a manifest of `deploy/examples`, and replaces the images that the nodes lack. Every
    /// image but the gateway's needs `host`.
    pub(super) fn copy_manifest(&self, path: &str, host: Option<&HostPrograms>) -> Result<()> {
        let mut items = objects(&fs::read_to_string(deploy().join("examples").join(path))?)?;
        for object in &mut items {
            if object["metadata"]["namespace"] == NAMESPACE {
                object["metadata"]["namespace"] = json!(self.namespace);
            }

            if object["kind"] == "Pod" {
                Self::replace_image(&mut object["spec"], host)?;
            } else if let Some(pod) = object.pointer_mut("/spec/template/spec") {
                Self::replace_image(pod, host)?;
            }
        }

        let copy = self.clone.path().join("deploy/examples").join(path);
        fs::create_dir_all(copy.parent().context("a file is in a directory")?)?;
        let list = json!({"apiVersion": "v1", "kind": "List", "items": items});
        Ok(fs::write(copy, list.to_string())?)
    }

    fn replace_image(pod: &mut Value, host: Option<&HostPrograms>) -> Result<()> {
        let container = &mut pod["containers"][0];
        if container["image"] == GATEWAY_IMAGE {
            container["image"] = json!("slimfaas:dev");
            return Ok(());
        }

        // The entry point of the Redis image runs its arguments.
        if container["command"].is_null() {
            container["command"] = container["args"].take();
        }
        let host = host.context("the image needs this machine's programs")?;
        host.mount_into(pod)
    }

    /// Runs a page's commands in a new terminal.
    pub(super) fn follow(&self, page: &Page) -> Result<()> {
        let ignores_agents = self.access == ClusterAccess::Shared;
        let port = free_address()?.port();
        let page = page
            .replace(NAMESPACE, &self.namespace)
            .replace(
                "helm install slimfaas ",
                &format!("helm install slimfaas --set image.tag=dev,ignoreAgent={ignores_agents} "),
            )
            .replace(
                "helm install slimfaas-agent ",
                &format!("helm install slimfaas-agent --set image.tag=dev,{NO_HOLD} "),
            )
            .replace("slimfaas 5000", &format!("slimfaas {port}:5000"))
            .replace("127.0.0.1:5000", &format!("127.0.0.1:{port}"))
            .replace("localhost:5000", &format!("localhost:{port}"));

        let commands = self.commands.each_ref().map(PathBuf::as_path);
        Terminal::open(self.clone.path(), &commands)?
            .follow(&page)
            .inspect_err(|_| self.report_state())
    }

    fn report_state(&self) {
        let pods = ["get", "pods", "--all-namespaces", "--output=wide"];
        let log = ["logs", "slimfaas-0", "--namespace", &self.namespace];
        for arguments in [pods, log] {
            let output = self.cluster.kubectl(&arguments);
            let text = output.unwrap_or_else(|error| format!("{error:#}"));
            report::line(format_args!("{text}"));
        }
    }
}

impl Drop for QuickStart {
    fn drop(&mut self) {
        let mut arguments = vec!["delete", "--ignore-not-found", "--wait=false"];
        arguments.extend(self.objects.iter().map(String::as_str));
        if let Err(error) = self.cluster.kubectl(&arguments) {
            report::line(format_args!("{error:#}"));
        }
    }
}
