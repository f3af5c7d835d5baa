//! A node like those in production: Debian in QEMU, with systemd and its cgroup driver, only cgroup
//! v2, AppArmor, and a disk that survives a reboot.
//!
//! Its services have the configuration and the command lines of the other nodes, so the files that
//! these name are copied to the same paths on its disk. To read their logs, run
//! `ssh -F target/cluster/access/ssh_config node-vm journalctl`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use xtask::architecture::Architecture;
use xtask::packages::{self, DEBIAN_KEYRING, output, run};
use xtask::terminal::progress;
use xtask::tools;

use super::binaries::{self, Binaries, DEBIAN_CNI_DIR};
use super::layout::{ClusterDir, ClusterNode, NODE_DIR, remove_dir};
use super::{access, network, node};

const NODE: ClusterNode = ClusterNode::VM;

/// Binaries that build and run the virtual machine, each with its Debian package.
const HOST_BINARIES: &[(&str, &str)] = &[
    ("mkfs.ext4", "e2fsprogs"),
    ("mmdebstrap", "mmdebstrap"),
    ("qemu-system-x86_64", "qemu-system-x86"),
    ("ssh", "openssh-client"),
];

const RELEASE: &str = "trixie";
const GUEST_PACKAGES: &str = "apparmor,containerd,containernetworking-plugins,dbus,iproute2,\
    iptables,linux-image-cloud-amd64,nftables,openssh-server,systemd-sysv,udev";

const KERNEL_PARAMETERS: &[&str] = &[
    "root=/dev/vda rw console=ttyS0 net.ifnames=0 quiet",
    // On a busy host, the kernel's check of its timer interrupt fails with a panic.
    "no_timer_check",
    // The defaults of these are slow in an emulator.
    "mitigations=off init_on_alloc=0 norandmaps nokaslr randomize_kstack_offset=off",
    "cryptomgr.notests lsm=apparmor highres=off preempt=none nowatchdog systemd.ssh_auto=no",
];

/// Script that turns Debian's root file system into that of a node.
const SETUP: &str = include_str!("vm/setup.sh");

/// Returns the archive of Debian's root file system. Builds it, and installs QEMU, if necessary.
fn install() -> Result<PathBuf> {
    ensure!(
        Architecture::HOST == Architecture::Amd64,
        "the virtual machine runs this machine's kubelet and images, which must be for amd64"
    );
    packages::install("the virtual machine", || packages::missing(HOST_BINARIES))?;

    let archive = tools::dir()?.join(format!("debian-{RELEASE}.tar"));
    let stamp = archive.with_extension("recipe");
    let _lock = binaries::lock(&archive.with_extension("lock"))?;
    let is_current = fs::read_to_string(&stamp).is_ok_and(|built| built == GUEST_PACKAGES);
    if is_current && archive.is_file() {
        return Ok(archive);
    }

    progress(&format!("building {}, once", archive.display()));
    let partial = archive.with_extension("partial");
    output(
        Command::new("mmdebstrap")
            .args(["--variant=essential", "--format=tar"])
            .args(["--include", GUEST_PACKAGES, "--keyring", DEBIAN_KEYRING])
            .arg(RELEASE)
            .arg(&partial)
            .arg(packages::debian_mirror()?),
    )?;
    fs::rename(partial, &archive)?;
    fs::write(stamp, GUEST_PACKAGES)?;
    Ok(archive)
}

/// Creates a disk with `images`, and returns QEMU's command line. The node's volumes must exist.
pub(crate) fn prepare(
    dir: &ClusterDir,
    binaries: &Binaries,
    images: &[PathBuf],
) -> Result<Vec<String>> {
    let files = dir.path().join("vm");
    let root = files.join("root");
    fs::create_dir_all(&root)?;
    run(Command::new("tar")
        .args(["--extract", "--numeric-owner", "--file"])
        .arg(install()?)
        .current_dir(&root))?;
    copy_images(images, &root.join("images"))?;
    configure(dir, binaries, &root).context("cannot configure the virtual machine")?;

    // QEMU loads these itself, so the disk needs no boot loader.
    for name in ["vmlinuz", "initrd.img"] {
        fs::copy(root.join(name), files.join(name))
            .with_context(|| format!("cannot copy {name}"))?;
    }
    let mut mkfs = Command::new("mkfs.ext4");
    output(mkfs.args(["-d", "root", "disk", "8G"]).current_dir(&files))?;
    remove_dir(&root)?;

    Ok(qemu(&files))
}

