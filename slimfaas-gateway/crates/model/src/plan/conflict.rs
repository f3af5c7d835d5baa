//! The reasons why a feature does not work as configured. Each message names its remedy.

use std::net::IpAddr;

use crate::function::FunctionId;
use crate::problem::Problem;
use crate::spec::FunctionSpec;

const WAKE_ON_SERVICE: &str = "SlimFaas/WakeOnService";
const SAFE_TO_STOP: &str = "SlimFaas/SafeToStop";

/// A feature that a function asks for, and does not get.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Conflict {
    /// The port that receives calls is a guess.
    #[error(
        "{reason}; used instead: {chosen}; set this annotation to the name or number of the \
         application's port"
    )]
    AmbiguousPort {
        /// The port that is used.
        chosen: u16,
        /// The reason why it may be wrong.
        reason: PortAmbiguity,
    },
    /// The function has neither a port nor a Service, which is right if it takes no calls.
    #[error("{reason}; used instead: {chosen}; if it takes calls, set SlimFaas/Port")]
    NoPort {
        /// The port that is used.
        chosen: u16,
        /// The reason why it may be wrong.
        reason: PortAmbiguity,
    },
    /// The function asks to be woken by its Services, and has none.
    #[error(
        "no Service selects the function's pods; check the selector, or let a worker sleep with \
         its application by SlimFaas/Group"
    )]
    NoService,
    /// A member without a Service starts only with its group, which nothing would wake.
    #[error(
        "nothing could wake the group, since no Service selects a member's pods; correct the \
         selector, or add a Service or a SlimFaas/Schedule that wakes it"
    )]
    GroupUnreachable,
    /// A member without a Service starts only with its group, which Services may not wake.
    #[error("{}", Ineligible::FeatureDisabled)]
    GroupNeedsServices,
    /// A Service selects the pods and cannot wake the function, which stays up when idle.
    #[error("the Service {service} cannot wake the workload: {reason}")]
    NoEligibleService {
        /// Name of the first Service.
        service: String,
        /// The reason why it is ineligible.
        reason: Ineligible,
    },
    /// A port of the node leads only to a running pod.
    #[error("the clients of its hostPort could not wake it; use a Service instead")]
    HostPort,
    /// Agents cannot tell all sockets of a pod on the node's network from those of other programs.
    #[error(
        "with hostNetwork, an idle stop could cut a session that agents miss, and the clients of \
         the node's address could not wake it; remove hostNetwork, or accept the risks with \
         SlimFaas/SafeToStop: \"true\"; see docs/guides/groups.md#pods-with-hostnetwork"
    )]
    HostNetwork,
    /// A NetworkPolicy makes a Service ineligible.
    #[error(transparent)]
    NetworkPolicy(PolicyConflict),
    /// Services without a selector name the function, and no Service leads to the gateways.
    #[error("the Service {service} cannot wake the workload: {reason}")]
    NoProxiedService {
        /// Name of the first Service.
        service: String,
        /// The reason why it is ineligible.
        reason: Ineligible,
    },
    /// Scaling by demand measures calls in the gateway, which those of a Service bypass.
    #[error(
        "scaling by demand does not see the calls that bypass the gateway with \
         SlimFaas/WakeOnService or SlimFaas/Group; add Triggers or a HorizontalPodAutoscaler, or \
         use a Service without a selector"
    )]
    DemandBypassed,
    /// The function does not speak HTTP, so it is sent no events.
    #[error("no event is delivered with SlimFaas/AppProtocol: tcp; remove one of the annotations")]
    EventsNeedHttp,
    /// The function does not speak HTTP, so its schedules store no calls.
    #[error("no call is made with SlimFaas/AppProtocol: tcp; schedule a job instead")]
    ScheduledCallsNeedHttp,
    /// Relayed connections have no paths to which rules could apply.
    #[error(
        "with SlimFaas/AppProtocol: tcp, the gateway sees no paths, and one private path makes all \
         its connections private; use SlimFaas/DefaultVisibility instead"
    )]
    PathRulesNeedHttp,
    /// Only node agents can tell that no client of a Service is connected.
    #[error("only node agents can tell that it is idle; set the chart's agent.enabled")]
    WakingNeedsAgents,
    /// Only node agents can freeze pods.
    #[error("no pod is frozen without node agents; set the chart's agent.enabled")]
    FreezingNeedsAgents,
    /// The node agents are installed without their freezer.
    #[error("the agents do not freeze; set the chart's value agent.freezing.enabled")]
    FreezingDisabled,
    /// The pods must keep running.
    #[error("the pod is never frozen, since {}; remove the annotation", .0.as_str())]
    NeverFrozen(FreezeConflict),
    /// Frozen pods would block the drain of their node for as long as they are frozen.
    #[error(
        "the pods are stopped instead of frozen, since the PodDisruptionBudget {0} would refuse \
         their eviction; give it maxUnavailable: 1, or raise SlimFaas/ReplicasAtStart"
    )]
    BudgetBlocksDrain(String),
    /// A command that connects to its own pod looks like a client to the node agent.
    #[error(
        "the {0} runs a command that calls the pod, which counts as traffic and can keep it from \
         being frozen; use httpGet, tcpSocket or grpc"
    )]
    ProbeCallsPod(String),
    /// Frozen pods keep their CPU and memory requests.
    #[error("requests are not released: {0}")]
    RequestsKept(ReleaseConflict),
    /// The owner has not consented to a loss of data.
    #[error(
        "a stop would lose data: {0}; {remedy}, or {consent} with \
         SlimFaas/SafeToStop: \"true\" on the workload, its pod template or its group's \
         Namespace{further}",
        remedy = .0.remedy(),
        consent = .0.consent(),
        further = describe_further(.1)
    )]
    LosesData(DataLoss, Vec<FurtherRisk>),
    /// The pods of a StatefulSet may need a running peer to find each other.
    #[error(
        "its pods may be a cluster that does not form again after all of \
         them were down; if it survives a scale to zero and back, confirm that with \
         SlimFaas/SafeToStop: \"true\" on the workload"
    )]
    MayBeCluster,
    /// Kubernetes would start a pod while the stopped one still writes to the same claim.
    #[error(
        "a release or a GitOps tool that starts it during its stop can put two pods on its volume; \
         use a StatefulSet or a ReadWriteOncePod claim, or accept the risk with \
         SlimFaas/SafeToStop: \"true\"; see docs/guides/groups.md#deployments-with-a-claim"
    )]
    ExclusiveClaim,
    /// A drain deletes a pod before the scale-down, so a replacement would run beside it.
    #[error(
        "the pods keep their own grace period, since a drain would start a second pod despite the \
         strategy Recreate or a volume claim; set terminationGracePeriodSeconds: {0} instead"
    )]
    DrainWouldOverlap(u64),
    /// A drain deletes all pods at once, although a cluster may need its first pod to stop last.
    #[error(
        "SlimFaas/DrainSeconds of its Namespace would stop all its pods at once, whereas a \
         cluster may need its first pod to stop last; set that annotation on the workload, to \
         \"0\" for a stop in order or to \"{0}\" for a drain"
    )]
    DrainWouldBreakOrder(u64),
    /// An operator would undo the scaling, or take it for a failure.
    #[error("the operator of the {0} owns it; see docs/guides/operators.md")]
    Operated(String),
    /// A wake needs the API server, which needs the function as a webhook or an APIService.
    #[error(
        "the API server calls it for the {0}, and a wake needs the API server, so its group \
         stays up too; if the cluster works and can start it while it is stopped, confirm that \
         with SlimFaas/SafeToStop: \"true\" on the workload"
    )]
    CalledByApiServer(String),
    /// Another member is a webhook or an APIService, which may need this one for its answer.
    #[error(
        "the API server calls another member of its group for the {0}, and that member may \
         need this one for its answer; if the cluster works and can start it while it is stopped, \
         confirm that with SlimFaas/SafeToStop: \"true\" on the workload"
    )]
    BehindApiExtension(String),
    /// The unread object could be a Service or a policy that the gateways would have to stand in for.
    #[error(
        "{0} is too large for the gateway to read, and may be needed for a \
         wake; shrink it, for example with envFrom; see docs/operations/sizing.md#size-of-one-object"
    )]
    OversizedObject(String),
    /// Gateways and the reports of agents know both workloads by one name.
    #[error(
        "a workload of another kind has the same name, and a wake could mix up their connections; \
         rename one of them"
    )]
    SharedName,
    /// The proxy of a service mesh relays the connections of a gateway or of the function.
    #[error(
        "{} have {mesh}, so {effect}; remove them from the mesh with {}",
        effect.meshed_pods(),
        mesh.opt_out()
    )]
    Mesh {
        /// The annotation of the feature that does not work.
        annotation: &'static str,
        /// The kind of proxy.
        mesh: Mesh,
        /// The consequence for the function.
        effect: MeshEffect,
    },
}

