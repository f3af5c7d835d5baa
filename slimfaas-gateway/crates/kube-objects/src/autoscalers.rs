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

/// The known autoscalers.
#[derive(Default)]
pub struct Autoscalers {
    targets: BTreeMap<Uid, PodOwner>,
    by_target: BTreeMap<(PodOwner, Uid), Arc<Autoscaler>>,
}

impl Autoscalers {
    /// Stores an autoscaler and returns the workloads whose autoscaler may have changed.
    pub fn put(&mut self, facts: AutoscalerFacts) -> Vec<PodOwner> {
        let key = (facts.target.clone(), Uid::clone(&facts.uid));
        // Its status changes every few seconds.
        if self.by_target.get(&key) == Some(&facts.autoscaler) {
            return Vec::new();
        }

        let former = self
            .remove(&facts.uid)
            .filter(|former| *former != facts.target);
        self.targets.insert(facts.uid, facts.target.clone());
        self.by_target.insert(key, facts.autoscaler);
        former.into_iter().chain([facts.target]).collect()
    }

    /// Removes an autoscaler and returns its workload.
    pub fn remove(&mut self, uid: &Uid) -> Option<PodOwner> {
        let target = self.targets.remove(uid)?;
        self.by_target.remove(&(target.clone(), Uid::clone(uid)));
        Some(target)
    }

    /// Returns the autoscaler that targets a workload.
    pub fn of(&self, workload: &PodOwner) -> Option<&Arc<Autoscaler>> {
        let first_key = (workload.clone(), Uid::default());
        let ((target, _), autoscaler) = self.by_target.range(first_key..).next()?;
        (target == workload).then_some(autoscaler)
    }
}
