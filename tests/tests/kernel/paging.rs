//! The memory of frozen pods is paged out, on an emulated node with only cgroup v2, since this
//! machine's memory controller may be of version 1.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use slimfaas_tests::external::emulator::{self, Machine};
use slimfaas_tests::report;
use slimfaas_tests::require::skip_or_fail;

/// Script that sets up zram as swap space and runs `pager` on a pod with one container.
const SCRIPT: &str = "set -e
for module in lz4_compress lz4hc_compress zsmalloc zram; do
  if [ -e /bin/$module.ko ]; then /bin/busybox insmod /bin/$module.ko; fi
done
echo 512M > /sys/block/zram0/disksize
/bin/busybox mkswap /dev/zram0 > /dev/null
/bin/busybox swapon /dev/zram0
/bin/busybox cat /sys/class/zram-control/hot_add > /dev/null
echo 16M > /sys/block/zram1/disksize
echo +memory > /sys/fs/cgroup/cgroup.subtree_control
/bin/busybox mkdir /sys/fs/cgroup/pod
echo +memory > /sys/fs/cgroup/pod/cgroup.subtree_control
/bin/busybox mkdir /sys/fs/cgroup/pod/container
echo 0 > /sys/fs/cgroup/pod/container/memory.swap.max
/bin/pager /sys/fs/cgroup/pod";

#[test]
fn the_memory_of_a_frozen_container_is_paged_out() {
    match emulator::kernel("6.18") {
        Ok(kernel) => page_out(&kernel).unwrap_or_else(|error| panic!("{error:#}")),
        Err(reason) => skip_or_fail(
            "kernel",
            "the_memory_of_a_frozen_container",
            format!("{reason:#}"),
        ),
    }
}

fn page_out(kernel: &Path) -> Result<()> {
    let machine = Machine::new()?;
    machine.add_binary(Path::new(env!("CARGO_BIN_EXE_pager")), "pager")?;
    let name = kernel
        .file_name()
        .and_then(|name| name.to_str())
        .context("the name is not UTF-8")?;
    for module in ["lz4_compress", "lz4hc_compress", "zsmalloc", "zram"] {
        let file = kernel.with_file_name(format!("{}.ko", name.replace("vmlinuz", module)));
        // Some kernels have it built in.
        if file.is_file() {
            machine.add(&file, &format!("{module}.ko"))?;
        }
    }
    let console = machine.boot(kernel, SCRIPT)?;
    let result = console
        .lines()
        .find_map(|line| Some(line.split_once("paged out: ")?.1))
        .with_context(|| console.clone())?;
    report::line(format_args!("{name}: {}", result.trim_end()));
    ensure!(console.contains("the memory came back"), "{console}");
    // Linux 6.16 and later can leave file-backed pages in memory.
    ensure!(result.contains("16 of 16 MiB of files stay"), "{result}");
    Ok(())
}