impl Conflict {
    /// Returns the annotation of the feature that does not work.
    pub fn annotation(&self) -> &'static str {
        match self {
            Self::AmbiguousPort { .. } => "SlimFaas/Port",
            // Only the problems of annotations need attention.
            Self::NoPort { .. } => "containerPort",
            Self::DrainWouldOverlap(_) | Self::DrainWouldBreakOrder(_) => "SlimFaas/DrainSeconds",
            Self::NetworkPolicy(_)
            | Self::NoService
            | Self::NoEligibleService { .. }
            | Self::HostPort
            | Self::SharedName
            | Self::WakingNeedsAgents => WAKE_ON_SERVICE,
            Self::GroupUnreachable | Self::GroupNeedsServices => "SlimFaas/Group",
            Self::NoProxiedService { .. } => "SlimFaas/Service",
            Self::DemandBypassed => "SlimFaas/Scale",
            Self::EventsNeedHttp => "SlimFaas/SubscribeEvents",
            Self::ScheduledCallsNeedHttp => "SlimFaas/ScheduledCalls",
            Self::PathRulesNeedHttp => "SlimFaas/PathsStartWithVisibility",
            Self::FreezingNeedsAgents
            | Self::FreezingDisabled
            | Self::NeverFrozen(_)
            | Self::BudgetBlocksDrain(_)
            | Self::ProbeCallsPod(_) => "SlimFaas/FreezeSeconds",
            Self::RequestsKept(_) => "SlimFaas/ReleaseRequests",
            Self::LosesData(..)
            | Self::MayBeCluster
            | Self::ExclusiveClaim
            | Self::HostNetwork
            | Self::CalledByApiServer(_)
            | Self::BehindApiExtension(_) => SAFE_TO_STOP,
            Self::Operated(_) | Self::OversizedObject(_) => "SlimFaas/Group",
            Self::Mesh { annotation, .. } => annotation,
        }
    }

    /// Returns whether the owner's consent to a stop would end the conflict.
    pub fn lacks_consent(&self) -> bool {
        self.annotation() == SAFE_TO_STOP
    }

    /// Describes the conflict as a problem of its annotation.
    pub fn to_problem(&self) -> Problem {
        let message = match self.prevented_stop() {
            Some(PreventedStop::Any) => format!("it stays up, because {self}"),
            Some(PreventedStop::WhenIdle) | None => self.to_string(),
        };
        Problem::new(self.annotation(), message)
    }

    /// Like [`Self::to_problem`], but names `SlimFaas/Group` where that annotation implies the
    /// feature for the function with this `spec`.
    pub fn to_problem_for(&self, spec: &FunctionSpec) -> Problem {
        let problem = self.to_problem();
        if spec.group.is_some() && problem.key == WAKE_ON_SERVICE {
            return Problem::new("SlimFaas/Group", problem.message);
        }
        problem
    }

    /// Returns the stops that the conflict prevents, if it prevents any.
    pub fn prevented_stop(&self) -> Option<PreventedStop> {
        match self {
            Self::LosesData(..)
            | Self::MayBeCluster
            | Self::ExclusiveClaim
            | Self::CalledByApiServer(_)
            | Self::BehindApiExtension(_)
            | Self::DrainWouldBreakOrder(_)
            | Self::Operated(_)
            | Self::SharedName
            | Self::OversizedObject(_) => Some(PreventedStop::Any),
            Self::NetworkPolicy(_)
            | Self::NoService
            | Self::NoEligibleService { .. }
            | Self::HostPort
            | Self::HostNetwork
            | Self::WakingNeedsAgents
            | Self::GroupUnreachable
            | Self::GroupNeedsServices
            | Self::Mesh {
                effect: MeshEffect::StaysUp | MeshEffect::RejectedReports,
                ..
            } => Some(PreventedStop::WhenIdle),
            _ => None,
        }
    }

    /// Returns whether the status shows the conflict with the Service or the pod that it concerns,
    /// instead of among the function's problems.
    pub fn has_own_status(&self) -> bool {
        matches!(self, Self::NoProxiedService { .. } | Self::NeverFrozen(_))
    }
}

