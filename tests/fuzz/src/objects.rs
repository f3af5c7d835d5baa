//! A Kubernetes object takes bounded memory on its way to facts, and keeps its identity, however
//! large or deep any of its fields is. The input is a series of choices: a watched kind, a field of
//! its `schema`, and a way to inflate that field.

mod allocator;
mod schema;

use k8s_openapi::api::{apps, autoscaling, batch, core, discovery, networking, policy, rbac};
use kube::Resource;
use kube::core::{DynamicObject, PartialObjectMeta};
use serde_json::{Value, json};
use slimfaas_kube_objects::autoscalers::AutoscalerFacts;
use slimfaas_kube_objects::bounds::scanner::{
    BoundedObject, ResponsePart, ResponseScanner, ResponseShape,
};
use slimfaas_kube_objects::bounds::{TEXT_BYTES_MAX, is_outline};
use slimfaas_kube_objects::budgets::BudgetFacts;
use slimfaas_kube_objects::decode::Decode;
use slimfaas_kube_objects::failure::StartEvent;
use slimfaas_kube_objects::ingress::IngressFacts;
use slimfaas_kube_objects::network_policy::PolicyFacts;
use slimfaas_kube_objects::pod::PodFacts;
use slimfaas_kube_objects::services::ServiceFacts;
use slimfaas_kube_objects::services::slice::ServiceSlice;
use slimfaas_kube_objects::workload::Workload;
use slimfaas_kube_objects::workload::claims::ClaimFacts;
use slimfaas_kube_objects::workload::record::{NamespaceRecords, RECORDS};
use slimfaas_model::function::WorkloadKind;

use self::schema::{PathStep, pick_path};

/// Maximum memory for scanning and decoding one object, and for extracting its facts.
const PEAK_BYTES_MAX: usize = 20 << 20;
/// The API server's limit on a request.
const REQUEST_BYTES_MAX: usize = 3 << 20;
const UID: &str = "the-uid";

/// The fields of the metadata that the API server sets or limits.
const SERVER_FIELDS: [&str; 7] = [
    "name",
    "namespace",
    "uid",
    "resourceVersion",
    "generation",
    "creationTimestamp",
    "deletionTimestamp",
];

struct FuzzedKind {
    pick_path: fn(&mut Choices<'_>) -> Vec<PathStep>,
    /// Extracts the facts, and returns whether the object was read whole.
    read: fn(BoundedObject) -> bool,
}

/// Lists the schema of each kind, with the function that receives its decoded objects.
macro_rules! kinds {
    ($($schema:ty => $facts:expr,)*) => {
        &[$(FuzzedKind { pick_path: pick_path::<$schema>, read: |object| read(object, $facts) }),*]
    };
}

const KINDS: &[FuzzedKind] = kinds! {
    core::v1::Pod => |pod| PodFacts::of(&pod),
    apps::v1::Deployment => Workload::of_deployment,
    // Custom kinds and the restore hook take this way.
    apps::v1::Deployment => |object| Workload::of_object(WorkloadKind::Deployment, object),
    apps::v1::StatefulSet => Workload::of_stateful_set,
    apps::v1::DaemonSet => drop::<apps::v1::DaemonSet>,
    autoscaling::v2::HorizontalPodAutoscaler => AutoscalerFacts::of,
    batch::v1::CronJob => drop::<batch::v1::CronJob>,
    batch::v1::Job => drop::<batch::v1::Job>,
    core::v1::ConfigMap => NamespaceRecords::of,
    core::v1::Event => StartEvent::of,
    core::v1::Namespace => drop::<core::v1::Namespace>,
    core::v1::PersistentVolumeClaim => |claim| ClaimFacts::of(&claim),
    core::v1::Secret => drop::<core::v1::Secret>,
    core::v1::Service => ServiceFacts::of,
    core::v1::ServiceAccount => drop::<core::v1::ServiceAccount>,
    discovery::v1::EndpointSlice => |slice| ServiceSlice::of(&slice),
    networking::v1::Ingress => IngressFacts::of,
    networking::v1::NetworkPolicy => PolicyFacts::of,
    policy::v1::PodDisruptionBudget => BudgetFacts::of,
    rbac::v1::ClusterRole => drop::<rbac::v1::ClusterRole>,
    rbac::v1::ClusterRoleBinding => drop::<rbac::v1::ClusterRoleBinding>,
    rbac::v1::Role => drop::<PartialObjectMeta<DynamicObject>>,
};

struct Choices<'a>(&'a [u8]);

impl Choices<'_> {
    fn below(&mut self, end: usize) -> usize {
        let byte = self.0.split_off_first().copied().unwrap_or(0);
        usize::from(byte) % end
    }
}

/// Returns `None` if the object was not read whole.
pub fn check(input: &[u8]) -> Option<()> {
    let mut choices = Choices(input);
    let kind = &KINDS[choices.below(KINDS.len())];
    let path = (kind.pick_path)(&mut choices);
    if let [PathStep::Field("metadata"), PathStep::Field(field)] = path[..]
        && SERVER_FIELDS.contains(&field)
    {
        return None;
    }

    // Each list and map on the path can be inflated, and so can its end.
    let sites: Vec<_> = (0..=path.len())
        .filter(|site| !matches!(path.get(*site), Some(PathStep::Field(_))))
        .collect();
    let (outer, inner) = path.split_at(sites[choices.below(sites.len())]);
    let inflated = inflate(inner, &mut choices);
    check_object(kind, outer, &inflated).then_some(())
}

