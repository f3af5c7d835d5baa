//! The namespace that a plain name of a function or job means.

use anyhow::Result;
use serde_json::{Value, json};

use super::{
    AS_VIEWER, Connection, EVENTS, EXTERNAL, FALSE_INGRESS, FORWARDED, INGRESS, Installation,
    REPORT, RIVAL, SHOP, UNSERVED, VISIBILITY, containers, pod,
};

const NEW_POD: u8 = 20;

impl Installation {
    pub(super) fn add_job(&self, name: &str, namespace: &str, visibility: &str) -> Result<()> {
        let template = json!({"spec": {"containers": containers(80)}});
        let job = json!({
            "metadata": {
                "name": name, "namespace": namespace, "uid": format!("{name}.{namespace}"),
                "annotations": {"SlimFaas/Job": "true", VISIBILITY: visibility},
            },
            "spec": {
                "schedule": "@daily", "suspend": true,
                "jobTemplate": {"spec": {"template": template}},
            },
        });
        self.api.add_object("cronjobs", job);

        let line = format!("GET /job/{name}.{namespace}");
        self.wait(&line, || {
            Ok(self.send(EXTERNAL, &line, AS_VIEWER)?.status == 200)
        })
    }

    fn text(&self, caller: u8, line: &str) -> Result<String> {
        Ok(self.send(caller, line, "")?.text())
    }

    /// Returns the sorted names in a list of functions or jobs.
    fn listed_names(&self, caller: u8, line: &str) -> Result<Vec<String>> {
        let rows: Vec<Value> = serde_json::from_slice(&self.send(caller, line, "")?.body)?;
        let names = rows.iter().filter_map(|row| row["Name"].as_str());
        let mut names: Vec<String> = names.map(str::to_owned).collect();
        names.sort();
        Ok(names)
    }
}

#[test]
fn a_plain_name_means_the_namespace_of_an_internal_caller() -> Result<()> {
    const OWN_POD: u8 = 21;
    const UNTRUSTED: u8 = 22;

    let mut installation = Installation::start(&[])?;
    let mut untrusted = pod("shop", "DaemonSet", "edge", UNTRUSTED);
    untrusted["metadata"]["annotations"] = json!({"SlimFaas/DefaultTrust": "Untrusted"});
    installation.api.add_object("pods", untrusted);
    installation
        .api
        .add_object("pods", pod("own", "DaemonSet", "client", OWN_POD));
    let _own = installation.add_running("api.own", json!({}))?;
    let _shop = installation.add_running("api.shop", json!({}))?;
    let _rival = installation.add_running("api.rival", json!({}))?;

    for (caller, headers, expected) in [
        (SHOP, "", "api.shop"),
        (SHOP, FORWARDED, "api.shop"),
        (SHOP, "Origin: https://elsewhere.example\r\n", "api.shop"),
        (RIVAL, "", "api.rival"),
        (OWN_POD, "", "api.own"),
        (UNTRUSTED, "", "api.own"),
        (FALSE_INGRESS, "", "api.own"),
        (UNSERVED, "", "api.own"),
        (INGRESS, FORWARDED, "api.own"),
        (EXTERNAL, "", "api.own"),
    ] {
        let answer = installation.send(caller, "GET /function/api/", headers)?;
        assert_eq!(answer.text(), expected, "{caller} {headers}");

        for id in ["api.own", "api.shop"] {
            assert_eq!(
                installation.text(caller, &format!("GET /function/{id}/"))?,
                id
            );
        }
    }
    Ok(())
}

#[test]
fn the_calls_of_the_demo_stay_in_the_namespace_of_their_pod() -> Result<()> {
    let mut installation = Installation::start(&[])?;
    let private = json!({VISIBILITY: "Private", EVENTS: "Public:news"});
    let own = installation.add_running("api.own", json!({EVENTS: "Public:news"}))?;
    let shop = installation.add_running("api.shop", private.clone())?;
    let rival = installation.add_running("api.rival", private)?;

    for (caller, function) in [(SHOP, &shop), (RIVAL, &rival)] {
        for (line, expected) in [
            ("GET /function/api/x", 200),
            ("GET /async-function/api/x", 202),
            ("GET /wake-function/api", 204),
        ] {
            assert_eq!(installation.status(caller, line)?, expected, "{line}");
        }
        let published = installation.send(caller, "POST /publish-event/news/x", REPORT)?;
        assert_eq!(published.status, 200);
        function.wait_for_requests(3)?;

        let names = installation.listed_names(caller, "GET /status-functions")?;
        assert_eq!(names, ["api", "api.own"]);
    }

    let counts = [&own, &shop, &rival].map(|function| function.requests().len());
    assert_eq!(counts, [0, 3, 3]);
    Ok(())
}