/// The stops that a [`Conflict`] prevents.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PreventedStop {
    /// The workload stops only by a schedule or at a person's request.
    WhenIdle,
    /// A stop would do harm, so the workload keeps its pods even during `Off`.
    Any,
}

/// The proxy of a service mesh.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Mesh {
    /// The container `linkerd-proxy`.
    #[error("a Linkerd sidecar")]
    Linkerd,
    /// The container `istio-proxy`.
    #[error("an Istio sidecar")]
    IstioSidecar,
    /// The node's ztunnel, which connects from the pod's network namespace.
    #[error("Istio's ambient mode")]
    IstioAmbient,
}

impl Mesh {
    /// Returns whether the proxy runs in the pod. It then has the pod's identity, and chooses the
    /// destination of each request by its headers.
    pub fn is_sidecar(self) -> bool {
        match self {
            Self::Linkerd | Self::IstioSidecar => true,
            Self::IstioAmbient => false,
        }
    }

    /// Returns the setting of a pod template that keeps its pods out of the mesh.
    pub fn opt_out(self) -> &'static str {
        match self {
            Self::Linkerd => "the annotation linkerd.io/inject: disabled",
            Self::IstioSidecar => "the label sidecar.istio.io/inject: \"false\"",
            Self::IstioAmbient => "the label istio.io/dataplane-mode: none",
        }
    }
}

