//! Tests of the report on a node's requirements.

use std::{fs, io};

use super::*;

const CAP_NET_ADMIN: u64 = 1 << 12;
const CAP_PERFMON: u64 = 1 << 38;
const CAP_BPF: u64 = 1 << 39;

const CGROUP_MOUNT: &str = "29 25 0:26 / /sys/fs/cgroup rw - cgroup2 cgroup2 rw\n";
const BPFFS_MOUNT: &str = "33 25 0:30 / /sys/fs/bpf rw - bpf bpf rw\n";

/// A machine that meets all requirements; tests remove some.
fn good_machine() -> Facts {
    Facts {
        kernel_release: Ok("6.1.0-28-amd64".into()),
        has_io_threads: Ok(true),
        effective_capabilities: Ok(CAP_BPF | CAP_NET_ADMIN | CAP_PERFMON),
        is_initial_user_namespace: Ok(true),
        mounts: Ok(mountinfo::parse(&[CGROUP_MOUNT, BPFFS_MOUNT].concat())),
        cgroup_roots: vec!["/sys/fs/cgroup".into()],
        has_kernel_btf: Ok(true),
        unprivileged_bpf_disabled: Ok(Some(2)),
        swaps: Ok(Vec::new()),
    }
}

fn unreadable<T>() -> Result<T, FactError> {
    Err(FactError::Read {
        path: "/x".into(),
        source: io::Error::from(io::ErrorKind::PermissionDenied),
    })
}

/// Returns the unmet requirements as (topic, state, found).
fn complaints(facts: &Facts) -> Vec<(&'static str, FindingState, String)> {
    let report = CapabilityReport::of(facts);
    let complaints: Vec<_> = report
        .findings
        .iter()
        .filter(|finding| finding.state != FindingState::Ok)
        .map(|finding| (finding.topic, finding.state, finding.found.clone()))
        .collect();

    let is_any_missing = complaints
        .iter()
        .any(|(_, state, _)| *state == FindingState::Missing);
    assert_eq!(report.identity_can_run, !is_any_missing);
    for finding in &report.findings {
        assert_eq!(
            finding.next_step.is_some(),
            finding.state != FindingState::Ok,
            "{}",
            finding.topic
        );
    }
    complaints
}

#[test]
fn good_machine_has_no_findings() {
    assert_eq!(complaints(&good_machine()), []);
    assert!(CapabilityReport::of(&good_machine()).identity_can_run);
}

/// Asserts that a good machine has exactly this finding after `change`.
#[track_caller]
fn check(change: fn(&mut Facts), topic: &'static str, state: FindingState, found: &str) {
    let mut facts = good_machine();
    change(&mut facts);
    assert_eq!(complaints(&facts), [(topic, state, found.to_owned())]);
}

#[test]
fn names_each_missing_requirement() {
    let missing = FindingState::Missing;
    let limited = FindingState::Limited;

    let odd = "\"odd\", which does not start with a version";
    check(
        |facts| facts.kernel_release = Ok("odd".into()),
        "kernel version",
        missing,
        odd,
    );

    check(
        |facts| facts.effective_capabilities = Ok(CAP_NET_ADMIN | CAP_PERFMON),
        "CAP_BPF",
        missing,
        "not effective",
    );
    check(
        |facts| facts.effective_capabilities = Ok(CAP_BPF | CAP_PERFMON),
        "CAP_NET_ADMIN",
        missing,
        "not effective",
    );
    check(
        |facts| facts.effective_capabilities = Ok(CAP_BPF | CAP_NET_ADMIN),
        "CAP_PERFMON",
        missing,
        "not effective",
    );
    check(
        |facts| facts.is_initial_user_namespace = Ok(false),
        "user namespace",
        missing,
        "a nested one",
    );

    let part = "only a part of the hierarchy at /sys/fs/cgroup";
    check(
        |facts| facts.cgroup_roots.clear(),
        "cgroup v2",
        missing,
        part,
    );
    check(
        |facts| facts.unprivileged_bpf_disabled = Ok(None),
        "bpf system call",
        missing,
        "absent",
    );
    check(
        |facts| facts.unprivileged_bpf_disabled = Ok(Some(0)),
        "unprivileged BPF",
        limited,
        "allowed for every process",
    );

    check(
        |facts| facts.kernel_release = unreadable(),
        "kernel version",
        missing,
        "unknown: cannot read /x: permission denied",
    );

    check(
        |facts| facts.mounts = Ok(mountinfo::parse(CGROUP_MOUNT)),
        "bpffs",
        limited,
        "not mounted",
    );
    const READ_ONLY_BPFFS: &str = "33 25 0:30 / /sys/fs/bpf ro - bpf bpf rw\n";
    check(
        |facts| facts.mounts = Ok(mountinfo::parse(READ_ONLY_BPFFS)),
        "bpffs",
        limited,
        "read-only at /sys/fs/bpf",
    );
}

