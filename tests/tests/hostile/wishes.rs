//! Users read the status of their namespace and state wishes, through a real API server.

use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use slimfaas_platform::clock;
use slimfaas_tests::control_plane::{ControlPlane, object_path};
use slimfaas_tests::process::Scratch;
use slimfaas_tests::wait::Wait;
use slimfaas_tests::{http1, manifests, metrics, tools};

const GUIDE: &str = include_str!("../../../docs/reference/wishes.md");
pub(super) const TOKEN: &str = "the-token-of-the-gateways-administrator";
const WRITES: &str = "slimfaas_namespace_status_writes_total";

pub(super) fn wait(what: &str, condition: impl FnMut() -> Result<bool>) -> Result<()> {
    Wait::new(what, Duration::from_secs(300))
        .pausing(Duration::from_millis(500)..=Duration::from_secs(2))
        .retrying_errors()
        .until(condition)
}

/// Returns a namespace that is the group `app`.
pub(super) fn group(name: &str) -> Value {
    let metadata = json!({"name": name, "annotations": {"SlimFaas/Group": "app"}});
    json!({"apiVersion": "v1", "kind": "Namespace", "metadata": metadata})
}

/// Returns the function `web`.
pub(super) fn function(namespace: &str, replicas: u32) -> Value {
    let labels = json!({"app": "web"});
    let container = json!({"name": "main", "image": "web", "ports": [{"containerPort": 8080}]});
    json!({
        "apiVersion": "apps/v1", "kind": "Deployment",
        "metadata": {"namespace": namespace, "name": "web"},
        "spec": {"replicas": replicas, "selector": {"matchLabels": labels}, "template": {
            "metadata": {"labels": labels, "annotations": {"SlimFaas/Function": "true"}},
            "spec": {"containers": [container]},
        }},
    })
}

/// A user with the Role of the guide.
pub(super) struct GuideUser<'a> {
    plane: &'a ControlPlane,
    namespace: &'a str,
}

impl<'a> GuideUser<'a> {
    pub(super) fn create(plane: &'a ControlPlane, namespace: &'a str) -> Result<Self> {
        let yaml = GUIDE
            .split("```")
            .find_map(|part| part.strip_prefix("yaml"));
        let mut role = manifests::objects(yaml.context("the guide has no Role")?)?.remove(0);
        role["metadata"]["namespace"] = json!(namespace);
        plane.create(&role)?;

        let account = format!("--serviceaccount={namespace}:user");
        plane.kubectl(&["-n", namespace, "create", "serviceaccount", "user"])?;
        plane.kubectl(&[
            "-n",
            namespace,
            "create",
            "rolebinding",
            "user",
            "--role=slimfaas-user",
            &account,
        ])?;
        Ok(Self { plane, namespace })
    }

    fn kubectl(&self, arguments: &[&str]) -> Result<String> {
        let user = format!("--as=system:serviceaccount:{}:user", self.namespace);
        self.plane
            .kubectl(&[&["-n", self.namespace, &user], arguments].concat())
    }

    fn wait_for_status(&self, expected: &str) -> Result<()> {
        wait(expected, || {
            let status = self.kubectl(&[
                "get",
                "configmap",
                "slimfaas-status",
                "--output=jsonpath={.data}",
            ])?;
            ensure!(status.contains(expected), "{status}");
            Ok(true)
        })
    }

    pub(super) fn wish(&self, key: &str, text: &str, outcome: &str) -> Result<()> {
        let patch = json!({"data": {key: text}}).to_string();
        wait("the wish is stored", || {
            self.kubectl(&["patch", "configmap", "slimfaas-wishes", "--patch", &patch])
                .map(|_| true)
        })?;
        self.wait_for_status(&format!("{text}: {outcome}"))
    }

    /// Runs the command line, and returns its output or its error.
    pub(super) fn slimfaas(&self, arguments: &[&str]) -> Result<String> {
        let token = self.plane.token(self.namespace, "user")?;
        let output = Command::new(tools::gateway_binary()?)
            .args(arguments)
            .args(["--namespace", self.namespace])
            .env("KUBECONFIG", self.plane.write_kubeconfig("user", &token)?)
            .output()?;
        ensure!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(String::from_utf8(output.stdout)?)
    }
}

fn in_hours(verb: &str, hours: u64) -> String {
    format!("{verb} {:?}", clock::utc() + Duration::from_hours(hours))
}

fn own_config_maps(plane: &ControlPlane) -> Result<String> {
    plane.kubectl(&[
        "get",
        "configmaps",
        "--all-namespaces",
        "--selector=app.kubernetes.io/managed-by=slimfaas",
        "--no-headers",
    ])
}