#[test]
fn no_route_falls_through_to_the_gateways_namespace() -> Result<()> {
    let installation = Installation::start(&[])?;
    installation.add_sleeping("common.own", json!({}))?;
    installation.add_sleeping("orders.shop", json!({VISIBILITY: "Private"}))?;
    installation.add_job("common", "own", "Public")?;
    installation.add_job("orders", "shop", "Private")?;

    for (template, success) in [
        ("POST /async-function/NAME/", 202),
        ("POST /async-function-callback/NAME/unknown/success", 200),
        ("POST /wake-function/NAME", 204),
        ("GET /status-function/NAME", 200),
        ("GET /status-function/NAME/history", 200),
        ("GET /async-functions/NAME/queue", 200),
        ("GET /data/dead-letters/NAME", 200),
        ("GET /openapi.json?function=NAME", 200),
        ("GET /job/NAME", 200),
        ("GET /job-schedules/NAME", 200),
    ] {
        for (caller, name, expected) in [
            (SHOP, "orders", success),
            (SHOP, "common", 404),
            (RIVAL, "orders", 404),
            (INGRESS, "orders", 404),
        ] {
            let line = template.replace("NAME", name);
            assert_eq!(
                installation.status(caller, &line)?,
                expected,
                "{line} by {caller}"
            );
        }
    }
    for line in [
        "GET /function/common/",
        "POST /job/common",
        "POST /?wake=common",
    ] {
        assert_eq!(installation.status(SHOP, line)?, 404, "{line}");
    }

    let jobs = installation.listed_names(SHOP, "GET /jobs/status")?;
    assert_eq!(jobs, ["common.own", "orders"]);
    assert!(
        installation
            .text(SHOP, "GET /")?
            .contains("?wake=common.own")
    );
    assert!(
        installation
            .text(SHOP, "GET /openapi.json")?
            .contains("common.own")
    );

    // The command line means the same function wherever it runs.
    let as_operator = installation.send(SHOP, "GET /status-function/common", AS_VIEWER)?;
    assert_eq!(as_operator.status, 200);
    Ok(())
}

#[test]
fn a_callback_goes_to_the_namespace_that_has_listed_it() -> Result<()> {
    let mut installation = Installation::start(&[])?;
    let own = installation.add_running("notify.own", json!({}))?;
    let shop = installation.add_running("notify.shop", json!({}))?;
    let rival = installation.add_running("notify.rival", json!({}))?;
    let listed = json!({"SlimFaas/CallbackUrls": "/function/notify"});
    let _orders = installation.add_running("orders.shop", listed)?;

    for caller in [SHOP, RIVAL, EXTERNAL] {
        let callback = "X-Callback-Url: /function/notify\r\n";
        let answer = installation.send(caller, "POST /async-function/orders.shop/", callback)?;
        assert_eq!(answer.status, 202, "{}", answer.text());
    }

    shop.wait_for_requests(3)?;
    assert!(own.requests().is_empty() && rival.requests().is_empty());
    Ok(())
}

#[test]
fn a_pod_of_a_namespace_that_is_not_evaluable_keeps_its_namespace() -> Result<()> {
    let mut installation = Installation::start(&[("SlimFaas__Limits__MemoryBytes", "536870912")])?;
    let _own = installation.add_running("api.own", json!({}))?;
    let _shop = installation.add_running("api.shop", json!({}))?;

    // These exceed the namespace's budget for large objects.
    let selector: Value = (0..10_000).map(|key| (format!("{key:x}"), "")).collect();
    for number in 0..50 {
        let name = format!("large-{number}");
        let metadata = json!({"name": name, "namespace": "shop", "uid": name});
        let service = json!({"metadata": metadata, "spec": {"selector": selector}});
        installation.api.add_object("services", service);
    }
    installation.wait("shop is not evaluable", || {
        Ok(installation.status(RIVAL, "GET /function/api.shop/")? == 503)
    })?;

    let answer = installation.send(SHOP, "GET /function/api/", "")?;
    assert_eq!(answer.status, 503, "{}", answer.text());
    Ok(())
}

#[test]
fn a_dry_run_redirects_no_plain_name() -> Result<()> {
    let mut installation = Installation::start(&[])?;
    let own = installation.add_running("api.own", json!({EVENTS: "paid"}))?;
    let shop = installation.add_running("api.shop", json!({EVENTS: "paid"}))?;

    for name in ["shop", "unserved"] {
        let annotations = json!({"SlimFaas/Group": name, "SlimFaas/DryRun": "true"});
        let metadata = json!({
            "name": name, "uid": name, "labels": {"served": "yes"}, "annotations": annotations,
        });
        installation
            .api
            .add_object("namespaces", json!({"metadata": metadata}));
    }
    installation.wait("both dry runs have begun", || {
        let log = installation.gateway.log();
        Ok(log.contains("serving it now namespace=unserved"))
    })?;

    assert_eq!(installation.text(SHOP, "GET /function/api/")?, "api.shop");
    assert_eq!(
        installation.text(UNSERVED, "GET /function/api/")?,
        "api.own"
    );

    for (publisher, expected) in [(SHOP, [0, 1]), (UNSERVED, [1, 0])] {
        own.forget();
        shop.forget();
        let status = installation.status(publisher, "POST /publish-event/paid")?;
        assert_eq!(status, 204, "{publisher}");
        assert_eq!([own.requests().len(), shop.requests().len()], expected);
    }
    Ok(())
}