/// The consequence of a service mesh for a function.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MeshEffect {
    /// The gateway's connections lack its identity.
    #[error("the guards of node agents drop their calls")]
    RejectedGateway,
    /// The connections of agents to the gateway lack their identity.
    #[error("they reject the reports of node agents, without which the function stays up")]
    RejectedReports,
    /// The connections to a replica lack their caller's identity.
    #[error("the function's guard drops all its callers, including the gateways")]
    RejectedCallers,
    /// All connections to a replica arrive at the port of its sidecar.
    #[error("the function's guard sees only the sidecar's port, and opens no other")]
    HiddenPorts,
    /// The mesh's policies would take a gateway for the caller.
    #[error("it stays up when idle, and none of its Services leads to the gateways")]
    StaysUp,
}

impl MeshEffect {
    /// Describes the pods whose mesh has this effect.
    fn meshed_pods(self) -> &'static str {
        match self {
            Self::RejectedGateway | Self::RejectedReports => "the gateways' pods",
            Self::RejectedCallers | Self::HiddenPorts | Self::StaysUp => "the function's pods",
        }
    }
}

/// A risk that the consent to a loss of data accepts too. Both are named in one message, because
/// summaries show only a function's first problem.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FurtherRisk {
    /// The pod shows a loss besides that of its deleted claims.
    #[error(transparent)]
    Loss(DataLoss),
    /// See [`Conflict::MayBeCluster`].
    #[error("its pods may be a cluster that does not form again after all of them were down")]
    Cluster,
    /// See [`Conflict::ExclusiveClaim`].
    #[error("a start during its stop can put two pods on its volume")]
    TwoWriters,
}

fn describe_further(risks: &[FurtherRisk]) -> String {
    let mut text = String::new();
    for risk in risks {
        text += &format!("; the annotation also accepts that {risk}");
    }
    text
}

