//! Follows `docs/getting-started.md`, and the page of `deploy/examples` that builds on it. Commands
//! run in a copy of the repository's `deploy` directory, with the images of the tests.

use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use slimfaas_tests::manifests::{Renderer, deploy, objects};
use slimfaas_tests::process::{Scratch, free_address};
use slimfaas_tests::require::skip_or_fail;
use slimfaas_tests::transcript::{Page, Terminal};
use slimfaas_tests::{report, tools};

use super::agents::Agents;
use super::cluster::{Cluster, ClusterAccess, TIMEOUT, wait};
use super::demo::{Demo, DemoCaller};
use super::host::HostPrograms;

const GUIDE: &str = "docs/getting-started.md";
pub(super) const NAMESPACE: &str = "slimfaas";
const GATEWAY_IMAGE: &str = "slimfaas:0.1.0";
/// The host name and the port of the ingress controller in the guide.
const INGRESS_HOST: &str = "slimfaas.localhost";
const INGRESS_PORT: u16 = 8080;
/// Environment variable with the IP families of the test cluster.
const IP_FAMILIES: &str = "SLIMFAAS_IP_FAMILIES";

/// The headings of the guide at which tests begin or end.
const CONTROLLER_STEP: &str = "## 2. Start an ingress controller";
const INSTALL_STEP: &str = "## 3. Install SlimFaas";
const FUNCTION_STEP: &str = "## 4. Call a function";
const PRIVATE_STEP: &str = "## 6. See a stranger denied";
const DRY_RUN_STEP: &str = "## 7. See what a whole namespace would save";
const SLEEP_STEP: &str = "## 8. Let the namespace sleep";
const LAST_STEP: &str = "## Clean up";

/// The objects that the pages create, apart from those of the chart. The chart creates the agents'
/// namespace too, but other tests leave one behind.
const OBJECTS: [&str; 11] = [
    "namespace/slimfaas",
    "namespace/slimfaas-agents",
    "namespace/staging",
    "namespace/shop",
    "namespace/builds",
    "namespace/traefik",
    "ingressclass/traefik",
    "clusterrole/traefik",
    "clusterrolebinding/traefik",
    "pod/client",
    "pod/intruder",
];

#[test]
fn the_quick_start_works_as_written_and_runs_the_demo() -> Result<()> {
    let Some(start) = QuickStart::prepare("quick_start")? else {
        return Ok(());
    };
    start.install_ingress_controller()?;
    start.install_gateways()?;

    let webhook = Page::read("deploy/examples/webhook/README.md")?;
    let outside = start.outside_of_quick_start()?;
    std::thread::scope(|scope| {
        let others = [
            scope.spawn(|| start.follow(&steps(FUNCTION_STEP, PRIVATE_STEP)?)),
            scope.spawn(|| start.follow(&steps(PRIVATE_STEP, DRY_RUN_STEP)?)),
            scope.spawn(|| start.follow(&webhook)),
            scope.spawn(|| start.check_demo(&outside).map(drop)),
        ];

        start.follow(&steps(DRY_RUN_STEP, SLEEP_STEP)?)?;
        start.check_left_alone()?;
        start.follow(&steps(SLEEP_STEP, LAST_STEP)?)?;

        others
            .into_iter()
            .try_for_each(|other| other.join().expect("following a page does not panic"))
    })?;

    start.uninstall()
}

#[test]
fn the_readme_shows_commands_of_the_quick_start() -> Result<()> {
    let (introduction, _) = Page::read("README.md")?.split("## Try it without a cluster")?;
    let mut tested = Page::read(GUIDE)?.commands()?.into_iter();

    for shown in introduction.commands()? {
        let is_tested = tested.any(|command| command == shown);
        ensure!(is_tested, "the guide does not continue with {shown:#?}");
    }
    Ok(())
}

/// Returns the part of the guide between two headings.
fn steps(first: &str, end: &str) -> Result<Page> {
    Page::read(GUIDE)?.section(first, end)
}

/// A reader's clone and cluster. Dropping it deletes what the pages have created.
pub(super) struct QuickStart {
    pub(super) cluster: Cluster,
    clone: Scratch,
    /// The programs that replace the images of the examples.
    pub(super) host: HostPrograms,
    /// The binaries of `slimfaas`, kubectl and Helm.
    commands: [PathBuf; 3],
    agents: Agents,
}

