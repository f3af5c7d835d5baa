//! The cluster's networks on this machine.
//!
//! ```text
//!   this machine = node-1 (10.245.0.1)                 network namespace = node-2 (10.245.0.2)
//!     sfpods ── pods 10.244.1.0/24                       sfpods ── pods 10.244.2.0/24
//!     sfnodes ── sfnode2 ───────────── veth pair ─────── eth0
//! ```
//!
//! Pods reach each other and the machine with their own addresses: only traffic that leaves the
//! cluster is masqueraded, and nodes are routed to without a tunnel. The picture shows IPv4. With IPv6,
//! the cluster has the same networks in that family, whose traffic never leaves the machine.

use std::process::Command;

use anyhow::{Context, Result, bail, ensure};
use serde_json::json;
use xtask::packages::{output, run};

use super::layout::{ClusterNode, IpFamily, NAME};

/// nftables tables of the cluster and of kube-proxy.
const TABLES: &[&str] = &["ip slimfaas-cluster", "ip kube-proxy", "ip6 kube-proxy"];

/// Returns whether `SLIMFAAS_PROXY_MODE` asks for kube-proxy's iptables mode.
pub(crate) fn uses_iptables() -> bool {
    std::env::var_os("SLIMFAAS_PROXY_MODE").is_some_and(|mode| mode == "iptables")
}

/// Returns the kernel settings that pods need enabled in the network namespace of each node.
pub(crate) fn kernel_settings() -> impl Iterator<Item = &'static str> {
    IpFamily::of_cluster()
        .iter()
        .flat_map(|family| match family {
            IpFamily::V4 => ["net/ipv4/ip_forward", "net/bridge/bridge-nf-call-iptables"],
            IpFamily::V6 => [
                "net/ipv6/conf/all/forwarding",
                "net/bridge/bridge-nf-call-ip6tables",
            ],
        })
}

/// Returns the CNI configuration of the node's pods.
pub(crate) fn pod_network_config(node: ClusterNode) -> String {
    let mut ranges = Vec::new();
    let mut routes = Vec::new();
    for &family in IpFamily::of_cluster() {
        ranges.push(json!([{"subnet": node.pod_network(family)}]));
        routes.push(match family {
            IpFamily::V4 => json!({"dst": "0.0.0.0/0"}),
            IpFamily::V6 => json!({"dst": "::/0"}),
        });
    }

    // Without `ipMasq`, which would hide a pod's address from other nodes; `create` masquerades
    // where needed. `hairpinMode` lets a pod reach itself through its Service.
    let bridge = json!({
        "type": "bridge", "bridge": "sfpods", "isGateway": true, "ipMasq": false,
        "hairpinMode": true, "ipam": {"type": "host-local", "ranges": ranges, "routes": routes},
    });
    json!({"cniVersion": "1.0.0", "name": "pods", "plugins": [bridge]}).to_string()
}

fn networks(family: IpFamily) -> [&'static str; 3] {
    [
        family.node_network(),
        family.pod_network(),
        family.service_network(),
    ]
}

/// Fails if the machine has a route into one of the cluster's networks of this family.
fn check_no_routes(family: IpFamily) -> Result<()> {
    let flag = match family {
        IpFamily::V4 => "-4",
        IpFamily::V6 => "-6",
    };

    for network in networks(family) {
        for relation in ["root", "match"] {
            let arguments = [flag, "route", "show", "table", "all", relation, network];
            let routes = output(Command::new("ip").args(arguments))?;
            if let Some(route) = routes.lines().find(|route| !route.starts_with("default")) {
                bail!("the cluster needs {network}, but this machine has a route: {route}");
            }
        }
    }
    Ok(())
}

/// Fails if the machine already uses a network or a table of the cluster.
pub(crate) fn check_free() -> Result<()> {
    for &family in IpFamily::of_cluster() {
        check_no_routes(family)?;
    }

    let tables = output(Command::new("nft").args(["list", "tables"]))?;
    let used = TABLES.iter().find(|table| {
        tables
            .lines()
            .any(|line| line.trim() == format!("table {table}"))
    });
    ensure!(
        used.is_none(),
        "nftables table {used:?} exists: is this machine a Kubernetes node?"
    );
    Ok(())
}

/// Configures this machine: its address as node 1, a route to Services for processes outside of
/// pods, and masquerading.
pub(crate) fn create() -> Result<()> {
    let mac = mac_address(ClusterNode::FIRST);
    shell(&format!(
        "ip link add sfnodes address {mac} type bridge
ip link set sfnodes up"
    ))?;

    for &family in IpFamily::of_cluster() {
        let address = ClusterNode::FIRST.address_in(family);
        let assignment = address_assignment(ClusterNode::FIRST, family);
        let services = family.service_network();
        shell(&format!(
            "ip addr add dev sfnodes {assignment}
ip route add {services} dev sfnodes src {address}"
        ))?;
    }

    let pods = IpFamily::V4.pod_network();
    let cluster = networks(IpFamily::V4).join(", ");
    shell(&format!(
        "nft -f - <<END
table ip {NAME} {{
    chain postrouting {{
        type nat hook postrouting priority srcnat;
        ip saddr {pods} ip daddr != {{ {cluster} }} masquerade
    }}
}}
END"
    ))
}

