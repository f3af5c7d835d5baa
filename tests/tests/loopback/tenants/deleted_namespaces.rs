//! The queues of a namespace that is deleted, and whose name may get another owner.

use anyhow::Result;
use serde_json::{Value, json};
use slimfaas_tests::process::Scratch;
use slimfaas_tests::queue::{self, QueueCounts, administer, change};

use super::{EXTERNAL, Installation};

/// Creation times of a namespace, before and after any call of a test.
const PAST: &str = "2000-01-01T00:00:00Z";
const FUTURE: &str = "2099-01-01T00:00:00Z";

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

    fn add_namespace(&self, name: &str, uid: &str, created: &str) {
        let metadata = json!({
            "name": name, "uid": uid, "creationTimestamp": created, "labels": {"served": "yes"},
        });
        self.api
            .add_object("namespaces", json!({"metadata": metadata}));
    }

    /// Deletes the first namespace of this name, in the two steps of an API server.
    fn delete_namespace(&self, name: &str) {
        let metadata = json!({
            "name": name, "uid": name, "deletionTimestamp": PAST, "labels": {"served": "yes"},
        });
        self.api
            .add_object("namespaces", json!({"metadata": metadata}));
        self.api.delete("namespaces", name);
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

    installation.api.delete("deployments", "orders.shop");
    installation.delete_namespace("shop");
    installation.wait("the queue is gone", || {
        Ok(administer(address, "GET", "orders.shop/queue")?.status == 404)
    })?;

    installation.add_namespace("shop", "second", FUTURE);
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
fn a_gateway_that_sees_a_deletion_late_keeps_the_calls_of_the_new_namespace() -> Result<()> {
    let installation = Installation::with_queued_calls()?;

    // Only the call for `shop` is younger than its new namespace. Deletions are handled in order.
    for (name, created) in [("shop", PAST), ("rival", FUTURE)] {
        installation.add_namespace(name, &format!("second-{name}"), created);
        installation.delete_namespace(name);
    }

    installation.wait("the old call is gone", || {
        Ok(installation.queued_calls("orders.rival")? == 0)
    })?;
    assert_eq!(installation.queued_calls("orders.shop")?, 1);
    Ok(())
}

#[test]
fn a_namespace_that_a_restore_of_etcd_has_lost_keeps_its_calls() -> Result<()> {
    let installation = Installation::with_queued_calls()?;

    // `shop` vanishes without terminating, and its owner creates it again.
    installation.api.delete("namespaces", "shop");
    installation.add_namespace("shop", "second", FUTURE);

    // Deletions are handled in order, so this one shows that the gateway has passed `shop`.
    installation.add_namespace("rival", "second-rival", FUTURE);
    installation.delete_namespace("rival");
    installation.wait("the deleted call is gone", || {
        Ok(installation.queued_calls("orders.rival")? == 0)
    })?;

    assert_eq!(installation.queued_calls("orders.shop")?, 1);
    Ok(())
}

#[test]
fn a_call_that_follows_the_deletion_stays_whatever_the_clock_of_the_api_server() -> Result<()> {
    let installation = Installation::with_queued_calls()?;
    let api = &installation.api;

    // Deletions are handled in order, so `shop` waits until `rival` can be read.
    api.fail_requests(Some("/api/v1/namespaces/rival"));
    installation.delete_namespace("rival");
    installation.delete_namespace("shop");
    installation.wait("the gateway has seen the deletion", || {
        Ok(installation.status(EXTERNAL, "GET /status-function/orders.shop")? == 404)
    })?;

    installation.add_namespace("shop", "second", FUTURE);
    installation.add_sleeping("orders.shop", json!({}))?;
    installation.queue_call("orders.shop", "second")?;
    api.fail_requests(None);

    installation.wait("the old call is gone", || {
        Ok(installation.queued_calls("orders.shop")? < 2)
    })?;
    assert_eq!(installation.queued_calls("orders.shop")?, 1);
    Ok(())
}
