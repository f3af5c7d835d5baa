//! Decides which namespaces the worker serves, and divides its time among them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use slimfaas_platform::clock;
use slimfaas_registry::listing::{ListState, Listing};

use super::KubeWorker;
use crate::index::policies::PolicyGateway;
use crate::turns::WorkerTurn;

impl KubeWorker {
    /// Starts the ledger's attempts that are due, and notes what it has decided since the last call.
    pub(super) fn follow_ledger(&mut self) {
        let mut ledger = self.kube.intake.ledger();
        self.next_retry = ledger.retry_due(clock::now());
        let admitted = ledger.listing();
        let optional_listing = ledger
            .optional_listing()
            .intersection(&ledger.readable_listing());
        let oversized = ledger.oversized_objects();
        let lacking_policies: Vec<_> = ledger.lacking_policies().cloned().collect();
        drop(ledger);

        self.kube
            .index_mut()
            .policies
            .set_incomplete(&lacking_policies);
        if oversized != self.kube.index().namespaces.oversized {
            let affected = self.kube.index_mut().set_oversized(oversized);
            self.unpublished.functions.extend(affected);
        }

        if admitted != self.admitted || optional_listing != self.optional_listing {
            self.optional_listing = optional_listing;
            self.admitted = admitted;
            self.unpublished.namespaces_changed = true;
        }
    }

    fn selected_namespaces(&self) -> BTreeSet<Arc<str>> {
        let mut selected = BTreeSet::from([Arc::clone(&self.kube.namespaces.own)]);
        selected.extend(self.namespaces.keys().cloned());
        selected
    }

    /// Tells the index which namespaces are served, and describes this gateway to their policies.
    pub(super) fn update_served_namespaces(&mut self) {
        let selected = self.selected_namespaces();
        let joining = self.admit_namespaces(&selected);

        let mut index = self.kube.index_mut();
        log_changes(index.namespaces.listing(), &self.admitted);
        index.joining.extend(joining);
        let affected = index.set_served(selected, self.admitted.clone());
        self.unpublished.functions.extend(affected);

        let options = &self.kube.options;
        if let Some(ports) = options.service_ports.clone() {
            let gateway = PolicyGateway {
                namespace: options.namespace.clone(),
                labels: index.pods.labels_of(&options.namespace, &options.pod_name),
                ports,
                scope: self.kube.namespaces.scope(),
            };
            index.policies.set_gateway(gateway);
        }
    }

    /// Returns the namespaces that have become complete and are within their budget of work, each
    /// with the state to show until its functions are published.
    fn admit_namespaces(&mut self, selected: &BTreeSet<Arc<str>>) -> BTreeMap<Arc<str>, ListState> {
        let former = self.kube.index().namespaces.served().clone();

        let mut joining = BTreeMap::new();
        for name in selected {
            if self.admitted.covers(name)
                && !former.includes(name)
                && self.enforce_work_budget(name)
            {
                let state = former.listing.state(name).unwrap_or(ListState::Partial);
                joining.insert(Arc::clone(name), state);
            }
        }
        self.admitted = self.kube.intake.ledger().listing();
        joining
    }

    /// Closes a namespace that exceeds its budget of work. Returns whether it may be evaluated.
    fn enforce_work_budget(&self, namespace: &Arc<str>) -> bool {
        if **namespace == *self.kube.options.namespace {
            return true;
        }

        let started_at = clock::now();
        let Err(excess) = self.kube.index().check_work(namespace) else {
            return true;
        };

        let mut ledger = self.kube.intake.ledger();
        ledger.close(namespace, excess);
        ledger.delay_retry(namespace, started_at);
        false
    }

    /// Shows in which namespaces the registry has all functions.
    pub(super) fn publish_listing(&self) {
        let joining = Listing::AllExcept(self.kube.index().joining.clone());
        let listing = self
            .lists
            .listing(&self.selected_namespaces())
            .intersection(&self.admitted)
            .intersection(&self.optional_listing)
            .intersection(&joining);

        self.kube.registry.set_listing(listing);
        self.kube.jobs.namespaces_changed();
        self.kube.switches.namespaces_changed();
    }

    /// Ends the joining of the namespaces that are published, and returns whether there was one.
    pub(super) fn finish_joins(&self) -> bool {
        let joining = &mut self.kube.index_mut().joining;
        let count = joining.len();
        joining.retain(|namespace, _| self.turns.contains(namespace));
        joining.len() < count
    }

    /// Publishes as many functions of a namespace as fit one time slice.
    pub(super) fn take_turn(&mut self, namespace: Arc<str>) {
        let mut turn = WorkerTurn::begin(namespace);

        if self.prepare_plans(&turn) {
            let mut plans = BTreeMap::new();
            while let Some(id) = self.turns.pop(&mut turn) {
                let plan = self.kube.index().plan(&id);
                plans.insert(id, plan);
            }
            self.publish(plans);
        }
        self.turns.charge(&turn);
    }

    /// Parses a namespace's outdated workloads, on any of which a plan may depend. Returns whether
    /// plans can be resolved in this turn.
    fn prepare_plans(&mut self, turn: &WorkerTurn) -> bool {
        let namespace = &turn.namespace;
        while self.kube.index_mut().parse_next(namespace) {
            if turn.is_over() {
                return false;
            }
        }

        if !self.kube.index_mut().take_redefined(namespace) {
            return true;
        }
        self.turns
            .extend(self.kube.index().members_affected_by_others(namespace));
        self.enforce_work_budget(namespace)
    }
}

/// Logs the namespaces that exceed their budget, and those that have caught up since.
fn log_changes(former: &Listing, current: &Listing) {
    for namespace in current.unlisted() {
        if let Some(excess) = current.excess(namespace)
            && former.excess(namespace).as_ref() != Some(&excess)
        {
            tracing::warn!(
                %namespace,
                "stopped evaluating a namespace, which stays awake without functions: {excess}"
            );
        }
    }
    for namespace in former.unlisted().filter(|name| current.covers(name)) {
        tracing::info!(%namespace, "listed a namespace; serving it now");
    }
}
