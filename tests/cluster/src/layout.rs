//! Names, addresses and files of the cluster. There is one cluster on a machine, so most are
//! constants; `network::check_free` rejects machines that already use these networks.

use std::fs;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};

/// Name of the cluster's cgroups, of its nftables table and of its directory in `/run`.
pub const NAME: &str = "slimfaas-cluster";

/// The API server's user for tests and kubectl.
pub const ADMINISTRATOR: &str = "admin";

/// Mount point of a node's own directory ([`ClusterDir::node`]). Short, because socket paths are
/// limited to 107 bytes.
pub const NODE_DIR: &str = "/run/node";

/// The variable with the cluster's IP families, as in `ipFamilies` of a Service.
const IP_FAMILIES: &str = "SLIMFAAS_IP_FAMILIES";

/// An IP family, with the cluster's networks in it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IpFamily {
    V4,
    V6,
}

impl IpFamily {
    /// Returns the families of the cluster, the primary one first.
    ///
    /// # Panics
    /// Panics if the variable is invalid, which [`Self::check_variable`] reports beforehand.
    pub fn of_cluster() -> &'static [Self] {
        Self::check_variable().expect("the variable was checked")
    }

    /// Fails unless `SLIMFAAS_IP_FAMILIES` is unset or valid.
    #[expect(
        clippy::disallowed_methods,
        reason = "development tools read the environment directly"
    )]
    pub fn check_variable() -> Result<&'static [Self]> {
        Ok(match &*std::env::var(IP_FAMILIES).unwrap_or_default() {
            "" | "IPv4" => &[Self::V4],
            "IPv6" => &[Self::V6],
            "IPv4,IPv6" => &[Self::V4, Self::V6],
            "IPv6,IPv4" => &[Self::V6, Self::V4],
            other => bail!("{IP_FAMILIES} is {other}; use IPv4, IPv6, IPv4,IPv6 or IPv6,IPv4"),
        })
    }

    /// Returns the family of the nodes' first addresses, and of the API server's Service.
    pub fn primary() -> Self {
        Self::of_cluster()[0]
    }

    /// Joins a value for each family of the cluster by commas, as Kubernetes' flags expect them.
    pub fn join<T: ToString>(value: impl Fn(Self) -> T) -> String {
        let families = Self::of_cluster().iter();
        let values: Vec<_> = families.map(|family| value(*family).to_string()).collect();
        values.join(",")
    }

    /// Node 1 is this machine, at the first address; further nodes are network namespaces.
    pub fn node_network(self) -> &'static str {
        match self {
            Self::V4 => "10.245.0.0/24",
            Self::V6 => "fd00:245::/64",
        }
    }

    /// Returns the network of all pods, of which each node has a part.
    pub fn pod_network(self) -> &'static str {
        match self {
            Self::V4 => "10.244.0.0/16",
            Self::V6 => "fd00:244::/48",
        }
    }

    pub fn service_network(self) -> &'static str {
        match self {
            Self::V4 => "10.96.0.0/16",
            Self::V6 => "fd00:96::/112",
        }
    }

    /// Returns the address of the API server's Service: the first of the network.
    pub fn api_service(self) -> &'static str {
        match self {
            Self::V4 => "10.96.0.1",
            Self::V6 => "fd00:96::1",
        }
    }
}

/// Returns the address at which the API server listens.
pub fn api_address() -> SocketAddr {
    ClusterNode::FIRST.at(6443)
}

/// Maximum number of nodes; each takes about 150 MB.
pub const NODES_MAX: u8 = 6;

/// A node, counted from 1.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct ClusterNode(pub u8);

impl ClusterNode {
    /// This machine, which also runs the control plane.
    pub const FIRST: Self = Self(1);
    /// The optional virtual machine, which [`Self::all`] does not include.
    pub const VM: Self = Self(NODES_MAX + 1);

    pub fn all(count: u8) -> impl Iterator<Item = Self> + Clone {
        (1..=count).map(Self)
    }

    pub fn name(self) -> String {
        if self == Self::VM {
            return "node-vm".to_owned();
        }
        format!("node-{}", self.0)
    }

