//! Programs and maps stay in force across restarts of the agent, until they are detached.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use slimfaas_agent::kernel::attached_programs;
use slimfaas_agent::kernel::pins::Pins;
use slimfaas_ebpf::contract::{GuardFlags, Identity, IdentityFlags, MAPS_VERSION, Verdict};
use slimfaas_tests::process::Scratch;

use super::actor::Actor;
use super::fixture::{KEY, SHOP, TestPod, only, with_fixture};

const WEB: Identity = Identity(400);
const SERVER: Identity = Identity(401);

/// A private bpffs mount, which is unmounted on drop.
pub(crate) struct Bpffs {
    dir: Scratch,
}

impl Bpffs {
    pub(crate) fn mount() -> Result<Self> {
        let dir = Scratch::new("bpffs")?;
        rustix::mount::mount(
            "bpf",
            dir.path(),
            "bpf",
            rustix::mount::MountFlags::empty(),
            None,
        )
        .context("cannot mount a bpffs")?;
        Ok(Self { dir })
    }

    pub(crate) fn pins(&self) -> PathBuf {
        self.dir.path().join("slimfaas")
    }
}

impl Drop for Bpffs {
    fn drop(&mut self) {
        // Cleanup is best effort: a second panic would hide the first.
        let _left_behind =
            rustix::mount::unmount(self.dir.path(), rustix::mount::UnmountFlags::DETACH);
    }
}

/// Counts the eBPF programs that are attached directly to a cgroup.
fn attached(cgroup: &Path) -> Result<usize> {
    Ok(attached_programs(cgroup)?)
}

#[test]
fn enforcement_outlives_the_agent_and_ends_with_detach() {
    with_fixture("enforcement_outlives_the_agent", |fixture| {
        let bpffs = Bpffs::mount()?;
        let network = fixture.network("n")?;
        let mut node = fixture.bare_node("node", Some(Pins::new(&bpffs.pins())))?;
        let root = node.root().to_owned();
        node.attach()?;
        node.change(|state| state.keys = only(KEY))?;
        node.know(WEB, SHOP, IdentityFlags(0))?;
        let pod = node.pod("server", SERVER)?;
        let mut server = pod.actor(&network)?;
        let port: u16 = server.send("listen 127.0.0.1:0")?.parse()?;
        node.guard(&pod, GuardFlags(0))?;
        let mut web = node.pod("web", WEB)?.actor(&network)?;
        let mut unknown = node.unknown_pod("unknown")?.actor(&network)?;
        let address = format!("connect 127.0.0.1:{port}");
        let (state, parents) = (node.state.clone(), node.parents());
        let mut check = |step: &str, server: &mut Actor| -> Result<()> {
            assert_eq!(web.send(&address)?, "connected", "{step}");
            let caller = server.accept()?;
            assert_eq!(
                (caller.identity, caller.verdict),
                (WEB.0, Verdict::Known.as_u32()),
                "{step}"
            );
            assert_eq!(unknown.send(&address)?, "ignored", "{step}");
            Ok(())
        };
        check("the agent runs", &mut server)?;
        let pods = root.join("pods");
        assert_eq!((attached(&root)?, attached(&pods)?), (2, 3));
        // However the process ended, its file descriptors are closed.
        drop(node);
        check("the agent is gone", &mut server)?;
        let mut node = fixture.bare_node("node", Some(Pins::new(&bpffs.pins())))?;
        assert_eq!(node.state, state, "the maps are taken over");
        check("the next agent has loaded", &mut server)?;
        node.kernel.guard(&parents)?;
        assert_eq!(
            attached(&pods)?,
            4,
            "one guard follows the other without a gap"
        );
        node.attach()?;
        assert_eq!(
            (attached(&root)?, attached(&pods)?),
            (2, 3),
            "the earlier programs are gone"
        );
        check("the next agent has attached", &mut server)?;
        let before = server.ask()?;
        assert_eq!(before.verdict, Verdict::Known.as_u32());
        drop(node);
        // To the next agent, these maps now look like those of another version.
        std::fs::rename(
            bpffs.pins().join(format!("maps-{MAPS_VERSION}")),
            bpffs.pins().join("maps-0"),
        )?;
        let mut node = fixture.bare_node("node", Some(Pins::new(&bpffs.pins())))?;
        assert!(node.state.guards.is_empty());
        check("an agent with another layout has loaded", &mut server)?;
        node.change(|empty| *empty = state)?;
        node.attach()?;
        check("an agent with another layout has attached", &mut server)?;
        drop(node);
        assert_eq!(Pins::new(&bpffs.pins()).detach()?, 2 + 2 * 2 + 1 + 20);
        assert!(!bpffs.pins().try_exists()?);
        assert_eq!((attached(&root)?, attached(&pods)?), (0, 0));
        // No program is attached, so callers are not identified and ports not guarded.
        assert_eq!(unknown.send(&address)?, "connected");
        assert_eq!(server.send("accept")?, "unanswered 127.0.0.1");
        assert_eq!(
            Pins::new(&bpffs.pins()).detach()?,
            0,
            "a second time there is nothing to do"
        );
        Ok(())
    });
}