#[test]
fn the_call_of_a_new_pod_waits_for_its_address() -> Result<()> {
    let mut installation = Installation::start(&[])?;
    let mut starting = pod("shop", "Job", "import", NEW_POD);
    starting["status"] = json!({"phase": "Pending"});
    installation.api.add_object("pods", starting);
    let _common = installation.add_running("common.own", json!({}))?;
    let _orders = installation.add_running("orders.shop", json!({}))?;

    let mut call = installation.open(NEW_POD, "GET /function/orders/", "")?;
    let mut wake = installation.open(NEW_POD, "POST /wake-function/orders", "")?;

    // These would outlast the wait of the new pod if they waited too.
    assert_eq!(
        installation.text(EXTERNAL, "GET /function/common/")?,
        "common.own"
    );
    let proxied = installation.send(EXTERNAL, "GET /function/orders/", FORWARDED)?;
    assert_eq!(proxied.status, 404);

    installation
        .api
        .add_object("pods", pod("shop", "Job", "import", NEW_POD));
    assert_eq!(call.answer()?.text(), "orders.shop");
    assert_eq!(wake.answer()?.status, 204);
    Ok(())
}

#[test]
fn a_new_pod_that_calls_the_service_never_reaches_the_gateways_namespace() -> Result<()> {
    let mut installation = Installation::start(&[])?;
    let mut starting = pod("shop", "Job", "import", NEW_POD);
    starting["status"] = json!({"phase": "Pending"});
    installation.api.add_object("pods", starting);
    let own = installation.add_running("api.own", json!({EVENTS: "paid"}))?;
    let shop = installation.add_running("api.shop", json!({EVENTS: "paid"}))?;

    let open = |line: &str| -> Result<Connection> {
        let from = [127, 0, 0, NEW_POD].into();
        let mut connection = Connection::open_from(from, installation.gateway.address)?;
        connection.send(format!(
            "{line} HTTP/1.1\r\nHost: slimfaas.own:5000\r\n\r\n"
        ))?;
        Ok(connection)
    };
    let mut call = open("GET /function/api/")?;
    let mut event = open("POST /publish-event/paid")?;
    assert_eq!(
        installation.text(EXTERNAL, "GET /function/api/")?,
        "api.own"
    );

    installation
        .api
        .add_object("pods", pod("shop", "Job", "import", NEW_POD));
    assert_eq!(call.answer()?.text(), "api.shop");
    assert_eq!(event.answer()?.status, 204);
    assert_eq!([own.requests().len(), shop.requests().len()], [1, 2]);
    Ok(())
}

#[test]
fn an_unknown_address_is_counted_once_if_it_calls_the_service() -> Result<()> {
    let mut installation = Installation::start(&[])?;
    let _own = installation.add_running("api.own", json!({}))?;
    let count = || installation.metric("slimfaas_unknown_addresses", &[]);
    let before = count()?;

    for caller in [NEW_POD, NEW_POD, RIVAL] {
        let from = [127, 0, 0, caller].into();
        let mut connection = Connection::open_from(from, installation.gateway.address)?;
        connection.send("GET /function/api/ HTTP/1.1\r\nHost: slimfaas.own:5000\r\n\r\n")?;
        connection.answer()?;
    }

    installation.wait("the address is counted", || Ok(count()? == before + 1))
}

#[test]
fn a_private_job_looks_absent_to_external_callers() -> Result<()> {
    const ID: &str = "0190a6b0-0000-7000-8000-000000000001";

    let installation = Installation::start(&[])?;
    installation.add_job("secret", "own", "Private")?;
    installation.add_job("open", "own", "Public")?;
    assert_eq!(
        installation
            .send(INGRESS, "GET /job/open", FORWARDED)?
            .status,
        200
    );

    for line in [
        "GET /job/secret".to_owned(),
        "POST /job/secret".to_owned(),
        "DELETE /job/secret?client=192.0.2.7".to_owned(),
        format!("DELETE /job/secret/{ID}"),
        format!("GET /job/secret/{ID}/logs"),
        "GET /job-schedules/secret".to_owned(),
        "POST /job-schedules/secret".to_owned(),
        format!("DELETE /job-schedules/secret/{ID}"),
    ] {
        let send = |line: &str| installation.send(INGRESS, line, FORWARDED);
        let private = send(&line)?;
        assert_eq!(private.status, 404, "{line}");

        for name in ["absent", "default"] {
            let absent = send(&line.replace("secret", name))?;
            assert_eq!(private.without_date(), absent.without_date(), "{line}");
        }
    }
    Ok(())
}
