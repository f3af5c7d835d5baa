//! Configures three gateways that share a store.

use std::path::PathBuf;

use anyhow::Result;

use crate::gateway::{Fixed, loopback, reserve_ports};
use crate::process::Scratch;

/// Peer key of the tests; it is not a secret.
const KEY: &str = "loopback-loopback-loopback-loopback";

/// The peer ports, the key and the directories of the gateways 0, 1 and 2.
pub struct PeerGroup {
    dir: PathBuf,
    first_port: u16,
}

impl PeerGroup {
    pub fn new(scratch: &Scratch) -> Result<Self> {
        std::fs::write(scratch.path().join("key"), KEY)?;
        Ok(Self {
            dir: scratch.path().to_owned(),
            first_port: reserve_ports(3)?,
        })
    }

    /// Returns the directory of a gateway's store.
    pub fn store(&self, node: u16) -> PathBuf {
        self.dir.join(node.to_string())
    }

    /// Makes `gateway` the member with the number `node`.
    pub fn member<'a>(&self, node: u16, gateway: Fixed<'a>) -> Fixed<'a> {
        let peers =
            [0, 1, 2].map(|peer| format!("slimfaas-{peer}={}", loopback(self.first_port + peer)));
        gateway
            .set("SlimFaas__Hostname", format!("slimfaas-{node}"))
            .set("SlimFaas__Peer__Nodes", peers.join(","))
            .set("SlimFaas__Peer__Port", self.first_port + node)
            .set("SlimFaas__Peer__KeyFile", self.dir.join("key").display())
            .set("SlimFaas__Store__Directory", self.store(node).display())
    }
}
