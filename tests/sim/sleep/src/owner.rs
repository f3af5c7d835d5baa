//! The owner of the application, and the requests of the tools that it deploys with.

use std::collections::{BTreeMap, VecDeque};

use serde_json::{Value, json};
use slimfaas_api_server_model::{ModelRequest, RequestVerb, managers_of, set_field};

use crate::application::{BROKEN, CONSENT_ANNOTATION, Component, LAST_APPLIED};
use crate::cluster::{ClusterClient, SimulatedCluster};
use crate::situation::GroupSituation;
use crate::timeline::{Millis, Timeline};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DeployTool {
    /// Applies client-side, and at times replaces, scales, or undoes a rollout.
    Kubectl,
    Helm3,
    /// Applies server-side, and never forces a conflict.
    Helm4,
    /// Syncs each commit, and heals drift.
    ArgoCd(WriteStyle, ArgoSetting),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WriteStyle {
    ClientSide,
    ServerSide,
    Replace,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ArgoSetting {
    /// `managedFieldsManagers: [slimfaas-sleep]`, as the guide says.
    IgnoresManager,
    /// `RespectIgnoreDifferences=true`: a sync writes back the replicas that it has read.
    Echoes,
    None,
}

#[derive(Clone, Copy, Debug)]
enum OwnerAction {
    Reapply,
    Release,
    BrokenRelease,
    Resize,
    RollBack,
}

/// The manifest of one component.
#[derive(Clone, Debug)]
pub(crate) struct DeclaredState {
    pub(crate) tag: String,
    pub(crate) has_consent: bool,
    /// `None` if the manifest leaves the field to its default.
    field: Option<u64>,
}

impl DeclaredState {
    pub(crate) fn replicas(&self) -> u64 {
        self.field.unwrap_or(1)
    }

    pub(crate) fn is_broken(&self) -> bool {
        self.tag.ends_with(BROKEN)
    }

    /// Changes the first manifest of a component so that it leads to `situation`.
    fn prepare(&mut self, component: Component, situation: GroupSituation) {
        use Component::{Cache, Database, Worker};

        match (situation, component) {
            (GroupSituation::FailedRollout, Cache | Database | Worker) => self.tag.push_str(BROKEN),
            (GroupSituation::PossibleCluster, Database) => {
                self.field = Some(2);
                self.has_consent = false;
            }
            (GroupSituation::ExclusiveClaim, Cache) => self.has_consent = false,
            _ => {}
        }
    }
}

pub(crate) struct ApplicationOwner {
    pub(crate) tool: DeployTool,
    pub(crate) declared: BTreeMap<Component, DeclaredState>,
    history: Vec<BTreeMap<Component, DeclaredState>>,
    /// The remaining requests of the current command or sync.
    queue: VecDeque<(ClusterClient, ModelRequest)>,
    pub(crate) next_at: Millis,
}

impl DeployTool {
    fn choose(time: &mut Timeline) -> Self {
        use {ArgoSetting::*, WriteStyle::*};

        if time.chance(0.55) {
            return time.one_of(&[Self::Kubectl, Self::Kubectl, Self::Helm3, Self::Helm4]);
        }
        let style = time.one_of(&[ClientSide, ServerSide, Replace]);
        Self::ArgoCd(
            style,
            time.one_of(&[IgnoresManager, IgnoresManager, Echoes, Echoes, None]),
        )
    }

    fn choose_for(situation: Option<GroupSituation>, time: &mut Timeline) -> Self {
        loop {
            let tool = Self::choose(time);
            let undoes_stops = matches!(tool, Self::ArgoCd(_, ArgoSetting::None));
            if situation.is_none() || !undoes_stops {
                return tool;
            }
        }
    }

    fn echoes(self) -> bool {
        matches!(self, Self::ArgoCd(_, ArgoSetting::Echoes))
    }

    /// Returns the request that writes a manifest. No field ever leaves a manifest, so a merge
    /// patch with all of it has the effect of a three-way merge.
    fn request(
        self,
        style: WriteStyle,
        component: Component,
        state: &DeclaredState,
    ) -> ModelRequest {
        let mut manifest = component.manifest(&state.tag, state.field);
        if state.has_consent {
            manifest["metadata"]["annotations"][CONSENT_ANNOTATION] = json!("true");
        }
        if style == WriteStyle::ClientSide && self != Self::Helm3 {
            manifest["metadata"]["annotations"][LAST_APPLIED] = json!(manifest.to_string());
        }

        let verb = match style {
            WriteStyle::ClientSide => RequestVerb::MergePatch,
            WriteStyle::ServerSide => RequestVerb::Apply,
            WriteStyle::Replace => RequestVerb::Replace,
        };
        let request = ModelRequest::new(verb, component.key(), manifest);
        match (self, style) {
            (Self::Kubectl, WriteStyle::Replace) => request.with("fieldManager", "kubectl-replace"),
            (Self::Kubectl, _) => request.with("fieldManager", "kubectl-client-side-apply"),
            (Self::Helm3 | Self::Helm4, _) => request.with("fieldManager", "helm"),
            (Self::ArgoCd(..), _) => request
                .with("fieldManager", "argocd-controller")
                .with("force", "true"),
        }
    }

    fn choose_style(self, time: &mut Timeline) -> WriteStyle {
        match self {
            Self::Kubectl if time.chance(0.3) => WriteStyle::Replace,
            Self::Kubectl | Self::Helm3 => WriteStyle::ClientSide,
            Self::Helm4 => WriteStyle::ServerSide,
            Self::ArgoCd(style, _) => style,
        }
    }
}

impl ApplicationOwner {
    /// Chooses a tool and an application, and creates its objects.
    pub(crate) fn install(
        cluster: &mut SimulatedCluster,
        has_operators: bool,
        situation: Option<GroupSituation>,
        time: &mut Timeline,
    ) -> Self {
        use Component::{Broker, Cache, Cluster, Database, Report, Scaler, Web, Worker};

        let tool = DeployTool::choose_for(situation, time);
        let backends: &[_] = if let Some(needed) = situation.and_then(GroupSituation::backends) {
            needed
        } else if has_operators {
            time.count("seeds with an operator");
            time.one_of(&[&[Cluster][..], &[Broker], &[Worker, Scaler]])
        } else {
            time.one_of(&[
                &[Cache][..],
                &[Cache],
                &[Database],
                &[Worker],
                &[Cache, Worker],
            ])
        };

        let mut declared = BTreeMap::new();
        for &component in backends.iter().chain(&[Web, Report]) {
            let usual = Some(component.possible_replicas()[0]);
            let field = match component {
                // The autoscaler sets these replicas.
                Worker if has_operators => None,
                Broker => usual,
                _ => time.one_of(&[usual, usual, None]),
            };
            let consents = matches!(component, Cache | Database) && time.chance(0.5);
            let mut state = DeclaredState {
                tag: "v0".to_owned(),
                // The cache would otherwise never stop.
                has_consent: consents || component == Cache,
                field,
            };
            if let Some(situation) = situation {
                state.prepare(component, situation);
            }

            let mut request = tool.request(tool.choose_style(time), component, &state);
            if request.verb != RequestVerb::Apply {
                request.verb = RequestVerb::Create;
            }
            let client = ClusterClient::Owner {
                declares: Some(state.replicas()),
            };
            cluster
                .execute(client, &request, time)
                .expect("the object is new");
            declared.insert(component, state);
        }
        time.note(format_args!("owner: {tool:?} has installed {declared:?}"));

        Self {
            tool,
            declared,
            history: Vec::new(),
            queue: VecDeque::new(),
            next_at: 0,
        }
    }

    /// Returns the object that the tool has yet to write.
    pub(crate) fn unwritten(&self) -> Option<&str> {
        self.queue
            .front()
            .map(|(_, request)| request.key.name.as_str())
    }

    /// Changes the application at random, unless the last change is still being written.
    pub(crate) fn act(&mut self, cluster: &SimulatedCluster, time: &mut Timeline) {
        use OwnerAction::{BrokenRelease, Reapply, Release, Resize, RollBack};

        if !self.queue.is_empty() {
            return;
        }
        self.history.push(self.declared.clone());

        let action = time.one_of(&[
            Reapply,
            Release,
            BrokenRelease,
            Resize,
            Resize,
            Resize,
            RollBack,
        ]);
        let component = time.one_of(&self.components());
        let is_imperative = self.tool == DeployTool::Kubectl && time.chance(0.4);
        let earlier = &self.history[time.index_below(self.history.len())];
        let state = self.declared.get_mut(&component).expect("it is declared");

        match action {
            // A StatefulSet never replaces a pod that is not ready.
            BrokenRelease if component != Component::Database && !component.has_operator() => {
                state.tag = format!("v{}{BROKEN}", self.history.len());
            }
            Release | BrokenRelease => state.tag = format!("v{}", self.history.len()),
            // A tool that echoes ignores the replicas in Git.
            Resize if state.field.is_some() && !self.tool.echoes() => {
                let mut others = component.possible_replicas().to_vec();
                others.retain(|replicas| *replicas != state.replicas());
                state.field = Some(time.one_of(&others));
            }
            Reapply | Resize => {}
            RollBack if is_imperative => state.tag.clone_from(&earlier[&component].tag),
            RollBack => self.declared.clone_from(earlier),
        }
        time.note(format_args!(
            "owner: {action:?} of {component:?}: {:?}",
            self.declared
        ));
        time.count("changes by the owner");

        self.next_at = time.now;
        match action {
            Resize if is_imperative => self.queue_scale(component),
            RollBack if is_imperative => self.queue_undo(component),
            // The next check for drift finds the commit, unless the field is ignored.
            Resize
                if matches!(
                    self.tool,
                    DeployTool::ArgoCd(_, ArgoSetting::IgnoresManager)
                ) => {}
            _ if is_imperative => self.queue_manifests(vec![component], cluster, time),
            _ => self.queue_manifests(self.components(), cluster, time),
        }
    }

    /// Begins a client-side apply that stops every component but `web` and an autoscaled worker.
    pub(crate) fn apply_zeros(&mut self, cluster: &SimulatedCluster, time: &mut Timeline) {
        let has_scaler = self.declared.contains_key(&Component::Scaler);
        for (&component, state) in &mut self.declared {
            let is_autoscaled = component == Component::Worker && has_scaler;
            if component != Component::Web && !is_autoscaled {
                state.field = Some(0);
            }
        }
        self.queue_in_style(WriteStyle::ClientSide, self.components(), cluster, time);
    }

    /// Releases a working version of each broken component.
    pub(crate) fn repair(&mut self, cluster: &SimulatedCluster, time: &mut Timeline) {
        let mut repaired = Vec::new();
        for (component, state) in &mut self.declared {
            if let Some(tag) = state.tag.strip_suffix(BROKEN) {
                state.tag = tag.to_owned();
                repaired.push(*component);
            }
        }
        self.queue_manifests(repaired, cluster, time);
    }

    /// Sends the next request, or looks for drift.
    pub(crate) fn step(&mut self, cluster: &mut SimulatedCluster, time: &mut Timeline) {
        if time.now < self.next_at {
            return;
        }

        if let Some((client, request)) = self.queue.front() {
            // After a conflict, the owner runs the command again.
            if cluster.execute(*client, request, time).is_ok() {
                self.queue.pop_front();
            }
        } else if let DeployTool::ArgoCd(_, setting) = self.tool {
            let mut drifted = self.components();
            drifted.retain(|&component| {
                self.has_drifted(component, &cluster.object(component), setting)
            });
            self.queue_manifests(drifted, cluster, time);
        }

        self.next_at = if self.queue.is_empty() {
            time.after(1_000..=5_000)
        } else {
            time.mostly_within(300, 5_000)
        };
    }

    fn components(&self) -> Vec<Component> {
        self.declared.keys().copied().collect()
    }

    fn has_drifted(&self, component: Component, live: &Value, setting: ArgoSetting) -> bool {
        let state = &self.declared[&component];
        if state.field.is_none() || state.field == component.replicas_in(live) {
            return false;
        }

        match setting {
            ArgoSetting::IgnoresManager => {
                let managers = managers_of(live, component.field());
                managers
                    .iter()
                    .all(|manager| manager.name != "slimfaas-sleep")
            }
            ArgoSetting::Echoes => false,
            ArgoSetting::None => true,
        }
    }

    fn queue_manifests(
        &mut self,
        components: Vec<Component>,
        cluster: &SimulatedCluster,
        time: &mut Timeline,
    ) {
        let style = self.tool.choose_style(time);
        self.queue_in_style(style, components, cluster, time);
    }

    /// Reads the objects now, and writes them later in a random order.
    fn queue_in_style(
        &mut self,
        style: WriteStyle,
        mut components: Vec<Component>,
        cluster: &SimulatedCluster,
        time: &mut Timeline,
    ) {
        while !components.is_empty() {
            let component = components.swap_remove(time.index_below(components.len()));
            let mut state = self.declared[&component].clone();
            let client = ClusterClient::Owner {
                declares: state.field,
            };
            if self.tool.echoes() {
                state.field = Some(cluster.replicas(component));
            }

            // kubectl leaves out a zero that it has read, although a wake may come before its patch.
            let mut request = self.tool.request(style, component, &state);
            let sends_differences =
                self.tool == DeployTool::Kubectl && style == WriteStyle::ClientSide;
            if sends_differences && state.field == Some(0) && cluster.replicas(component) == 0 {
                set_field(&mut request.body, component.field(), &Value::Null);
            }
            self.queue.push_back((client, request));
        }
    }

    /// `kubectl scale`, or `kubectl patch` for a kind without that subresource.
    fn queue_scale(&mut self, component: Component) {
        let replicas = self.declared[&component].replicas();
        let mut request = ModelRequest::new(RequestVerb::MergePatch, component.key(), Value::Null);
        if component == Component::Report || component.has_operator() {
            set_field(
                &mut request.body,
                component.field(),
                &component.value_for(replicas),
            );
        } else {
            request.body = json!({"spec": {"replicas": replicas}});
            request.subresource = "scale".to_owned();
        }

        let client = ClusterClient::Owner {
            declares: Some(replicas),
        };
        self.queue
            .push_back((client, request.with("fieldManager", "kubectl")));
    }

    /// `kubectl rollout undo`, which leaves the replicas alone.
    fn queue_undo(&mut self, component: Component) {
        let patch = component.manifest(&self.declared[&component].tag, None);
        let request = ModelRequest::new(RequestVerb::MergePatch, component.key(), patch);

        let client = ClusterClient::Owner { declares: None };
        self.queue
            .push_back((client, request.with("fieldManager", "kubectl")));
    }
}
