//! The queues of a namespace that is deleted, and whose name may get another owner.

use anyhow::Result;
use serde_json::{Value, json};
use slimfaas_tests::process::Scratch;
use slimfaas_tests::queue::{self, QueueCounts, administer, change};

use super::{EXTERNAL, Installation};

const KEY: &str = "Idempotency-Key: first\r\n";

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
            installation.queue_call(id)?;
        }
        Ok(installation)
    }

    fn queue_call(&self, id: &str) -> Result<()> {
        let answer = self.send(EXTERNAL, &format!("POST /async-function/{id}/x"), KEY)?;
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
    installation.api.delete("namespaces", "shop");
    installation.wait("the queue is gone", || {
        Ok(administer(address, "GET", "orders.shop/queue")?.status == 404)
    })?;

    installation.add_namespace("shop", "second", "2099-01-01T00:00:00Z");
    installation.add_sleeping("orders.shop", json!({}))?;
    installation.queue_call("orders.shop")?;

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
    for (name, created) in [
        ("shop", "2000-01-01T00:00:00Z"),
        ("rival", "2099-01-01T00:00:00Z"),
    ] {
        installation.add_namespace(name, &format!("second-{name}"), created);
        installation.api.delete("namespaces", name);
    }

    installation.wait("the old call is gone", || {
        Ok(installation.queued_calls("orders.rival")? == 0)
    })?;
    assert_eq!(installation.queued_calls("orders.shop")?, 1);
    Ok(())
}