fn copy_images(images: &[PathBuf], destination: &Path) -> Result<()> {
    fs::create_dir(destination)?;
    run(Command::new("cp").args(images).arg(destination))
}

/// Adds the node's binaries, credentials and services to the file system in `root`.
fn configure(dir: &ClusterDir, binaries: &Binaries, root: &Path) -> Result<()> {
    node::configure(dir, NODE, Path::new(DEBIAN_CNI_DIR))?;
    run(Command::new("cp")
        .args(["--parents", "--dereference"])
        .args(["kubelet", "kube-proxy"].map(|name| binaries.kubernetes(name)))
        .args(["ca.crt", "cluster.crt", "cluster.key"].map(|name| dir.access(name)))
        .arg(dir.kubeconfig(&access::kubelet(NODE)))
        .arg(dir.kubeconfig(access::PROXY))
        .arg(root))?;
    fs::rename(dir.node(NODE), root.join("var/lib/node"))?;

    // The script's mounts and processes end with its namespaces.
    run(Command::new("unshare")
        .args(["--mount", "--net", "--pid", "--kill-child", "chroot"])
        .arg(root)
        .args(["sh", "-euc", SETUP])
        .env("NAME", NODE.name())
        .env("ADDRESS", NODE.address().to_string())
        .env("ROUTER", ClusterNode::FIRST.address().to_string())
        .env("NODE_DIR", NODE_DIR)
        .env("KUBELET", quote(&node::kubelet(dir, NODE, binaries)))
        .env("KUBE_PROXY", quote(&node::kube_proxy(dir, NODE, binaries)))
        .env("SSH_KEY", configure_ssh(dir)?))
}

/// Formats a command line for a systemd unit.
fn quote(command: &[String]) -> String {
    let words: Vec<_> = command.iter().map(|word| format!("{word:?}")).collect();
    words.join(" ")
}

/// Returns the command line of QEMU, which falls back to emulation on a machine without KVM.
fn qemu(files: &Path) -> Vec<String> {
    let files = files.display();
    let link = network::link(NODE);
    let nic = format!("tap,model=virtio-net-pci,ifname={link},script=no,downscript=no");
    let drive = format!("file={files}/disk,format=raw,if=virtio,cache=unsafe");

    let mut command = vec!["qemu-system-x86_64".to_owned(), "-nodefaults".to_owned()];
    for option in [
        ["-accel", "kvm"],
        ["-accel", "tcg"],
        ["-cpu", "Nehalem"],
        ["-m", "3G"],
        ["-display", "none"],
        ["-serial", "stdio"],
        ["-device", "virtio-rng"],
        ["-nic", &nic],
        ["-drive", &drive],
        ["-kernel", &format!("{files}/vmlinuz")],
        ["-initrd", &format!("{files}/initrd.img")],
        ["-append", &KERNEL_PARAMETERS.join(" ")],
    ] {
        command.extend(option.map(str::to_owned));
    }
    command
}

/// The file with which `ssh -F` logs in to the node as root.
pub(crate) fn ssh_config(dir: &ClusterDir) -> PathBuf {
    dir.access("ssh_config")
}

/// Writes [`ssh_config`] and its key. Returns the public key.
fn configure_ssh(dir: &ClusterDir) -> Result<String> {
    let key = dir.access("ssh_key");
    run(Command::new("ssh-keygen")
        .args(["-q", "-t", "ed25519", "-N", "", "-f"])
        .arg(&key))?;

    let config = format!(
        r#"HostName {address}
User root
IdentityFile "{key}"
IdentitiesOnly yes
UserKnownHostsFile "{known_hosts}"
StrictHostKeyChecking accept-new
BatchMode yes
LogLevel ERROR
ConnectTimeout 60
ServerAliveInterval 20
# The default takes seconds in an emulator.
KexAlgorithms curve25519-sha256
"#,
        address = NODE.address(),
        key = key.display(),
        known_hosts = dir.access("known_hosts").display(),
    );
    fs::write(ssh_config(dir), config)?;
    Ok(fs::read_to_string(key.with_extension("pub"))?)
}
