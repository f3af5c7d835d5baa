//! Network namespaces of one test: one per node and a spare, bridged in a hub namespace that holds
//! the clients and the function. The machine's own network is not touched.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::AsFd;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Context, Result, ensure};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use super::cluster::{NODES, NodeAddresses};

const NAME: &str = "slimfaas-crash";
/// Directory whose files `ip netns exec` mounts over those of `/etc`.
const SETTINGS: &str = "/etc/netns";
const PORT: u16 = 5000;
const PEER_PORT: u16 = 3262;
const TABLE: &str =
    "add table inet cut; add chain inet cut in { type filter hook input priority 0; }";

/// The namespaces of one test. They are removed on drop, or by a later test if this process is
/// killed.
pub(super) struct Namespaces {
    hub: String,
    namespaces: Vec<String>,
    /// Number of address changes of each namespace.
    moves: [u8; NODES + 1],
    /// Index of each node's namespace.
    homes: [usize; NODES],
}

/// Returns why namespaces cannot be created, or `None` if they can.
pub(super) fn unavailable_reason() -> Option<String> {
    if !rustix::process::geteuid().is_root() {
        return Some("network namespaces need root".to_owned());
    }
    let absent = |binary: &&&str| run(binary, &["-V"]).is_err();
    let missing: Vec<&str> = ["ip", "nft"].iter().filter(absent).copied().collect();
    (!missing.is_empty()).then(|| {
        format!(
            "{} is missing: install iproute2 and nftables",
            missing.join(" and ")
        )
    })
}

