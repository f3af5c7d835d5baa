//! Simulated nodes, which are cgroups with their own eBPF programs and maps, and their pods.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::{Context, Result, bail, ensure};
use slimfaas_agent::AgentPaths;
use slimfaas_agent::desired::MapContents;
use slimfaas_agent::kernel::pins::Pins;
use slimfaas_agent::kernel::{AttachPoints, Kernel, LoadOptions};
use slimfaas_ebpf::contract::{
    GuardEntry, GuardFlags, Identity, IdentityEntry, IdentityFlags, Key, NameDigest, TagKeys,
};
use slimfaas_tests::require::skip_or_fail;

use super::actor::Actor;
use super::network::Network;

/// Environment variable with the path of the eBPF object file; `cargo xtask test` sets it.
const PROGRAMS: &str = "SLIMFAAS_PROGRAMS";
/// Environment variable with the reason why the object file could not be built.
const NO_PROGRAMS: &str = "SLIMFAAS_NO_PROGRAMS";

pub(crate) const KEY: Key = Key::from_secret([7; 16]);
pub(crate) const OTHER_KEY: Key = Key::from_secret([8; 16]);
pub(crate) const SHOP: NameDigest = NameDigest {
    a: 70,
    ..NameDigest::NONE
};
pub(crate) const BANK: NameDigest = NameDigest {
    a: 71,
    ..NameDigest::NONE
};

/// Returns a key set without a previous or next key.
pub(crate) fn only(current: Key) -> TagKeys {
    TagKeys {
        current,
        present: TagKeys::HAS_CURRENT,
        ..TagKeys::default()
    }
}

pub(crate) struct Fixture {
    object: Vec<u8>,
    unique: String,
    cgroup: PathBuf,
}

/// A cgroup that is a node to the programs attached to it.
pub(crate) struct Node {
    pub(crate) kernel: Kernel,
    pub(crate) state: MapContents,
    root: PathBuf,
}

/// A pod's cgroup.
pub(crate) struct TestPod {
    pub(crate) cgroup: PathBuf,
    pub(crate) id: u64,
}

/// Runs `test` with a new fixture, or reports why this machine cannot.
#[track_caller]
pub(crate) fn with_fixture(name: &str, test: impl FnOnce(&Fixture) -> Result<()>) {
    match Fixture::new(name) {
        Ok(fixture) => test(&fixture).unwrap_or_else(|error| panic!("{name}: {error:#}")),
        Err(reason) => skip_or_fail("kernel", name, format!("{reason:#}")),
    }
}

impl Fixture {
    fn new(name: &str) -> Result<Self> {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        ensure!(rustix::process::geteuid().is_root(), "needs root");
        if let Ok(reason) = std::env::var(NO_PROGRAMS) {
            bail!("{reason}");
        }
        let unset =
            || format!("{PROGRAMS} names no eBPF object file: cargo xtask test kernel builds one");
        let object = std::env::var_os(PROGRAMS).with_context(unset)?;
        let object =
            fs::read(&object).with_context(|| format!("cannot read {}", object.display()))?;
        let root = AgentPaths::find_cgroups()?;
        let unique = format!(
            "sf{}-{}",
            std::process::id(),
            COUNT.fetch_add(1, Ordering::Relaxed)
        );
        let cgroup = root.join(format!("slimfaas-test-{unique}-{name}"));
        fs::create_dir(&cgroup).with_context(|| format!("cannot create {}", cgroup.display()))?;
        let fixture = Self {
            object,
            unique,
            cgroup,
        };
        // Fails on a machine without the tools or without network namespaces.
        fixture.network("probe")?.rules("flush ruleset")?;
        Ok(fixture)
    }

    /// Creates a network namespace; the name need only be unique within the test.
    pub(crate) fn network(&self, name: &str) -> Result<Network> {
        Network::new(format!("{}-{name}", self.unique))
    }

    /// Creates a cgroup without eBPF programs, for an agent process to attach to.
    pub(crate) fn cgroup(&self, name: &str) -> Result<PathBuf> {
        let path = self.cgroup.join(name);
        fs::create_dir_all(&path)?;
        Ok(path)
    }

    /// Creates a node whose programs are attached and sign tags with [`KEY`].
    pub(crate) fn node(&self, name: &str) -> Result<Node> {
        let mut node = self.bare_node(name, None)?;
        node.attach()?;
        node.change(|state| state.keys = only(KEY))?;
        Ok(node)
    }