impl QuickStart {
    /// Returns `None` if the test is skipped. The test runs alone, because the default installation
    /// would also serve the groups of other tests.
    pub(super) fn prepare(test: &str) -> Result<Option<Self>> {
        let Some(agents) = Agents::reserve(test, ClusterAccess::Exclusive) else {
            return Ok(None);
        };
        let Some(cluster) = Cluster::for_test(test, ClusterAccess::Held) else {
            return Ok(None);
        };
        let found = HostPrograms::find_python_and(&["redis-server", "traefik"]);
        let Ok(host) = found.inspect_err(|error| skip_or_fail("e2e", test, error)) else {
            return Ok(None);
        };

        let helm = tools::find("helm")?;
        let start = Self {
            commands: [tools::gateway_binary()?, cluster.kubectl.clone(), helm],
            cluster,
            clone: Scratch::new("clone")?,
            host,
            agents,
        };
        start.delete_objects(&OBJECTS, &[])?;

        let copy = start.clone.path().join("deploy");
        fs::create_dir_all(copy.join("manifests"))?;
        std::os::unix::fs::symlink(deploy().join("helm"), copy.join("helm"))?;
        for name in ["admission-policy", "slimfaas", "ingress"] {
            let path = format!("manifests/{name}.yaml");
            let manifest = fs::read_to_string(deploy().join(&path))?;
            fs::write(copy.join(path), manifest.replace(":0.1.0", ":dev"))?;
        }
        for example in ["ingress", "staging", "function", "private", "webhook"] {
            start.copy_manifest(&format!("{example}/{example}.yaml"))?;
        }
        Ok(Some(start))
    }

    pub(super) fn install_ingress_controller(&self) -> Result<()> {
        self.follow(&steps(CONTROLLER_STEP, INSTALL_STEP)?)
    }

    /// Runs the README's `helm install`.
    pub(super) fn install_gateways(&self) -> Result<()> {
        self.follow(&steps(INSTALL_STEP, FUNCTION_STEP)?)
    }

    /// Like [`Self::install_gateways`], with these further values.
    pub(super) fn install_gateways_with(&self, values: &str) -> Result<()> {
        let command = format!("helm install --set {values} ");
        self.follow(&steps(INSTALL_STEP, FUNCTION_STEP)?.replace("helm install ", &command))
    }

    /// Runs all steps of the guide that follow the installation, one after the other.
    pub(super) fn follow_guide_until_clean_up(&self) -> Result<()> {
        self.follow(&steps(FUNCTION_STEP, LAST_STEP)?)
    }

    /// Runs the last step of the guide.
    pub(super) fn uninstall(&self) -> Result<()> {
        let (_, uninstallation) = Page::read(GUIDE)?.split(LAST_STEP)?;
        self.follow(&uninstallation)?;
        self.check_no_programs_left()
    }

    pub(super) fn helm(&self, arguments: &[&str]) -> Result<()> {
        let output = Command::new(tools::find("helm")?)
            .args(arguments)
            .output()?;
        ensure!(output.status.success(), "helm {arguments:?}: {output:?}");
        Ok(())
    }