#[test]
fn lowest_kernel_is_sufficient() {
    let mut facts = good_machine();
    facts.kernel_release = Ok("5.10.0".into());
    assert_eq!(complaints(&facts), []);
    assert!(
        CapabilityReport::of(&facts)
            .hooks
            .iter()
            .all(|state| state.available == Some(true))
    );
}

#[test]
fn rejects_kernels_whose_io_uring_connects_as_the_node() {
    let early = "0000000000000000 T io_wq_create\n0000000000000000 t create_io_worker\n";
    let fixed = "0000000000000000 T fork_idle\n0000000000000000 T create_io_thread\n";

    for (release, symbols, can_run) in [
        ("5.10.0-20-amd64", Some(early), false),
        ("5.10.0-28-amd64", Some(fixed), true),
        ("5.10.157-139.675.amzn2.x86_64", Some(early), false),
        ("5.10.205-195.807.amzn2.x86_64", Some(fixed), true),
        ("5.11.0-46-generic", Some(early), false),
        ("5.10.0-28-amd64", None, false),
        ("5.12.0", None, true),
    ] {
        let machine = FakeRoot::for_test("symbols");
        if let Some(symbols) = symbols {
            machine.file("proc/kallsyms", symbols);
        }
        let facts = Facts {
            kernel_release: Ok(release.into()),
            has_io_threads: Facts::read(&machine.0).has_io_threads,
            ..good_machine()
        };

        let is_accepted = complaints(&facts).is_empty();
        assert_eq!(is_accepted, can_run, "{release}, {symbols:?}");
    }
}

/// Returns the hooks that a kernel lacks, and asserts that the finding names them.
fn lacks(release: &str) -> Vec<&'static str> {
    let mut facts = good_machine();
    facts.kernel_release = Ok(release.into());

    let report = CapabilityReport::of(&facts);
    let hooks = report
        .hooks
        .iter()
        .filter(|state| state.available == Some(false));
    let names: Vec<&str> = hooks.map(|state| state.hook.name).collect();

    let found = format!("{release}, which lacks {}", names.join(", "));
    assert_eq!(
        complaints(&facts),
        [("kernel version", FindingState::Missing, found)]
    );
    names
}

/// Each version that introduced something, and the one before it.
#[test]
fn older_kernels_are_rejected_with_what_they_lack() {
    let options = "TCP header options in sock_ops";
    let detaching = "detaching a link";
    let skb = "bpf_skb_ancestor_cgroup_id in cgroup_skb/ingress";
    let links = "bpf_link on cgroups";
    let process = "bpf_get_current_ancestor_cgroup_id in connect";
    let storage = "socket storage in connect and sock_ops";
    let answer = "cgroup/getsockopt";

    assert_eq!(lacks("5.9.16"), [options]);
    assert_eq!(lacks("5.8.18"), [detaching, options]);
    assert_eq!(lacks("5.7.19"), [skb, detaching, options]);
    assert_eq!(lacks("5.6.19"), [links, process, skb, detaching, options]);
    assert_eq!(lacks("5.3.18"), [links, process, skb, detaching, options]);
    assert_eq!(
        lacks("4.18.0-553.el8"),
        [storage, answer, links, process, skb, detaching, options]
    );
    assert_eq!(lacks("4.16.18").len(), HOOKS.len());
}

