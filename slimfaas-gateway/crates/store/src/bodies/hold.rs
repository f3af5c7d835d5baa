//! Defers the removal of body files while a backup reads them, or a restore replaces them.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;

use slimfaas_model::id::RequestId;

use super::Bodies;

/// The bodies that must not be removed yet. The default holds none.
#[derive(Default)]
pub(super) struct HeldBodies {
    holds_all: bool,
    held: BTreeSet<RequestId>,
    /// Held bodies whose requests are done.
    deferred: BTreeSet<RequestId>,
}

impl HeldBodies {
    /// Returns whether the body is held. If so, it is removed when the hold ends.
    pub(super) fn defer(&mut self, id: RequestId) -> bool {
        let is_held = self.holds_all || self.held.contains(&id);
        if is_held {
            self.deferred.insert(id);
        }
        is_held
    }
}

/// Holds bodies until it is dropped. Only one may exist at a time.
pub(crate) struct BodyHold(Bodies);

impl BodyHold {
    /// Holds all bodies, including future ones.
    pub(crate) fn all(bodies: &Bodies) -> Self {
        bodies.0.held.lock().holds_all = true;
        Self(bodies.clone())
    }

    /// Holds only these bodies from now on, so that a slow backup does not fill the disk with later
    /// ones.
    pub(crate) fn narrow(&self, held: BTreeSet<RequestId>) {
        let Self(bodies) = self;
        let narrowed = HeldBodies {
            held,
            ..HeldBodies::default()
        };
        let former = std::mem::replace(&mut *bodies.0.held.lock(), narrowed);

        // Those that are still held are deferred again.
        for id in former.deferred {
            bodies.release(id);
        }
    }

    /// Replaces the bodies of a closed store by the files in `from` that are named after `ids`.
    /// Both sets are durable while `commit` replaces the store, so a crash leaves only surplus
    /// files, for the sweep. Blocks.
    pub(crate) fn replace(
        &self,
        from: &Path,
        ids: &BTreeSet<RequestId>,
        commit: impl FnOnce() -> io::Result<()>,
    ) -> io::Result<()> {
        let Self(Bodies(shared)) = self;
        shared.dir.adopt(from, ids.iter().copied())?;
        // The new store may need bodies that the former one has released.
        shared.held.lock().deferred.clear();
        commit()?;

        let complete = shared.dir.list()?;
        let corrupt = shared.dir.list_corrupt()?;
        for id in complete.into_keys().chain(corrupt.into_keys()) {
            if !ids.contains(&id) {
                shared.dir.remove(id)?;
            }
        }
        Ok(())
    }
}

impl Drop for BodyHold {
    fn drop(&mut self) {
        self.narrow(BTreeSet::new());
    }
}