/// Returns large JSON for a value that has the `path` within it. Most counts are near the bounds.
fn inflate(path: &[PathStep], choices: &mut Choices<'_>) -> String {
    let count = (1000 + 4 * choices.below(256)) << [0, 0, 1, 1, 2, 3, 4, 5, 10][choices.below(9)];
    let Some((step, rest)) = path.split_first() else {
        return match choices.below(4) {
            0 => r#"{"f:a":"#.repeat(count.min(10_000)) + "0" + &"}".repeat(count.min(10_000)),
            1 => map_of(r#"{"f:a":{"f:a":{}}}"#, count),
            2 => format!("\"{}\"", r"\u003c".repeat(count)),
            _ => json!(list_of(r#"{"":0}"#, count)).to_string(),
        };
    };

    let mut item = json!({});
    if rest.is_empty() || choices.below(2) == 0 {
        *value_at(&mut item, rest) = json!("1");
    }
    match step {
        PathStep::MapEntry => map_of(&item.to_string(), count),
        _ => list_of(&item.to_string(), count),
    }
}

fn list_of(item: &str, count: usize) -> String {
    let count = count.min(REQUEST_BYTES_MAX / (item.len() + 1));
    format!("[{}{item}]", format!("{item},").repeat(count - 1))
}

fn map_of(value: &str, count: usize) -> String {
    let keys = 0..count.min(REQUEST_BYTES_MAX / (value.len() + 9));
    let entries: Vec<_> = keys.map(|key| format!("\"{key:x}\":{value}")).collect();
    format!("{{{}}}", entries.join(","))
}

fn value_at<'a>(root: &'a mut Value, path: &[PathStep]) -> &'a mut Value {
    path.iter().fold(root, |parent, step| match step {
        PathStep::Field(name) => &mut parent[*name],
        // As an annotation, this key has JSON that is parsed too.
        PathStep::MapEntry => &mut parent["kubectl.kubernetes.io/last-applied-configuration"],
        PathStep::ListItem => {
            *parent = json!([null]);
            &mut parent[0]
        }
    })
}

/// Checks an object with the JSON `inflated` at `path`, and returns whether it was read whole.
fn check_object(kind: &FuzzedKind, path: &[PathStep], inflated: &str) -> bool {
    let containers = json!([{"name": "main"}]);
    let mut object = json!({
        "metadata": {"name": RECORDS, "namespace": "shop", "uid": UID},
        "spec": {"containers": containers, "template": {"spec": {"containers": containers}}},
    });
    *value_at(&mut object, path) = json!("@");
    let event = json!({"type": "ADDED", "object": object}).to_string();
    let event = event.replace("\"@\"", inflated);

    let (is_whole, peak) = allocator::measure(|| {
        let mut scanner = ResponseScanner::new(ResponseShape::Events, TEXT_BYTES_MAX);
        let mut chunks = event.as_bytes().chunks(16_381);
        match chunks.find_map(|mut chunk| scanner.scan(&mut chunk)) {
            Some(ResponsePart::Object(object)) => (kind.read)(object),
            _ => panic!("no object with {path:?}"),
        }
    });
    assert!(
        peak <= PEAK_BYTES_MAX,
        "{peak} bytes for {path:?} = {inflated:.100}"
    );
    is_whole
}

fn read<K: Decode + Resource, Facts>(object: BoundedObject, facts: fn(K) -> Facts) -> bool {
    let object: K = object.decode_or_outline().expect("at least an outline");
    assert_eq!(object.meta().uid.as_deref(), Some(UID));

    let is_whole = !is_outline(object.meta());
    std::hint::black_box(facts(object));
    is_whole
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{Rng as _, SeedableRng as _};

    use super::*;

    #[test]
    fn inflated_objects_of_each_kind_take_bounded_memory() {
        let corpus = concat!(env!("CARGO_MANIFEST_DIR"), "/corpus/objects");
        for file in std::fs::read_dir(corpus).unwrap() {
            check(&std::fs::read(file.unwrap().path()).unwrap());
        }

        let mut rng = StdRng::seed_from_u64(0);
        let mut whole = 0;
        for kind in 0..=u8::MAX {
            let mut input = [kind; 32];
            rng.fill_bytes(&mut input[1..]);
            let outcome = std::panic::catch_unwind(|| check(&input))
                .unwrap_or_else(|_| panic!("input: {}", input.escape_ascii()));
            whole += outcome.into_iter().count();
        }
        assert!((50..200).contains(&whole), "{whole} objects were whole");
    }

    #[test]
    fn the_largest_structs_take_bounded_memory_up_to_the_bounds() {
        let counts: Vec<usize> = (10..50).map(|hundreds| hundreds * 100).collect();
        for kind in &KINDS[1..=2] {
            for field in ["volumes", "containers", "ephemeralContainers"] {
                let path = ["spec", "template", "spec", field].map(PathStep::Field);
                for item in ["{}", r#"{"name":"a"}"#] {
                    let whole = counts
                        .partition_point(|count| check_object(kind, &path, &list_of(item, *count)));
                    assert!((1..counts.len()).contains(&whole), "{field} {item}");
                }
            }
        }
    }
}