/// The evidence that stopping a pod loses data. Only the first is certain.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DataLoss {
    /// Kubernetes deletes the claims with the pods.
    #[error("whenScaled: Delete deletes its volume claims")]
    ClaimsDeleted,
    /// An `emptyDir` or another ephemeral volume is named or mounted like data.
    #[error("the volume {volume} at {path} ends with the pod")]
    EphemeralVolume {
        /// Name of the volume.
        volume: String,
        /// Its mount path.
        path: String,
    },
    /// A `hostPath` is named or mounted like data, and the pod is not tied to its node.
    #[error("the hostPath volume {volume} stays behind if the pod wakes on another node")]
    HostPath {
        /// Name of the volume.
        volume: String,
    },
    /// This variable or option selects a data directory or an embedded database.
    #[error("{0} names data that is on no volume claim")]
    Setting(String),
    /// This program keeps state, and its container has no durable volume.
    #[error("it runs {0} without a volume claim")]
    NoVolume(&'static str),
    /// This database does not seem to use its durable volume.
    #[error("no volume claim is mounted at the data directory of {0}")]
    VolumeElsewhere(&'static str),
    /// This database is told not to write to its volume.
    #[error("an empty --save keeps the data of {0} only in memory")]
    NeverSaved(&'static str),
    /// This program is not configured to persist its data.
    #[error("by default, {program} keeps its data in memory or in its container")]
    NotPersisted {
        /// Name of the program.
        program: &'static str,
        /// The configuration that persists the data.
        remedy: &'static str,
    },
    /// The embedded database of this application is on none of its durable volumes.
    #[error("no volume claim holds the embedded database of {0}")]
    EmbeddedDatabase(&'static str),
    /// Vault or OpenBao cannot serve after a restart, unless it has auto-unseal.
    #[error("{0} has its root key only in memory, and wakes sealed until a person unseals it")]
    Sealed(&'static str),
    /// Vault or OpenBao runs with `-dev`.
    #[error("the dev server of {0} keeps its secrets only in memory")]
    DevServer(&'static str),
    /// The next pod would start with an empty directory on the same volume.
    #[error("its data directory is named after the pod, whose name changes with each wake")]
    PodNameChanges,
    /// The resource of an operator declares backups, of which the gateway sees nothing.
    #[error("its backups fail while it is stopped, and a running backup does not delay a stop")]
    MissedBackups,
    /// The kind of the workload suggests state.
    #[error("it is a StatefulSet without a volume claim")]
    NoClaim,
    /// The pod exceeds the limit of the search for evidence.
    #[error("it has too many volumes to rule that out")]
    TooManyVolumes,
}

impl DataLoss {
    /// Returns the change that avoids the loss, as an imperative.
    pub fn remedy(&self) -> &'static str {
        match self {
            Self::NotPersisted { remedy, .. } => remedy,
            Self::EmbeddedDatabase(_) => "mount a claim at its directory, use a database server",
            Self::Sealed(_) | Self::DevServer(_) | Self::MissedBackups => {
                "opt out with SlimFaas/Function: \"false\""
            }
            Self::ClaimsDeleted => "set persistentVolumeClaimRetentionPolicy.whenScaled to Retain",
            Self::NeverSaved(_) => "add --appendonly yes",
            Self::PodNameChanges => "set hostname in the pod template",
            Self::TooManyVolumes => "remove some",
            _ => "put the data on a volume claim",
        }
    }

    /// Returns what the owner declares with `SlimFaas/SafeToStop`, as an imperative.
    fn consent(&self) -> &'static str {
        match self {
            Self::Sealed(_) => "confirm that it has auto-unseal",
            Self::MissedBackups => "put an Awake period around them and confirm that",
            _ => "accept the loss",
        }
    }
}

/// The reason why a chosen port may not be the application's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PortAmbiguity {
    /// `SlimFaas/Port` does not resolve.
    #[error("the value is neither a port number nor the name of a TCP port of the pod")]
    InvalidAnnotation,
    /// The port is the default, or that of a probe or a sidecar.
    #[error("neither a Service nor a container declares the application's port")]
    Undeclared,
    /// Only a guess ranks this other port lower.
    #[error("port {0} may also be the application's")]
    Rival(u16),
    /// No port looks like the application's.
    #[error("all ports are named like metrics or diagnostic ports")]
    OnlyAuxiliary,
    /// The name of the port suggests another protocol or purpose.
    #[error("the best port is not named like an application's HTTP port")]
    NotHttp,
    /// The pod does not declare the target of its Service, but this port.
    #[error("the pod declares port {0}, but its Service targets another")]
    NotTargeted(u16),
}

/// The reason why a Service cannot lead to the gateways.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Ineligible {
    /// A [`Conflict::Mesh`] has the remedy.
    #[error("the function's pods have {0}, whose policies would take the gateway for the caller")]
    Mesh(Mesh),
    /// A subset selects endpoints by the labels of their pods.
    #[error(
        "a DestinationRule divides it into subsets, and no subset contains the gateways; use one \
         Service for each version instead"
    )]
    Subsets,
    /// Direct connections would bypass the concurrency limit.
    #[error(
        "only the gateway can enforce SlimFaas/LimitSynchronousCalls; use a Service without a \
         selector"
    )]
    LimitsSynchronousCalls,
    /// The guard would drop direct connections.
    #[error("SlimFaas/DirectAccess admits only the gateway; use a Service without a selector")]
    AdmitsOnlyGateway,
    /// Direct connections would reach private paths.
    #[error(
        "only the gateway can enforce the visibility of its paths; use a Service without a \
         selector"
    )]
    PrivatePaths,
    /// The gateway is itself a client of the Service.
    #[error(
        "the gateway calls pods by a DNS name (SlimFaas__BaseFunctionUrl), and would reach itself"
    )]
    CalledByName,
    /// Only pods can have names in a headless Service.
    #[error("it has neither a selector nor a cluster IP; remove clusterIP: None")]
    NoClusterIp,
    /// Proxies would not use a gateway on another node.
    #[error("its internalTrafficPolicy is Local, and most nodes have no gateway")]
    NodeLocal,
    /// External clients would find no endpoint on the nodes that ran the pods.
    #[error("its externalTrafficPolicy is Local, and most nodes have no gateway")]
    ExternallyNodeLocal,
    /// A load balancer takes far longer to change its targets than a closing waits, and some accept
    /// only pods that the Service selects.
    #[error(
        "a cloud load balancer, its own or that of an Ingress, targets its pods directly, and \
         would not follow a switch to the gateways; route it to the gateway by host name \
         (SlimFaas/Hosts), or to a Service without a selector"
    )]
    PodLoadBalancer,
    /// The gateways have no address in one of the Service's families.
    #[error("it has an IP family in which the gateways have no address; set its ipFamilies")]
    OtherIpFamily,
    /// Datagrams are neither counted nor held.
    #[error(
        "it has a UDP or SCTP port, and waking needs TCP; to sleep when idle, remove that port if no \
         client needs it"
    )]
    OtherProtocol,
    /// Each port takes one of the gateways' ports.
    #[error("it has more than 32 ports; divide it")]
    TooManyPorts,
    /// The names of some pods would not resolve during sleep.
    #[error("it is headless and names more than 16 pods; use fewer replicas")]
    TooManyPodNames,
    /// Earlier Services have used up the function's EndpointSlices.
    #[error("the function has more than 16 Services")]
    TooManyServices,
    /// A [`Conflict::NetworkPolicy`] has the details.
    #[error("a network policy rules out the way through the gateways; `slimfaas why` names it")]
    NetworkPolicy,
    /// A [`Conflict::OversizedObject`] has the details.
    #[error("an object of its namespace is too large to read; `slimfaas why` names it")]
    OversizedObject,
    /// See [`Conflict::SharedName`].
    #[error("a workload of another kind has the function's name; rename one of them")]
    SharedName,
    /// The gateways do not listen for Services.
    #[error(
        "Services are not enabled; set the chart's value services.enabled, or add the component \
         services"
    )]
    FeatureDisabled,
    /// The gateways have no port left for the function.
    #[error("no port of SlimFaas__Services__Ports is free for this namespace; enlarge the range")]
    NoFreePort,
}