    /// Returns a caller of the Ingress with this `host`.
    pub(super) fn outside<'a>(&self, host: &'a str) -> Result<DemoCaller<'a>> {
        let service = self.cluster.get("traefik", "service", "traefik")?;
        let address = service["spec"]["clusterIP"]
            .as_str()
            .context("no address")?;
        let ingress = SocketAddr::new(address.parse()?, INGRESS_PORT);
        Ok(DemoCaller::Outside { ingress, host })
    }

    pub(super) fn outside_of_quick_start(&self) -> Result<DemoCaller<'static>> {
        self.outside(INGRESS_HOST)
    }

    /// Runs the demo in the gateways' namespace, from `outside` and from a pod.
    pub(super) fn check_demo(&self, outside: &DemoCaller<'_>) -> Result<Demo<'_>> {
        let demo = Demo::deploy(&self.cluster, NAMESPACE)?;
        demo.wait_known(outside)?;
        demo.check_calls(outside)?;
        demo.check_jobs(outside)?;

        demo.start_caller(&self.host)?;
        demo.check_calls(&DemoCaller::Pod)?;
        Ok(demo)
    }

    pub(super) fn check_no_programs_left(&self) -> Result<()> {
        let pins = self.agents.pins()?;
        ensure!(pins.is_empty(), "eBPF programs are left: {pins:?}");
        Ok(())
    }

    /// Runs `slimfaas`, and returns its standard output.
    pub(super) fn slimfaas(&self, arguments: &[&str]) -> Result<String> {
        let output = Command::new(tools::gateway_binary()?)
            .args(arguments)
            .output()?;
        ensure!(
            output.status.success(),
            "slimfaas {arguments:?}: {output:?}"
        );
        Ok(String::from_utf8(output.stdout)?)
    }

    /// Copies a manifest of `deploy/examples`, and replaces the images that the nodes lack.
    fn copy_manifest(&self, path: &str) -> Result<()> {
        let mut items = objects(&fs::read_to_string(deploy().join("examples").join(path))?)?;
        for object in &mut items {
            if object["kind"] == "Pod" {
                self.replace_image(&mut object["spec"])?;
            } else if let Some(pod) = object.pointer_mut("/spec/template/spec") {
                self.replace_image(pod)?;
            }
        }

        let copy = self.clone.path().join("deploy/examples").join(path);
        fs::create_dir_all(copy.parent().context("a file is in a directory")?)?;
        // kubectl would take seconds to validate a List.
        let documents: Vec<_> = items.iter().map(Value::to_string).collect();
        Ok(fs::write(copy, documents.join("\n"))?)
    }

    fn replace_image(&self, pod: &mut Value) -> Result<()> {
        let container = &mut pod["containers"][0];
        if container["image"] == GATEWAY_IMAGE {
            container["image"] = json!("slimfaas:dev");
            return Ok(());
        }

        // The entry points of the Redis and Traefik images run their arguments.
        if container["command"].is_null() {
            container["command"] = container["args"].take();
        }
        self.host.mount_into(pod)
    }

    /// Checks that the dry run has written nothing to `staging`, and that the gateway may not.
    fn check_left_alone(&self) -> Result<()> {
        let kinds = "all,configmaps,endpointslices";
        let managers = "--output=jsonpath={..managedFields[*].manager}";
        let writers = self
            .cluster
            .kubectl(&["get", kinds, "--namespace=staging", managers])?;
        ensure!(writers.contains("kubectl"), "{writers}");
        ensure!(!writers.contains("slimfaas"), "{writers}");

        let stop = [
            "scale",
            "deployment",
            "--all",
            "--replicas=0",
            "--namespace=staging",
            "--dry-run=server",
            "--as=system:serviceaccount:slimfaas:slimfaas",
        ];
        wait("the admission policy rejects a stop", TIMEOUT, || {
            let error = self
                .cluster
                .kubectl(&stop)
                .err()
                .context("it is accepted")?;
            ensure!(
                format!("{error:#}").contains("ValidatingAdmissionPolicy"),
                "{error:#}"
            );
            Ok(Some(()))
        })
    }

    /// Runs a page's commands in a new terminal.
    pub(super) fn follow(&self, page: &Page) -> Result<()> {
        let port = free_address()?.port();
        let mut page = page
            .replace(
                "helm install ",
                "helm install --set image.tag=dev,agent.image.tag=dev ",
            )
            .replace("slimfaas 5000", &format!("slimfaas {port}:5000"))
            .replace("traefik 8080", &format!("traefik {port}:8080"));
        for host in ["127.0.0.1", "localhost"] {
            for shown in [5000, INGRESS_PORT] {
                page = page.replace(&format!("{host}:{shown}"), &format!("{host}:{port}"));
            }
        }
        if std::env::var(IP_FAMILIES).is_ok_and(|families| families.starts_with("IPv6")) {
            page = page.replace("$pod:8080", "[$pod]:8080");
        }

        let commands = self.commands.each_ref().map(PathBuf::as_path);
        Terminal::open(self.clone.path(), &commands)?
            .follow(&page)
            .inspect_err(|_| self.report_state())
    }

    fn report_state(&self) {
        let pods = ["get", "pods", "--all-namespaces", "--output=wide"];
        let log = ["logs", "slimfaas-0", "--namespace", NAMESPACE];
        for arguments in [pods, log] {
            let output = self.cluster.kubectl(&arguments);
            let text = output.unwrap_or_else(|error| format!("{error:#}"));
            report::line(format_args!("{text}"));
        }
    }

    fn delete_objects(&self, objects: &[&str], options: &[&str]) -> Result<()> {
        let deletion = ["delete", "--ignore-not-found"];
        self.cluster
            .kubectl(&[&deletion[..], options, objects].concat())
            .map(drop)
    }

    fn clean_up(&self) -> Result<()> {
        Renderer::find()?.uninstall_with(NAMESPACE, &["--no-hooks"])?;

        // A failed test may have left the plain manifests.
        let manifests = format!("--filename={}", deploy().join("manifests").display());
        self.delete_objects(&[&manifests], &["--wait=false"])?;
        self.delete_objects(&OBJECTS, &["--wait=false"])?;

        // The next test could install no agents while their namespace is terminating.
        self.delete_objects(&["namespace/slimfaas-agents"], &[])
    }
}

impl Drop for QuickStart {
    fn drop(&mut self) {
        if let Err(error) = self.clean_up() {
            report::line(format_args!("{error:#}"));
        }
    }
}