#[test]
fn sys_admin_includes_the_other_capabilities() {
    let mut facts = good_machine();
    facts.effective_capabilities = Ok(1 << 21);
    assert_eq!(complaints(&facts), []);
}

#[test]
fn reports_all_problems_at_once() {
    let facts = Facts {
        kernel_release: unreadable(),
        has_io_threads: unreadable(),
        effective_capabilities: unreadable(),
        is_initial_user_namespace: unreadable(),
        mounts: unreadable(),
        cgroup_roots: Vec::new(),
        has_kernel_btf: unreadable(),
        unprivileged_bpf_disabled: unreadable(),
        swaps: unreadable(),
    };

    let found: Vec<_> = complaints(&facts)
        .into_iter()
        .map(|(topic, state, _)| (topic, state))
        .collect();
    let expected = [
        ("kernel version", FindingState::Missing),
        ("bpf system call", FindingState::Missing),
        ("CAP_BPF", FindingState::Missing),
        ("CAP_NET_ADMIN", FindingState::Missing),
        ("CAP_PERFMON", FindingState::Missing),
        ("user namespace", FindingState::Missing),
        ("cgroup v2", FindingState::Missing),
        ("bpffs", FindingState::Limited),
    ];
    assert_eq!(found, expected);

    assert!(
        CapabilityReport::of(&facts)
            .hooks
            .iter()
            .all(|state| state.available.is_none())
    );
}

#[test]
fn text_names_what_is_missing_and_the_next_step() {
    let mut facts = good_machine();
    facts.effective_capabilities = Ok(CAP_NET_ADMIN | CAP_PERFMON);

    let text = CapabilityReport::of(&facts).to_string();
    let lines: Vec<&str> = text.lines().collect();

    assert_eq!(
        lines[0],
        "In-kernel identity cannot run on this node, according to its kernel version and this \
         process's permissions."
    );
    assert_eq!(lines[2], "ok       kernel version   6.1.0-28-amd64");
    assert_eq!(lines[4], "missing  CAP_BPF          not effective");
    assert_eq!(
        lines[5],
        "         why: to load programs and to create maps"
    );
    assert_eq!(
        lines[6],
        "         next: add BPF to the container's securityContext.capabilities.add"
    );
    assert!(text.contains(
        "\n5.10  TCP header options in sock_ops (here): write the tag into the SYN, and read it\n"
    ));
}

#[test]
fn json_field_names_are_stable() {
    let json = serde_json::to_value(CapabilityReport::of(&good_machine()))
        .expect("a report is serializable");
    assert_eq!(json["identity_can_run"], true);

    let kernel = serde_json::json!({
        "topic": "kernel version",
        "state": "ok",
        "found": "6.1.0-28-amd64",
        "reason": "the programs need the TCP header options of sock_ops, from Linux 5.10 on",
        "next_step": null,
    });
    assert_eq!(json["findings"][0], kernel);

    let connect = serde_json::json!({
        "name": "cgroup/connect4 and connect6",
        "since": "4.17",
        "purpose": "run when a process connects",
        "available": true,
    });
    assert_eq!(json["hooks"][0], connect);
}

/// A directory laid out like `/`, removed at the end.
struct FakeRoot(std::path::PathBuf);

impl FakeRoot {
    fn for_test(name: &str) -> Self {
        let root = std::env::temp_dir().join(format!("slimfaas-{name}-{}", std::process::id()));
        fs::create_dir_all(&root).expect("the temporary directory is writable");
        Self(root)
    }

    fn file(&self, path: &str, text: &str) -> &Self {
        let path = self.0.join(path);
        fs::create_dir_all(path.parent().expect("paths here have a directory")).expect("writable");
        fs::write(path, text).expect("writable");
        self
    }
}

impl Drop for FakeRoot {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir_all(&self.0) {
            assert!(
                std::thread::panicking(),
                "cannot remove {}: {error}",
                self.0.display()
            );
        }
    }
}

