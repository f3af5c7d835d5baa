//! The guard that makes a stopping gateway wait for a [call](super::shutdown).

use std::rc::Rc;

use super::gateway::Core;

/// A call, which delays the shutdown until this guard is dropped.
pub(crate) struct CallInFlight(Rc<Core>);

impl CallInFlight {
    pub(crate) fn begin(core: &Rc<Core>) -> Self {
        core.gateway.shutdown.note_call_began();
        Self(Rc::clone(core))
    }
}

impl Drop for CallInFlight {
    fn drop(&mut self) {
        self.0.gateway.shutdown.note_call_ended();
    }
}