/// The reason why the gateways would not serve the same callers as the network does. Policies
/// are named as `namespace/name`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PolicyConflict {
    /// The policies of this namespace are not known.
    #[error(
        "the NetworkPolicies of the namespace {0} cannot be listed, or take too much work to \
         evaluate; let the Role slimfaas-services list and watch them, or simplify them"
    )]
    Unreadable(String),
    /// This policy depends on facts that the gateways lack.
    #[error(
        "the gateway cannot evaluate the NetworkPolicy {0}; select pods by the labels of their \
         templates, not by an ipBlock; only a cluster-wide gateway knows the labels of other \
         namespaces and their pods"
    )]
    NotEvaluable(String),
    /// The gateways could not forward a connection.
    #[error(
        "the NetworkPolicy {policy} keeps the gateways from port {port}; allow that port to the \
         gateways' pods in the namespace {namespace}, which then enforce the policy"
    )]
    BlocksGateway {
        /// A policy of the function or of the gateways.
        policy: String,
        /// Namespace of the gateways.
        namespace: String,
        /// The port of the function's pods.
        port: u16,
        /// The policies open the port only to the function's own pods.
        is_between_replicas: bool,
    },
    /// Some callers of the function could not wake it.
    #[error(
        "the NetworkPolicy {policy} keeps callers from the gateways; allow the TCP ports {ports} \
         of the gateways' pods"
    )]
    BlocksCallers {
        /// A policy of a caller or of the gateways.
        policy: String,
        /// The range of the gateways' ports for Services.
        ports: String,
    },
    /// A trial connection has failed, although the NetworkPolicies allow it.
    #[error(
        "a gateway could not connect to port {port} of its pod; allow that port to the gateways' \
         pods in the namespace {namespace}, in {}",
        suspect.as_ref().map_or("your firewall or network plugin".to_owned(), |name| {
            format!("the {name} or another policy of your network plugin")
        })
    )]
    Unreachable {
        /// The port of the function's pods.
        port: u16,
        /// Namespace of the gateways.
        namespace: String,
        /// A policy that the gateways cannot read, with its kind.
        suspect: Option<String>,
    },
    /// The gateways connect to a pod's primary address, whatever the family of the Service is.
    #[error(
        "its port {0} is open only in the pod's second IP family, and the gateways connect in the \
         first; let the server listen in both"
    )]
    OtherIpFamily(u16),
    /// The gateways would admit callers that a policy of a network plugin rejects.
    #[error(
        "the gateways cannot read the {policy}, and could admit callers that it rejects; name the \
         callers, including your ingress controller, as in `kubectl annotate namespace \
         {namespace} SlimFaas/RelayedCallers='{namespace}/*, ingress-nginx/*'`; see \
         docs/operations/security.md#policies-of-network-plugins"
    )]
    CallersUnnamed {
        /// A policy that the gateways cannot read, with its kind.
        policy: String,
        /// Namespace of the function.
        namespace: String,
    },
    /// A policy of a network plugin may admit callers that the gateways would reject.
    #[error(
        "the gateways would reject callers by the NetworkPolicy {policy} that the {unread} may \
         admit; admit those callers and the gateways to port {port} in a NetworkPolicy too"
    )]
    AdmitsFewer {
        /// A NetworkPolicy of the function.
        policy: String,
        /// A policy that the gateways cannot read, with its kind.
        unread: String,
        /// The port of the function's pods.
        port: u16,
    },
    /// The gateways would not relay a caller's connections.
    #[error("SlimFaas/RelayedCallers of the Namespace does not list it")]
    CallerUnlisted,
    /// The network lets a workload call the pods, but not by way of the gateways.
    #[error(
        "its caller {0} could not wake it, because {1}; or ignore that caller with \
         SlimFaas/NoWake: \"Caller:{0}\""
    )]
    CallerCutOff(FunctionId, Box<PolicyConflict>),
    /// A client has connected from outside of the networks that the gateways would relay.
    #[error(
        "its client at {0} could not wake it; add its network to SlimFaas/RelayedCallers of the \
         Namespace"
    )]
    AddressUnlisted(IpAddr),
}