#[test]
fn kubectl_and_the_role_of_the_guide_show_the_state_and_set_a_hold() -> Result<()> {
    let plane = ControlPlane::start()?;
    let _gateway = plane.install(&[])?.start_gateway(&[], None)?;
    plane.create_namespace("unserved", &json!({}))?;
    plane.create(&function("unserved", 0))?;
    let shop = plane.create(&group("shop"))?;
    let web = object_path(&plane.create(&function("shop", 0))?);
    let user = GuideUser::create(&plane, "shop")?;

    user.wait_for_status("Wakes on the next request")?;
    let status = user.kubectl(&["get", "configmap", "slimfaas-status", "--output=yaml"])?;
    ensure!(status.contains("\"Phase\": \"Asleep\",\n"), "{status}");
    let denial = user.kubectl(&["annotate", "configmap", "slimfaas-sleep", "a=b"]);
    ensure!(format!("{denial:?}").contains("Forbidden"), "{denial:?}");

    for (key, text, reason) in [
        ("group.app", "up".to_owned(), "expected `awake until`"),
        (
            "group.app",
            in_hours("awake until", 200),
            "a hold is ignored",
        ),
        ("group.app", in_hours("wake at", 1), "expected the present"),
        (
            "function.web.unserved",
            in_hours("wake at", 0),
            "expected the key",
        ),
    ] {
        user.wish(key, &text, &format!("rejected: {reason}"))?;
    }
    assert_eq!(plane.get(&web)?["spec"]["replicas"], 0);

    user.wish("group.app", &in_hours("awake until", 1), "accepted")?;
    user.wait_for_status("Held awake")?;
    wait("web starts", || {
        Ok(plane.get(&web)?["spec"]["replicas"] == 1)
    })?;

    let leave = json!({"metadata": {"annotations": null}});
    plane.patch(&object_path(&shop), &leave)?;
    wait(
        "nothing is left",
        || Ok(own_config_maps(&plane)?.is_empty()),
    )
}

#[test]
fn the_command_line_names_an_unfinished_uninstall_and_a_stale_status() -> Result<()> {
    let plane = ControlPlane::start()?;
    let mut gateway = plane.install(&[])?.start_gateway(&[], None)?;
    plane.create(&group("shop"))?;
    plane.create(&function("shop", 0))?;
    let user = GuideUser::create(&plane, "shop")?;
    wait("a hold is set", || {
        user.slimfaas(&["wake", "app", "--for=1h", "--no-wait"])
            .map(|_| true)
    })?;
    user.slimfaas(&["wake", "web", "--no-wait"])?;
    let why = user.slimfaas(&["why", "app", "--output=json"])?;
    ensure!(why.contains("Held awake"), "{why}");
    let status = user.slimfaas(&["status"])?;
    ensure!(status.contains("group/app"), "{status}");

    let marker = "slimfaas.io/uninstalling";
    let annotate = ["-n", "slimfaas", "annotate", "statefulset/slimfaas"];
    plane.kubectl(&[&annotate[..], &[&format!("{marker}=true")]].concat())?;
    wait("why names the cause", || {
        Ok(user.slimfaas(&["why", "app"])?.contains(marker))
    })?;
    let refusal = user.slimfaas(&["sleep", "app"]).unwrap_err();
    ensure!(refusal.to_string().contains(marker), "{refusal}");

    // A new leader that tried the wish again would now accept it.
    plane.kubectl(&[&annotate[..], &[&format!("{marker}-")]].concat())?;
    gateway.restart()?;
    user.wish("group.other", "up", "rejected")?;
    user.wait_for_status("rejected: SlimFaas is being uninstalled")?;

    drop(gateway);
    let expiry = json!({"data": {"validUntil": "2020-01-01T00:00:00Z"}});
    plane.patch(
        "/api/v1/namespaces/shop/configmaps/slimfaas-status",
        &expiry,
    )?;
    let stale = user.slimfaas(&["why", "app"]).unwrap_err();
    ensure!(
        stale.to_string().contains("no gateway has updated"),
        "{stale}"
    );
    Ok(())
}

#[test]
fn unchanged_namespaces_cause_no_writes_even_for_a_new_leader() -> Result<()> {
    const NAMESPACES: usize = 300;

    let plane = ControlPlane::start()?;
    let release = plane.install(&[])?;
    let names: Vec<_> = (0..NAMESPACES)
        .map(|number| format!("shop-{number:03}"))
        .collect();
    let items: Vec<_> = names
        .iter()
        .flat_map(|name| [group(name), function(name, 0)])
        .collect();
    let scratch = Scratch::new("namespaces")?;
    let file = scratch.path().join("list.json");
    std::fs::write(
        &file,
        json!({"apiVersion": "v1", "kind": "List", "items": items}).to_string(),
    )?;
    plane.kubectl(&[
        "create",
        "--validate=false",
        "--filename",
        &file.to_string_lossy(),
    ])?;

    let token_file = scratch.path().join("token");
    std::fs::write(&token_file, TOKEN)?;
    let options = [("SlimFaas__AdminTokenFile", &*token_file.to_string_lossy())];
    let mut gateway = release.start_gateway(&options, None)?;
    wait("all namespaces are set up", || {
        Ok(own_config_maps(&plane)?.lines().count() == 3 * NAMESPACES)
    })?;
    gateway.restart()?;

    // The last namespace gets the last turn.
    let user = GuideUser::create(&plane, &names[NAMESPACES - 1])?;
    user.wish("group.app", "first", "rejected")?;
    user.wish("group.app", "second", "rejected")?;
    let request =
        format!("GET /metrics HTTP/1.1\r\nHost: gateway\r\nAuthorization: Bearer {TOKEN}\r\n\r\n");
    let writes = metrics::sum(
        &http1::request(gateway.address, &request)?.text(),
        WRITES,
        &[],
    )?;
    ensure!((2..10).contains(&writes), "{writes} writes");
    Ok(())
}
