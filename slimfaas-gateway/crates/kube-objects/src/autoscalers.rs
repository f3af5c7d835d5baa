//! Tracks the workloads that HorizontalPodAutoscalers target. Pure.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use slimfaas_model::scaling::autoscaler::Autoscaler;

use crate::object::{PodOwner, Uid};

/// One HorizontalPodAutoscaler, reduced to what the gateway needs.
#[derive(Clone, Debug, PartialEq)]
pub struct AutoscalerFacts {
    /// UID of the HorizontalPodAutoscaler.
    pub uid: Uid,
    target: PodOwner,
    autoscaler: Arc<Autoscaler>,
}

impl AutoscalerFacts {
    /// Extracts the facts, or returns `None` if the object is being deleted or lacks a required
    /// field.
    pub fn of(object: HorizontalPodAutoscaler) -> Option<Self> {
        let metadata = object.metadata;
        let spec = object.spec?;
        if metadata.deletion_timestamp.is_some() {
            return None;
        }

        let owners = metadata.owner_references.unwrap_or_default();
        let autoscaler = Autoscaler {
            name: metadata.name?.into(),
            is_keda: owners.iter().any(|owner| owner.kind == "ScaledObject"),
            // The API server's default.
            replicas_min: u32::try_from(spec.min_replicas.unwrap_or(1)).unwrap_or(1),
        };

        let target = spec.scale_target_ref;
        Some(Self {
            uid: metadata.uid?.into(),
            target: PodOwner::new(&metadata.namespace?, &target.kind, &target.name),
            autoscaler: Arc::new(autoscaler),
        })
    }
}

/// The known autoscalers, by their UIDs.
#[derive(Default)]
pub struct Autoscalers(BTreeMap<Uid, AutoscalerFacts>);

impl Autoscalers {
    /// Stores an autoscaler and returns the workloads whose autoscaler may have changed.
    pub fn put(&mut self, facts: AutoscalerFacts) -> Vec<PodOwner> {
        let target = facts.target.clone();
        match self.0.insert(Uid::clone(&facts.uid), facts.clone()) {
            // Its status changes every few seconds.
            Some(former) if former == facts => Vec::new(),
            Some(former) if former.target != target => vec![former.target, target],
            _ => vec![target],
        }
    }

    /// Removes an autoscaler and returns its workload.
    pub fn remove(&mut self, uid: &Uid) -> Option<PodOwner> {
        self.0.remove(uid).map(|former| former.target)
    }

    /// Returns the autoscaler that targets a workload.
    pub fn of(&self, workload: &PodOwner) -> Option<&Arc<Autoscaler>> {
        self.0
            .values()
            .find(|facts| facts.target == *workload)
            .map(|facts| &facts.autoscaler)
    }
}