/// Neither mount is the root of the hierarchy if the node is a container.
#[test]
fn the_root_of_a_nested_node_is_the_mount_that_contains_the_pods() {
    let layouts = [
        ("kind", "kubelet.slice/kubelet-kubepods.slice"),
        ("kind-cgroupfs", "kubelet/kubepods"),
        ("k3d", "kubepods"),
    ];
    let mountinfo = "\
701 690 0:26 / /sys/fs/cgroup ro - cgroup2 cgroup rw
733 690 0:26 /../../.. /host/cgroup rw - cgroup2 cgroup2 rw
";

    for (name, pods) in layouts {
        let machine = FakeRoot::for_test(name);
        machine.file("proc/self/mountinfo", mountinfo);
        for mount in ["sys/fs/cgroup", "host/cgroup"] {
            machine
                .file(&format!("{mount}/cgroup.controllers"), "")
                .file(&format!("{mount}/cgroup.type"), "domain\n");
        }
        assert!(Facts::read(&machine.0).cgroup_roots.is_empty(), "{name}");

        machine.file(&format!("host/cgroup/{pods}/cgroup.type"), "domain\n");
        let roots = Facts::read(&machine.0).cgroup_roots;
        assert_eq!(roots, [Path::new("/host/cgroup")], "{name}");
    }
}

/// A container's first cgroup2 mount is its own subtree; the node's whole hierarchy is a separate
/// mount.
#[test]
fn reads_facts_from_files() {
    let machine = FakeRoot::for_test("facts");
    let mountinfo = "\
701 690 0:26 / /sys/fs/cgroup ro - cgroup2 cgroup rw
733 690 0:26 /../.. /host/c\\040group rw - cgroup2 cgroup2 rw
734 690 0:27 / /gone rw - cgroup2 cgroup2 rw
";
    machine
        .file("proc/sys/kernel/osrelease", "6.8.0-49-generic\n")
        .file("proc/self/status", "Name:\tx\nCapEff:\t000000c000001000\n")
        .file("proc/self/uid_map", "         0          0 4294967295\n")
        .file("proc/self/mountinfo", mountinfo)
        .file("proc/sys/kernel/unprivileged_bpf_disabled", "2\n")
        .file(
            "proc/swaps",
            "Filename Type Size Used Priority\n/dev/zram0 partition 9 0 100\n",
        )
        .file("sys/fs/cgroup/cgroup.controllers", "")
        .file("sys/fs/cgroup/cgroup.type", "domain\n")
        .file("host/c group/cgroup.controllers", "");

    let facts = Facts::read(&machine.0);

    assert_eq!(
        facts.kernel_release.as_deref().ok(),
        Some("6.8.0-49-generic")
    );
    assert_eq!(
        facts.effective_capabilities.as_ref().ok(),
        Some(&(CAP_NET_ADMIN | CAP_PERFMON | CAP_BPF))
    );
    assert_eq!(facts.cgroup_roots, [Path::new("/host/c group")]);
    assert_eq!(facts.has_kernel_btf.as_ref().ok(), Some(&false));
    assert_eq!(
        facts.swaps.as_deref().ok(),
        Some(&["/dev/zram0".to_owned()][..])
    );
    assert_eq!(
        complaints(&facts),
        [("bpffs", FindingState::Limited, "not mounted".to_owned())]
    );
}

#[test]
fn missing_setting_differs_from_an_unreadable_one() {
    let machine = FakeRoot::for_test("setting");
    assert!(matches!(
        Facts::read(&machine.0).unprivileged_bpf_disabled,
        Ok(None)
    ));

    machine.file("proc/sys/kernel/unprivileged_bpf_disabled", "what\n");
    let error = Facts::read(&machine.0)
        .unprivileged_bpf_disabled
        .expect_err("it is no number")
        .to_string();
    assert!(
        error.ends_with("unprivileged_bpf_disabled: \"what\\n\""),
        "{error}"
    );
}