fn run(binary: &str, arguments: &[&str]) -> Result<String> {
    let mut command = Command::new(binary);
    // `nft` and `ip` may be outside the PATH of an ordinary user.
    let path = std::env::var("PATH").unwrap_or_default();
    command
        .env("PATH", format!("{path}:/usr/sbin:/sbin"))
        .args(arguments)
        .stdin(Stdio::null());
    let output = command
        .output()
        .with_context(|| format!("cannot run {binary}"))?;
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    ensure!(
        output.status.success(),
        "{binary} {}: {stderr}",
        arguments.join(" ")
    );
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

fn ip(arguments: &str) -> Result<String> {
    run("ip", &arguments.split(' ').collect::<Vec<_>>())
}

fn address(last: u8) -> IpAddr {
    // Addresses reserved for documentation (RFC 5737).
    IpAddr::V4(Ipv4Addr::new(192, 0, 2, last))
}

/// Returns the address of a namespace after `moves` address changes.
fn namespace_address(number: usize, moves: u8) -> IpAddr {
    address(10 + u8::try_from(number).expect("few nodes") + 10 * moves)
}

impl Namespaces {
    pub(super) fn new() -> Result<Self> {
        // Several tests may run in one process.
        static COUNT: AtomicU64 = AtomicU64::new(0);
        sweep()?;
        let own = format!(
            "{}-{}",
            std::process::id(),
            COUNT.fetch_add(1, Ordering::Relaxed)
        );
        let made = Self {
            hub: format!("{NAME}-{own}-hub"),
            namespaces: (0..=NODES)
                .map(|number| format!("{NAME}-{own}-{number}"))
                .collect(),
            moves: [0; NODES + 1],
            homes: std::array::from_fn(|node| node),
        };
        made.write_names()?;
        let hub = &made.hub;
        for namespace in made.all() {
            ip(&format!("netns add {namespace}"))?;
            ip(&format!("-n {namespace} link set lo up"))?;
        }
        ip(&format!("-n {hub} link add bridge0 type bridge"))?;
        ip(&format!("-n {hub} addr add {}/24 dev bridge0", address(1)))?;
        ip(&format!("-n {hub} link set bridge0 up"))?;
        for (number, namespace) in made.namespaces.iter().enumerate() {
            ip(&format!(
                "-n {hub} link add to{number} type veth peer name eth0 netns {namespace}"
            ))?;
            ip(&format!("-n {hub} link set to{number} master bridge0 up"))?;
            ip(&format!(
                "-n {namespace} addr add {}/24 dev eth0",
                namespace_address(number, 0)
            ))?;
            ip(&format!("-n {namespace} link set eth0 up"))?;
            made.nft(number, TABLE)?;
        }
        Ok(made)
    }

    fn all(&self) -> impl Iterator<Item = &String> {
        std::iter::once(&self.hub).chain(&self.namespaces)
    }

    /// Moves the calling thread, and the threads and processes that it starts later, into the hub
    /// namespace.
    pub(super) fn enter(&self) -> Result<()> {
        let file = std::fs::File::open(format!("/run/netns/{}", self.hub))?;
        move_into_link_name_space(file.as_fd(), Some(LinkNameSpaceType::Network))
            .context("cannot enter a namespace")
    }

    fn at(&self, node: usize) -> IpAddr {
        let home = self.homes[node];
        namespace_address(home, self.moves[home])
    }

    /// Returns the listen addresses of a node.
    pub(super) fn addresses(&self, node: usize) -> NodeAddresses {
        let at = |port| SocketAddr::new(self.at(node), port);
        NodeAddresses {
            address: at(PORT),
            peer: at(PEER_PORT),
            known_as: format!("node-{node}:{PEER_PORT}"),
        }
    }

    pub(super) fn node_addresses(&self) -> Vec<NodeAddresses> {
        (0..NODES).map(|node| self.addresses(node)).collect()
    }

    /// Gives a node another address, like a replaced pod; the former one no longer answers.
    pub(super) fn move_away(&mut self, node: usize) -> Result<NodeAddresses> {
        let home = self.homes[node];
        self.moves[home] += 1;
        let namespace = &self.namespaces[home];
        ip(&format!("-n {namespace} addr flush dev eth0"))?;
        ip(&format!(
            "-n {namespace} addr add {}/24 dev eth0",
            self.at(node)
        ))?;
        self.write_names()?;
        Ok(self.addresses(node))
    }

    /// Points a node's host name to the spare namespace, leaving its process in the old one. Can be
    /// used once.
    pub(super) fn move_to_spare(&mut self, node: usize) -> Result<NodeAddresses> {
        self.homes[node] = NODES;
        self.write_names()?;
        Ok(self.addresses(node))
    }

    /// Writes the nodes' addresses to the `/etc/hosts` of each namespace.
    fn write_names(&self) -> Result<()> {
        let names = (0..NODES).map(|node| format!("{} node-{node}\n", self.at(node)));
        let hosts: String = std::iter::once("127.0.0.1 localhost\n".to_owned())
            .chain(names)
            .collect();
        for namespace in &self.namespaces {
            let dir = Path::new(SETTINGS).join(namespace);
            std::fs::create_dir_all(&dir)?;
            // Overwritten in place, since running nodes have this file bind-mounted.
            std::fs::write(dir.join("hosts"), &hosts)?;
        }
        Ok(())
    }

    /// Returns the function's address.
    pub(super) fn function() -> SocketAddr {
        SocketAddr::new(address(1), PORT)
    }

    /// Returns the command that runs a binary in a node's namespace.
    pub(super) fn prefix(&self, node: usize) -> Vec<String> {
        ["ip", "netns", "exec", &self.namespaces[self.homes[node]]]
            .map(str::to_owned)
            .to_vec()
    }

    fn nft(&self, namespace: usize, rules: &str) -> Result<()> {
        run(
            "ip",
            &["netns", "exec", &self.namespaces[namespace], "nft", rules],
        )
        .map(drop)
    }

    /// Drops all packets from `from` to `node`.
    pub(super) fn drop_packets(&self, node: usize, from: usize) -> Result<()> {
        self.nft(
            self.homes[node],
            &format!("add rule inet cut in ip saddr {} drop", self.at(from)),
        )
    }

    /// Removes all partitions.
    pub(super) fn heal(&self) -> Result<()> {
        (0..=NODES).try_for_each(|namespace| self.nft(namespace, "flush chain inet cut in"))
    }

    /// Disconnects a node from the network, or reconnects it.
    pub(super) fn plug(&self, node: usize, is_up: bool) -> Result<()> {
        let state = if is_up { "up" } else { "down" };
        ip(&format!(
            "-n {} link set to{} {state}",
            self.hub, self.homes[node]
        ))
        .map(drop)
    }
}

impl Drop for Namespaces {
    fn drop(&mut self) {
        for namespace in self.all() {
            // The next run removes leftovers.
            let _left = remove(namespace);
        }
    }
}

fn remove(namespace: &str) -> Result<()> {
    let dir = Path::new(SETTINGS).join(namespace);
    if dir.is_dir() {
        std::fs::remove_dir_all(dir)?;
    }
    ip(&format!("netns del {namespace}")).map(drop)
}

/// Removes namespaces of tests whose process is gone.
fn sweep() -> Result<()> {
    for line in ip("netns list")?.lines() {
        let namespace = line.split(' ').next().unwrap_or_default();
        let Some(rest) = namespace.strip_prefix(NAME) else {
            continue;
        };
        let owner = rest
            .trim_start_matches('-')
            .split('-')
            .next()
            .unwrap_or_default();
        if !Path::new("/proc").join(owner).exists() {
            // A concurrent test may remove it first.
            let _already_removed = remove(namespace);
        }
    }
    Ok(())
}