    /// Creates a node whose programs are loaded but not attached.
    pub(crate) fn bare_node(&self, name: &str, pins: Option<Pins>) -> Result<Node> {
        let root = self.cgroup.join(name);
        for dir in ["system", "pods"] {
            fs::create_dir_all(root.join(dir))?;
        }
        let kernel = Kernel::load(LoadOptions {
            object: &self.object,
            pins,
            freezing: false,
        })?;
        let mut node = Node {
            kernel,
            state: MapContents::default(),
            root: root.clone(),
        };
        node.state = node.kernel.read()?;
        node.change(|state| {
            state.cgroups.insert(id(&root), Identity::NODE);
            state.cgroups.insert(id(&root.join("pods")), Identity::NONE);
        })?;
        Ok(node)
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        // Cleanup is best effort: a second panic would hide the first.
        let _left_behind = remove_cgroup(&self.cgroup);
    }
}

/// Removes a cgroup tree bottom-up: only its directories can be removed, not their files.
fn remove_cgroup(path: &Path) -> std::io::Result<()> {
    for entry in fs::read_dir(path)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            remove_cgroup(&entry.path())?;
        }
    }
    fs::remove_dir(path)
}

pub(crate) fn id(cgroup: &Path) -> u64 {
    fs::metadata(cgroup).expect("the cgroup is there").ino()
}

impl Node {
    pub(crate) fn root(&self) -> &Path {
        &self.root
    }

    /// Returns the parent of all pods, by its inode number.
    pub(crate) fn parents(&self) -> BTreeMap<u64, PathBuf> {
        let parent = self.root.join("pods");
        [(id(&parent), parent)].into()
    }

    pub(crate) fn attach(&mut self) -> Result<()> {
        self.attach_to(&self.branches(), &self.parents())
    }

    /// Returns the children of the root, by their inode numbers.
    pub(crate) fn branches(&self) -> BTreeMap<u64, PathBuf> {
        let mut branches = self.parents();
        branches.insert(id(&self.system()), self.system());
        branches
    }

    pub(crate) fn attach_to(
        &mut self,
        branches: &BTreeMap<u64, PathBuf>,
        parents: &BTreeMap<u64, PathBuf>,
    ) -> Result<()> {
        Ok(self.kernel.attach(&AttachPoints {
            root: self.root.clone(),
            branches: branches.clone(),
            parents: parents.clone(),
        })?)
    }

    /// Returns the cgroup for processes outside of pods.
    pub(crate) fn system(&self) -> PathBuf {
        self.root.join("system")
    }

    /// Applies `change` to the eBPF maps.
    pub(crate) fn change(&mut self, change: impl FnOnce(&mut MapContents)) -> Result<()> {
        let mut wanted = self.state.clone();
        change(&mut wanted);
        self.kernel.apply(&self.state.changes(&wanted))?;
        self.state = wanted;
        Ok(())
    }

    /// Creates the cgroup of a pod that has no identity.
    pub(crate) fn unknown_pod(&self, name: &str) -> Result<TestPod> {
        // As in a real pod, processes are in the containers' cgroups.
        let pod = self.root.join("pods").join(name);
        let cgroup = pod.join("container");
        fs::create_dir_all(&cgroup)?;
        Ok(TestPod {
            id: id(&pod),
            cgroup,
        })
    }

    /// Creates the cgroup of an open pod with `identity`.
    pub(crate) fn pod(&mut self, name: &str, identity: Identity) -> Result<TestPod> {
        let pod = self.unknown_pod(name)?;
        self.change(|state| _ = state.cgroups.insert(pod.id, identity))?;
        self.guard(&pod, GuardFlags::OPEN)?;
        Ok(pod)
    }

    pub(crate) fn know(
        &mut self,
        identity: Identity,
        namespace: NameDigest,
        flags: IdentityFlags,
    ) -> Result<()> {
        let (name, installation) = (name_of(identity), installation_of(identity));
        let entry = IdentityEntry {
            namespace,
            name,
            installation,
            flags,
            ..IdentityEntry::default()
        };
        self.change(|state| _ = state.known.insert(identity, entry))
    }

    /// Classifies a pod as one of [`FUNCTION`] in [`SHOP`].
    pub(crate) fn guard(&mut self, pod: &TestPod, flags: GuardFlags) -> Result<()> {
        self.change(|state| {
            _ = state.guards.insert(
                pod.id,
                GuardEntry {
                    function: FUNCTION,
                    namespace: SHOP,
                    flags,
                },
            )
        })
    }
}

/// Returns the name that [`Node::know`] gives a workload.
pub(crate) fn name_of(identity: Identity) -> NameDigest {
    NameDigest {
        b: identity.0,
        ..NameDigest::NONE
    }
}

/// Returns the installation that [`Node::know`] gives a workload.
pub(crate) fn installation_of(identity: Identity) -> NameDigest {
    NameDigest {
        c: identity.0,
        ..NameDigest::NONE
    }
}

/// The workload of guarded functions.
pub(crate) const FUNCTION: Identity = Identity(500);

impl TestPod {
    pub(crate) fn actor(&self, network: &Network) -> Result<Actor> {
        Actor::start(&network.name, &self.cgroup)
    }
}
