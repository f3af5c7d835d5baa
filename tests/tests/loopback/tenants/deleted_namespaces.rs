//! The queues and jobs of a namespace that is deleted, and whose name may get another owner.

use anyhow::Result;
use serde_json::{Value, json};
use slimfaas_tests::process::Scratch;
use slimfaas_tests::queue::{self, QueueCounts, administer, change};

use super::{AS_VIEWER, EXTERNAL, Installation};

impl Installation {
    /// Starts a gateway with one queued call for `orders` in both `shop` and `rival`.
    fn with_queued_calls() -> Result<Self> {
        let dir = Scratch::new("token")?;
        let token = dir.path().join("token");
        std::fs::write(&token, queue::TOKEN)?;
        let token = token.display().to_string();

        let mut installation = Self::start(&[("SlimFaas__AdminTokenFile", &token)])?;
        installation.files.push(dir);
        for id in ["orders.shop", "orders.rival"] {
            installation.add_sleeping(id, json!({}))?;
            change(&installation.gateway, "POST", &format!("{id}/pause"))?;
            installation.queue_call(id, "first")?;
        }
        Ok(installation)
    }

    fn queue_call(&self, id: &str, key: &str) -> Result<()> {
        let header = format!("Idempotency-Key: {key}\r\n");
        let answer = self.send(EXTERNAL, &format!("POST /async-function/{id}/x"), &header)?;
        assert!(!queue::is_repeat(&answer)?);
        Ok(())
    }

    /// Creates a second namespace with the name `shop`.
    fn reuse_name(&self) {
        let metadata = json!({"name": "shop", "uid": "second", "labels": {"served": "yes"}});
        self.api
            .add_object("namespaces", json!({"metadata": metadata}));
    }

    /// Deletes the first namespace of this name, in the two steps of an API server.
    fn delete_namespace(&self, name: &str) {
        let metadata = json!({
            "name": name, "uid": name, "deletionTimestamp": "2000-01-01T00:00:00Z",
            "labels": {"served": "yes"},
        });
        self.api
            .add_object("namespaces", json!({"metadata": metadata}));
        self.api.delete("namespaces", name);
    }

    /// Deletes a namespace with its function, and waits until its queue is gone. Deletions are
    /// first tried in order, so the gateway has then passed all earlier ones.
    fn delete_and_wait(&self, name: &str) -> Result<()> {
        let id = format!("orders.{name}");
        self.api.delete("deployments", &id);
        self.delete_namespace(name);

        let path = format!("{id}/queue");
        self.wait("the queue is gone", || {
            Ok(administer(self.gateway.address, "GET", &path)?.status == 404)
        })
    }

    /// Defines the job `report`, and stores a run and a schedule for it.
    fn add_run_and_schedule(&self, namespace: &str) -> Result<()> {
        self.add_job("report", namespace, "Public")?;

        for (route, body, expected) in [
            ("job", "{}", 202),
            ("job-schedules", r#"{"Schedule": "0 4 1 1 *"}"#, 201),
        ] {
            let line = format!("POST /{route}/report.{namespace}");
            let length = body.len();
            let headers = format!("Content-Type: application/json\r\nContent-Length: {length}\r\n");
            let mut connection = self.open(EXTERNAL, &line, &headers)?;
            connection.send(body)?;
            assert_eq!(connection.answer()?.status, expected);
        }
        Ok(())
    }

    /// Waits until the job `report` is listed, and has this many runs and this many schedules.
    fn wait_for_runs_and_schedules(&self, namespace: &str, expected: usize) -> Result<()> {
        for route in ["job", "job-schedules"] {
            let line = format!("GET /{route}/report.{namespace}");
            self.wait(&format!("{line} lists {expected}"), || {
                let answer = self.send(EXTERNAL, &line, AS_VIEWER)?;
                let rows: Value = serde_json::from_slice(&answer.body)?;
                Ok(rows.as_array().is_some_and(|rows| rows.len() == expected))
            })?;
        }
        Ok(())
    }

    fn queued_calls(&self, id: &str) -> Result<usize> {
        let answer = administer(self.gateway.address, "GET", &format!("{id}/queue"))?;
        Ok(QueueCounts::parse(&answer)?.unfinished)
    }
}

#[test]
fn a_new_namespace_inherits_neither_calls_nor_keys_nor_a_pause() -> Result<()> {
    let installation = Installation::with_queued_calls()?;
    let address = installation.gateway.address;

    installation.delete_and_wait("shop")?;
    installation.reuse_name();
    installation.add_sleeping("orders.shop", json!({}))?;
    installation.queue_call("orders.shop", "first")?;

    let queue = administer(address, "GET", "orders.shop/queue")?;
    let queue: Value = serde_json::from_slice(&queue.body)?;
    assert_eq!(queue["Ready"], 1);
    assert_eq!(queue["Paused"], false);
    assert_eq!(installation.queued_calls("orders.rival")?, 1);
    Ok(())
}

#[test]
fn a_new_namespace_inherits_neither_runs_nor_schedules() -> Result<()> {
    let installation = Installation::with_queued_calls()?;
    installation.add_run_and_schedule("shop")?;
    installation.add_run_and_schedule("rival")?;

    installation.api.delete("cronjobs", "report.shop");
    installation.delete_and_wait("shop")?;
    installation.reuse_name();
    installation.add_job("report", "shop", "Public")?;

    installation.wait_for_runs_and_schedules("shop", 0)?;
    installation.wait_for_runs_and_schedules("rival", 1)
}

#[test]
fn a_gateway_that_sees_a_deletion_late_keeps_the_jobs_of_the_new_namespace() -> Result<()> {
    let installation = Installation::with_queued_calls()?;
    installation.add_run_and_schedule("shop")?;

    installation.reuse_name();
    installation.delete_namespace("shop");
    installation.delete_and_wait("rival")?;
    installation.reuse_name();
    installation.add_job("report", "shop", "Public")?;

    installation.wait_for_runs_and_schedules("shop", 1)
}

#[test]
fn a_gateway_that_sees_a_deletion_late_keeps_the_calls_of_the_new_namespace() -> Result<()> {
    let installation = Installation::with_queued_calls()?;

    installation.reuse_name();
    installation.delete_namespace("shop");
    installation.delete_and_wait("rival")?;

    assert_eq!(installation.queued_calls("orders.shop")?, 1);
    Ok(())
}

#[test]
fn a_namespace_that_a_restore_of_etcd_has_lost_keeps_its_calls() -> Result<()> {
    let installation = Installation::with_queued_calls()?;

    // `shop` vanishes without terminating.
    installation.api.delete("namespaces", "shop");
    installation.delete_and_wait("rival")?;

    assert_eq!(installation.queued_calls("orders.shop")?, 1);
    Ok(())
}