/// The reason why a pod is never frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr)]
pub enum FreezeConflict {
    /// The pod has `hostNetwork`.
    #[strum(serialize = "it uses the node's network")]
    HostNetwork,
    /// The cluster or the node depends on the pod.
    #[strum(serialize = "it has a system priority class")]
    SystemPriority,
    /// A frozen pod would keep its devices from other pods.
    #[strum(serialize = "it uses devices")]
    Devices,
    /// The proxy's own traffic cannot be told from calls.
    #[strum(serialize = "it is in a service mesh")]
    Mesh,
}

impl FreezeConflict {
    /// Returns the reason as a node agent reports it.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

/// The reason why frozen pods keep their CPU and memory requests.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReleaseConflict {
    /// The gateways lack the option and its permissions.
    #[error("the gateway may not resize pods; set the chart's value releaseRequests.enabled")]
    FeatureDisabled,
    /// A pod that does not get its requests back could not be replaced without downtime.
    #[error(
        "replacing a pod needs a second one; use a Deployment with the strategy RollingUpdate and \
         a maxSurge"
    )]
    NoSurge,
    /// An autoscaler divides the usage by the lowered requests.
    #[error(
        "an autoscaler sets the replicas, and would misread the utilization of a thawed pod; \
         scale by demand instead"
    )]
    Autoscaler,
    /// There is nothing to resize.
    #[error(
        "its pods have no requests of their own for each container; set resources.requests in the \
         containers"
    )]
    NoRequests,
    /// The API server would reject the resize.
    #[error(
        "its pods have the QoS class Guaranteed, which a resize must not change; set a request \
         below its limit"
    )]
    Guaranteed,
    /// The kubelet is too old.
    #[error("its node cannot resize pods in place, which needs Kubernetes 1.33")]
    OldNode,
    /// The requests could not be restored.
    #[error(
        "the original requests cannot be recorded: its pods have too many containers, or no \
         managedFields"
    )]
    CannotRecord,
    /// The frozen process would be lost.
    #[error("a resize would restart a container; remove its resizePolicy")]
    RestartsContainer,
    /// The API server has rejected a resize, with this message.
    #[error("{0}")]
    Rejected(String),
}