#[test]
fn unpinned_programs_detach_when_the_agent_exits() {
    with_fixture("unpinned_programs_detach_when_the_agent_exits", |fixture| {
        let node = fixture.node("node")?;
        let root = node.root().to_owned();
        let pods = root.join("pods");
        assert_eq!((attached(&root)?, attached(&pods)?), (2, 3));
        drop(node);
        assert_eq!((attached(&root)?, attached(&pods)?), (0, 0));
        Ok(())
    });
}

/// The guard is attached to exactly the given cgroups. A deleted one is not an error.
#[test]
fn attaches_and_detaches_the_guard_per_cgroup() {
    with_fixture("attaches_and_detaches_the_guard_per_cgroup", |fixture| {
        let bpffs = Bpffs::mount()?;
        for pins in [None, Some(Pins::new(&bpffs.pins()))] {
            let name = if pins.is_some() { "pinned" } else { "held" };
            let mut node = fixture.bare_node(name, pins)?;
            let (one, two) = (node.pod("one", SERVER)?, node.pod("two", SERVER)?);
            let dir = |pod: &TestPod| pod.cgroup.parent().expect("a pod's cgroup").to_owned();
            let (first, second) = (dir(&one), dir(&two));
            let mut guard = |pods: &[(&TestPod, &Path)]| {
                node.kernel.guard(
                    &pods
                        .iter()
                        .map(|(pod, path)| (pod.id, path.to_path_buf()))
                        .collect(),
                )
            };
            guard(&[(&one, &first), (&two, &second)])?;
            assert_eq!((attached(&first)?, attached(&second)?), (1, 1));
            guard(&[(&two, &second)])?;
            assert_eq!((attached(&first)?, attached(&second)?), (0, 1));
            std::fs::remove_dir(&two.cgroup)?;
            std::fs::remove_dir(&second)?;
            guard(&[(&one, &first), (&two, &second)])?;
            assert_eq!(attached(&first)?, 1);
            guard(&[])?;
            assert_eq!(attached(&first)?, 0);
            guard(&[(&two, &second)])?;
        }
        Ok(())
    });
}

/// A failed start changes nothing; otherwise a crash loop would accumulate guards.
#[test]
fn a_failed_start_keeps_attached_programs() {
    with_fixture("a_failed_start_keeps_attached_programs", |fixture| {
        let bpffs = Bpffs::mount()?;
        let mut node = fixture.bare_node("node", Some(Pins::new(&bpffs.pins())))?;
        let root = node.root().to_owned();
        let pods = root.join("pods");
        node.attach()?;
        let parents = node.parents();
        drop(node);
        let mut node = fixture.bare_node("node", Some(Pins::new(&bpffs.pins())))?;
        let mut with_other = parents;
        with_other.insert(u64::MAX, std::env::temp_dir());
        let refused = node
            .attach_to(&node.branches(), &with_other)
            .map_err(|error| error.to_string());
        assert!(
            refused
                .is_err_and(|error| error.starts_with("cannot attach the program guard_ingress"))
        );
        assert_eq!((attached(&root)?, attached(&pods)?), (2, 3));
        node.attach()?;
        assert_eq!((attached(&root)?, attached(&pods)?), (2, 3));
        drop(node);
        assert_eq!(Pins::new(&bpffs.pins()).detach()?, 2 + 2 * 2 + 1 + 20);
        Ok(())
    });
}
