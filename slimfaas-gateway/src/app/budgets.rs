//! Combines the budgets that follow from the memory limit and the volume with the options, which
//! take precedence.

use slimfaas_config::{Config, QueueLimits};
use slimfaas_model::time::duration::millis;
use slimfaas_platform::resources::{MEMORY_BYTES_MIN, ProcessBudget, ProcessResources};
use slimfaas_store::budget::{StoreBudget, VOLUME_BYTES_MIN};
use slimfaas_store::state::queue::command::QueueQuota;

/// The effective budgets of a gateway.
#[derive(Clone, Copy, Debug)]
pub(super) struct Budgets {
    /// Memory limit in bytes, without the part for the objects of tenants.
    pub(super) memory: Option<u64>,
    /// Size of the store's volume in bytes; `None` without a store.
    volume: Option<u64>,
    pub(super) process: ProcessBudget,
    pub(super) store: StoreBudget,
    /// Limits of the queue that this gateway asks for.
    pub(super) queue: QueueQuota,
}

impl Budgets {
    pub(super) fn new(config: &Config, volume: Option<u64>) -> Self {
        let resources = ProcessResources::of_process();
        let size = volume.unwrap_or(u64::MAX);
        let memory = config.limits.memory_bytes.or(resources.memory);

        let mut process = ProcessBudget::new(size, memory);
        let connections = config.limits.connections.unwrap_or(process.connections);
        process.connections = connections.min(resources.connections());
        process.body_memory = config.limits.buffered_bytes.unwrap_or(process.body_memory);
        process.event_files = config.events.file_bytes.unwrap_or(process.event_files);

        let mut store = StoreBudget::new(size, memory);
        store.reserve = config.queue.disk_reserve.unwrap_or(store.reserve);

        Self {
            memory,
            volume,
            process,
            store,
            queue: quota(&config.queue, &store),
        }
    }

    /// Logs the budgets, and warns of those that do not fit.
    pub(super) fn log(&self) {
        let Self {
            memory,
            volume,
            process,
            store,
            queue,
        } = *self;
        tracing::info!(memory, volume, ?process, ?store, ?queue, "derived budgets");

        for warning in self.warnings() {
            tracing::warn!(memory, volume, "{warning}");
        }
    }

    fn warnings(&self) -> Vec<&'static str> {
        let memory = self.memory.unwrap_or(u64::MAX);
        let volume = self.volume.unwrap_or(u64::MAX);

        let mut warnings = Vec::new();
        if memory < MEMORY_BYTES_MIN {
            warnings.push(
                "the gateway may run out of memory: raise its limit to at least 60Mi, or to 120Mi \
                 if it serves other namespaces",
            );
        }
        if volume < VOLUME_BYTES_MIN {
            warnings.push("the store may overflow its volume: enlarge it to at least 8Mi");
        }
        if self.queue.total_bytes > volume / 8 {
            warnings.push(
                "a full queue may overflow the volume: enlarge it to 8 times \
                 SlimFaas__Queue__Bytes, or lower that",
            );
        }
        warnings
    }
}

fn quota(options: &QueueLimits, budget: &StoreBudget) -> QueueQuota {
    let total_bytes = options.total_bytes.unwrap_or(budget.queue);
    let function_bytes = options.function_bytes.unwrap_or(total_bytes / 2);
    QueueQuota {
        function_requests: options.function_requests,
        function_bytes,
        total_requests: options.total_requests,
        total_bytes,
        dead_age_ms: millis(options.dead_age),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_default_to_parts_of_the_volume() {
        /// All sizes are in MiB. `expected`: the queue, one function, and the reserve.
        #[track_caller]
        fn check(volume: u64, options: &[(&str, u64)], expected: [u64; 3], warnings: usize) {
            let options = options
                .iter()
                .map(|(name, mib)| (format!("SlimFaas__Queue__{name}"), format!("{mib}MiB")));
            let budgets = Budgets::new(
                &slimfaas_config::env::load(options).unwrap().config,
                Some(volume << 20),
            );
            let Budgets { queue, store, .. } = budgets;
            let found = [queue.total_bytes, queue.function_bytes, store.reserve];
            assert_eq!(found.map(|bytes| bytes >> 20), expected);
            assert_eq!(budgets.warnings().len(), warnings);
        }

        check(2048, &[], [256, 128, 128], 0);
        check(1 << 20, &[], [8192, 4096, 256], 0);
        check(
            2048,
            &[("BytesPerFunction", 8), ("DiskReserveBytes", 1)],
            [256, 8, 1],
            0,
        );
        check(2048, &[("Bytes", 512)], [512, 256, 128], 1);
        check(4, &[], [0; 3], 1);
    }
}