    /// The kubelet's `cgroupRoot`, in the node's cgroup namespace: that of kind on the second node,
    /// and the default on the others.
    pub fn pods_root(self) -> &'static str {
        if self.0 == 2 { "/kubelet" } else { "/" }
    }

    /// Returns the node's address in the primary IP family.
    pub fn address(self) -> IpAddr {
        self.address_in(IpFamily::primary())
    }

    /// Returns a port at [`Self::address`].
    pub fn at(self, port: u16) -> SocketAddr {
        SocketAddr::new(self.address(), port)
    }

    pub fn address_in(self, family: IpFamily) -> IpAddr {
        match family {
            IpFamily::V4 => Ipv4Addr::new(10, 245, 0, self.0).into(),
            IpFamily::V6 => Ipv6Addr::new(0xfd00, 0x245, 0, 0, 0, 0, 0, self.0.into()).into(),
        }
    }

    pub fn pod_network(self, family: IpFamily) -> String {
        match family {
            IpFamily::V4 => format!("10.244.{}.0/24", self.0),
            IpFamily::V6 => format!("fd00:244:0:{}::/64", self.0),
        }
    }
}

/// The directory of the cluster's files, below the target directory.
#[derive(Clone)]
pub struct ClusterDir(PathBuf);

impl ClusterDir {
    pub fn below(target: &Path) -> Result<Self> {
        let dir = target.join("cluster");
        // Nodes mount file systems of their own there (`node::ANCHOR`).
        let hidden = ["/run", "/var/run", "/var/log", "/var/lib/cni"]
            .iter()
            .find(|hidden| dir.starts_with(hidden));
        ensure!(
            hidden.is_none(),
            "nodes cannot see {}: set CARGO_TARGET_DIR to another directory",
            dir.display()
        );
        Ok(Self(dir))
    }

    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Certificates, keys, tokens and configuration of the control plane.
    pub fn access(&self, file: &str) -> PathBuf {
        self.0.join("access").join(file)
    }

    /// The credentials of an API server's user.
    pub fn kubeconfig(&self, user: &str) -> PathBuf {
        if user == ADMINISTRATOR {
            return self.0.join("kubeconfig");
        }
        self.access(&format!("{}.kubeconfig", user.replace(':', "-")))
    }

    pub fn logs(&self) -> PathBuf {
        self.0.join("logs")
    }

    pub fn processes(&self) -> PathBuf {
        self.0.join("processes")
    }

    /// The files of one node, which sees them as [`NODE_DIR`].
    pub fn node(&self, node: ClusterNode) -> PathBuf {
        self.0.join(node.name())
    }

    /// Remembers the absolute path of an image archive, for the nodes that are added later.
    pub fn record_image(&self, archive: &Path) -> Result<()> {
        let mut archives = self.loaded_images()?;
        archives.retain(|loaded| loaded != archive);
        archives.push(archive.to_owned());
        fs::write(self.image_list(), serde_json::to_string(&archives)?)?;
        Ok(())
    }

    /// Returns the recorded image archives, in the order in which they were loaded.
    pub fn loaded_images(&self) -> Result<Vec<PathBuf>> {
        match fs::read_to_string(self.image_list()) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
            text => Ok(serde_json::from_str(&text?)?),
        }
    }

    fn image_list(&self) -> PathBuf {
        self.0.join("images.json")
    }

    /// Creates the directory anew. It contains credentials, so only its owner may read it.
    pub fn create(&self, nodes: impl Iterator<Item = ClusterNode>) -> Result<()> {
        remove_dir(&self.0)?;

        let mut dirs = vec![self.logs(), self.processes(), self.access("")];
        dirs.extend(nodes.map(|node| self.node(node).join("cni")));
        for dir in dirs {
            fs::create_dir_all(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
        }
        fs::set_permissions(&self.0, std::os::unix::fs::PermissionsExt::from_mode(0o700))?;
        Ok(())
    }

    /// Removes everything but the logs.
    pub fn clear(&self) -> Result<()> {
        for entry in fs::read_dir(&self.0).into_iter().flatten() {
            let path = entry?.path();
            if path.is_file() {
                fs::remove_file(&path)
                    .with_context(|| format!("cannot remove {}", path.display()))?;
            } else if path != self.logs() {
                remove_dir(&path)?;
            }
        }
        Ok(())
    }
}

/// Removes a directory and its content, if it exists.
pub fn remove_dir(dir: &Path) -> Result<()> {
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        done => done.with_context(|| format!("cannot remove {}", dir.display())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_dirs_that_nodes_cannot_see() {
        for (target, expected) in [
            ("/a/target", true),
            ("/run/target", false),
            ("/runner/target", true),
        ] {
            assert_eq!(
                ClusterDir::below(Path::new(target)).is_ok(),
                expected,
                "{target}"
            );
        }
    }
}