/// Returns the arguments of `ip addr add` for a node's address, with which it is usable at once.
fn address_assignment(node: ClusterNode, family: IpFamily) -> String {
    let address = node.address_in(family);
    match family {
        IpFamily::V4 => format!("{address}/24"),
        IpFamily::V6 => format!("{address}/64 nodad"),
    }
}

/// Returns a fixed MAC address, so that ARP caches stay valid while nodes come and go. A bridge
/// would otherwise take the lowest address among its ports.
fn mac_address(node: ClusterNode) -> String {
    format!("02:00:0a:f5:00:{:02x}", node.0)
}

/// Returns the name of this machine's link to a further node.
pub(crate) fn link(node: ClusterNode) -> String {
    format!("sfnode{}", node.0)
}

/// Creates the TAP device of the virtual machine, which configures its own end.
pub(crate) fn connect_vm() -> Result<()> {
    ensure!(
        IpFamily::of_cluster() == [IpFamily::V4],
        "the virtual machine has only IPv4: unset SLIMFAAS_IP_FAMILIES"
    );

    let link = link(ClusterNode::VM);
    let pods = ClusterNode::VM.pod_network(IpFamily::V4);
    let address = ClusterNode::VM.address();

    shell(&format!(
        "ip tuntap add {link} mode tap
ip link set {link} master sfnodes up
ip route add {pods} via {address}"
    ))
}

/// Connects a further node, whose network namespace process `anchor` holds.
pub(crate) fn connect(node: ClusterNode, anchor: u32) -> Result<()> {
    let link = link(node);
    let mac = mac_address(node);
    let inside = format!("nsenter --target {anchor} --net -- ip");

    shell(&format!(
        "ip link add {link} type veth peer name eth0 netns {anchor}
ip link set {link} master sfnodes up
{inside} link set lo up
{inside} link set eth0 address {mac}
{inside} link set eth0 up"
    ))?;

    for &family in IpFamily::of_cluster() {
        let pods = node.pod_network(family);
        let address = node.address_in(family);
        let assignment = address_assignment(node, family);
        let router = ClusterNode::FIRST.address_in(family);
        shell(&format!(
            "ip route replace {pods} via {address}
{inside} addr add dev eth0 {assignment}
{inside} route add default via {router}"
        ))?;
    }
    Ok(())
}

/// Deletes the link to a further node, if it exists. The route to its pods stays, or their packets
/// would leave the machine.
pub(crate) fn unplug(node: ClusterNode) -> Result<()> {
    let link = link(node);
    shell(&format!(
        "if [ -d /sys/class/net/{link} ]; then ip link delete {link}; fi"
    ))
}

/// Cuts off the node whose network namespace process `anchor` holds. ARP and neighbour
/// discovery still work, so senders get no error and have to time out.
pub(crate) fn drop_packets(anchor: u32) -> Result<()> {
    shell(&format!(
        "nsenter --target {anchor} --net -- nft -f - <<END
table inet {NAME} {{
    chain prerouting {{
        type filter hook prerouting priority raw;
        icmpv6 type {{ nd-neighbor-solicit, nd-neighbor-advert }} accept
        iifname eth0 drop
    }}
    chain postrouting {{
        type filter hook postrouting priority filter;
        icmpv6 type {{ nd-neighbor-solicit, nd-neighbor-advert }} accept
        oifname eth0 drop
    }}
}}
END"
    ))
}

/// Undoes [`drop_packets`].
pub(crate) fn pass_packets(anchor: u32) -> Result<()> {
    shell(&format!(
        "nsenter --target {anchor} --net -- nft 'add table inet {NAME}; delete table inet {NAME}'"
    ))
}

/// Removes whatever exists of the networks. The cluster's processes must have ended.
pub(crate) fn remove() -> Result<()> {
    // Links between namespaces vanish with them, possibly while this runs, so only the bridges must
    // be deletable.
    let mut script = "for bridge in sfpods sfnodes; do
    [ -d /sys/class/net/$bridge ] || continue
    for port in /sys/class/net/$bridge/brif/*; do \
        ip link delete ${port##*/} 2>/dev/null || true; done
    ip link delete $bridge
done\n"
        .to_owned();
    for table in TABLES {
        // Adding a table that exists does nothing.
        script.push_str(&format!("nft 'add table {table}; delete table {table}'\n"));
    }
    shell(&script)
}

/// Removes the chains of kube-proxy's iptables mode from this machine.
pub(crate) fn remove_iptables_rules() -> Result<()> {
    shell("for tool in iptables ip6tables; do $tool-save | grep -v KUBE- | $tool-restore; done")
}

fn shell(script: &str) -> Result<()> {
    run(Command::new("sh").args(["-ec", script])).context("cannot configure the network")
}
