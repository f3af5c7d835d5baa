//! The objects that the gateways keep about themselves.
//!
//! `lease` elects their leader, `peer_key` shares the key of their peer port, and `store_record`
//! records which store is theirs. `own_pod` reads the limits of this gateway's volume.

pub(crate) mod lease;
pub(crate) mod own_pod;
pub(crate) mod peer_key;
pub(crate) mod store_record;
