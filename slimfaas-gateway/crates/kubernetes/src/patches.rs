//! The parts that the gateway's PATCH requests have in common.

use kube::api::{Patch, PatchParams};
use serde_json::Value;
use slimfaas_kube_objects::decode::Decode;
use slimfaas_kube_objects::object::FIELD_MANAGER;

pub(crate) fn patch_params() -> PatchParams {
    PatchParams {
        field_manager: Some(FIELD_MANAGER.to_owned()),
        ..PatchParams::default()
    }
}

pub(crate) fn json_patch(operations: &Value) -> Patch<Value> {
    Patch::Json(Decode::from_value(operations).expect("a JSON patch"))
}
