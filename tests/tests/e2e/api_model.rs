//! Keeps the simulation's model of the API server true: random writes go to the model and to the
//! real API server, and must have the same status, value, generation and field managers.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use slimfaas_api_server_model::{ApiServerModel, FieldManager, ModelRequest, managers_of};
use slimfaas_tests::http1;
use slimfaas_tests::random::Random;

use super::cluster::{Cluster, ClusterAccess, KubectlProxy, TIMEOUT, wait};

/// Environment variable with the number of objects, each of which gets one sequence of writes.
const SEQUENCES: &str = "SLIMFAAS_MODEL_SEQUENCES";
const WRITES: usize = 25;

const JSON: &str = "application/json";
const MERGE: &str = "application/merge-patch+json";
const JSON_PATCH: &str = "application/json-patch+json";
const APPLY: &str = "application/apply-patch+yaml";

/// Stands for the resource version that each server has at the time of a request.
const CURRENT_VERSION: &str = "CURRENT_VERSION";

#[test]
fn the_model_of_the_api_server_agrees_with_the_real_one() -> Result<()> {
    let Some(cluster) = Cluster::for_test("api_model", ClusterAccess::Shared) else {
        return Ok(());
    };
    let sequences = std::env::var(SEQUENCES).map_or(Ok(9), |text| text.parse())?;
    let (_proxy, address) = KubectlProxy::start(&cluster.kubectl, "DELETE")?;

    let namespace = format!("api-model-{}", std::process::id());
    cluster.kubectl(&["create", "namespace", &namespace])?;
    let result = (0..sequences).try_for_each(|seed| compare(address, &namespace, seed));
    cluster.kubectl(&["delete", "namespace", &namespace, "--wait=false"])?;
    result
}

fn compare(address: SocketAddr, namespace: &str, seed: u64) -> Result<()> {
    let mut writer = RandomWriter::new(namespace, seed);
    let mut real = ComparedServer::Real(address);
    let mut model = ComparedServer::Model(ApiServerModel::default());

    let mut history = Vec::new();
    for position in 0..WRITES {
        let write = if position == 0 {
            writer.creation()
        } else {
            writer.change()
        };
        let expected = real.outcome_of(&write, &writer)?;
        let found = model.outcome_of(&write, &writer)?;
        writer.observe(&expected);

        let HttpCall {
            method,
            target,
            content_type,
            body,
        } = write;
        history.push(format!(
            "{method} {target} {content_type} {body}\n  {expected:?}"
        ));
        ensure!(
            found == expected,
            "{}\nbut the model has\n  {found:?}",
            history.join("\n")
        );
    }
    Ok(())
}

struct HttpCall {
    method: &'static str,
    target: String,
    content_type: &'static str,
    body: Value,
}

#[derive(Debug, PartialEq)]
struct WriteOutcome {
    /// The status of a rejection.
    error: Option<u16>,
    value: Value,
    generation: Value,
    managers: BTreeSet<FieldManager>,
}

enum ComparedServer {
    Real(SocketAddr),
    Model(ApiServerModel),
}

impl ComparedServer {
    fn outcome_of(&mut self, write: &HttpCall, writer: &RandomWriter) -> Result<WriteOutcome> {
        let read = HttpCall {
            method: "GET",
            target: writer.path(),
            content_type: JSON,
            body: Value::Null,
        };

        wait("a write that no controller interrupts", TIMEOUT, || {
            let before = self.send(&read, "")?.unwrap_or_default();
            let version = before["metadata"]["resourceVersion"]
                .as_str()
                .unwrap_or_default();
            let body = write.body.to_string().replace(CURRENT_VERSION, version);

            let error = self.send(write, &body)?.err();
            let after = self.send(&read, "")?.unwrap_or_default();
            if error.is_some() && before != after {
                return Ok(None);
            }
            Ok(Some(WriteOutcome {
                error,
                value: after["spec"][writer.field()].clone(),
                generation: after["metadata"]["generation"].clone(),
                managers: managers_of(&after, writer.field()),
            }))
        })
    }

    /// Returns the object in the response, or the status of a rejection.
    fn send(&mut self, call: &HttpCall, body: &str) -> Result<Result<Value, u16>> {
        let HttpCall {
            method,
            target,
            content_type,
            ..
        } = call;
        let address = match self {
            Self::Real(address) => *address,
            Self::Model(model) => {
                let request = ModelRequest::parse(method, target, content_type, body.as_bytes());
                return Ok(match model.execute(&request) {
                    Ok(object) => Ok(Value::clone(&object)),
                    Err(error) => Err(error.code()),
                });
            }
        };

        let request = format!(
            "{method} {target} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\
             content-type: {content_type}\r\ncontent-length: {}\r\n\r\n{body}",
            body.len()
        );
        let response = http1::request(address, &request)?;
        match response.status {
            200 | 201 => Ok(Ok(serde_json::from_slice(&response.body)?)),
            429 | 500.. => anyhow::bail!("the API server is overloaded: {}", response.text()),
            status => Ok(Err(status)),
        }
    }
}

/// Generates the writes of kubectl, Helm, Argo CD and the gateway to one object.
struct RandomWriter {
    random: Random,
    kind: &'static str,
    api_version: &'static str,
    collection: String,
    name: String,
    /// A value that is not written to `/scale`, or null.
    avoided: Value,
}

impl RandomWriter {
    fn new(namespace: &str, seed: u64) -> Self {
        let (api_version, kind) = match seed % 3 {
            0 => ("apps/v1", "Deployment"),
            1 => ("apps/v1", "StatefulSet"),
            _ => ("batch/v1", "CronJob"),
        };
        let resource = format!("{}s", kind.to_lowercase());
        Self {
            random: Random::new(seed),
            kind,
            api_version,
            collection: format!("/apis/{api_version}/namespaces/{namespace}/{resource}"),
            name: format!("seed-{seed}"),
            avoided: Value::Null,
        }
    }

    fn path(&self) -> String {
        format!("{}/{}", self.collection, self.name)
    }

    fn has_scale(&self) -> bool {
        self.kind != "CronJob"
    }

    fn field(&self) -> &'static str {
        if self.has_scale() {
            "replicas"
        } else {
            "suspend"
        }
    }

    fn value(&mut self) -> Value {
        if self.has_scale() {
            json!(self.random.below(3))
        } else {
            json!(self.random.below(2) == 0)
        }
    }

    /// A write to `/scale` that changes nothing splits the entry of an `Update` manager in two, and
    /// the next write drops one of them. The model lacks that bug, which no gateway triggers.
    fn observe(&mut self, outcome: &WriteOutcome) {
        let mut managers = outcome.managers.iter();
        let may_split = self.has_scale() && managers.any(|manager| manager.operation == "Update");
        self.avoided = if may_split {
            outcome.value.clone()
        } else {
            Value::Null
        };
    }

    fn value_for_patch(&mut self) -> Value {
        loop {
            let value = self.value();
            if value != self.avoided {
                return value;
            }
        }
    }

    fn creation(&mut self) -> HttpCall {
        let manifest = self.manifest();
        match self.random.below(2) {
            0 => self.call("POST", &self.collection.clone(), JSON, manifest),
            _ => self.call("PATCH", &self.path(), APPLY, manifest),
        }
    }

    fn change(&mut self) -> HttpCall {
        let path = self.path();
        let field_path = if self.has_scale() {
            format!("{path}/scale")
        } else {
            self.path()
        };
        let manifest = self.manifest();
        let patch = self.field_patch();

        match self.random.below(9) {
            0 => self.call("PUT", &path, JSON, manifest),
            1 => self.call("PATCH", &path, MERGE, manifest),
            2 | 3 => self.call("PATCH", &path, APPLY, manifest),
            4 | 5 => self.call("PATCH", &field_path, MERGE, patch),
            6 => HttpCall {
                method: "PATCH",
                target: format!("{field_path}?fieldManager=slimfaas-sleep&force=true"),
                content_type: APPLY,
                body: patch,
            },
            7 => {
                let operations = self.compare_and_set();
                self.call("PATCH", &field_path, JSON_PATCH, operations)
            }
            _ => {
                let annotations = json!({"note": self.random.pick(&["a", "b"])});
                let patch = json!({"metadata": {"annotations": annotations}});
                let subresource = self.random.pick(&["", "/status"]);
                self.call("PATCH", &format!("{path}{subresource}"), MERGE, patch)
            }
        }
    }

    fn call(
        &mut self,
        method: &'static str,
        path: &str,
        content_type: &'static str,
        body: Value,
    ) -> HttpCall {
        let manager = self.random.pick(&["helm", "argocd-controller"]);
        let force = match content_type {
            APPLY => self.random.pick(&["", "&force=true"]),
            _ => "",
        };
        let target = format!("{path}?fieldManager={manager}{force}");
        HttpCall {
            method,
            target,
            content_type,
            body,
        }
    }

    /// Returns a manifest from which no pod results, since its ServiceAccount is missing.
    fn manifest(&mut self) -> Value {
        let labels = json!({"app": self.name});
        let container = json!({"name": "main", "image": "absent:1"});
        let mut template = json!({
            "metadata": {"labels": labels},
            "spec": {"serviceAccountName": "absent", "containers": [container]},
        });

        let mut spec = if self.has_scale() {
            json!({"selector": {"matchLabels": labels}, "template": template})
        } else {
            template["spec"]["restartPolicy"] = json!("Never");
            json!({"schedule": "0 0 29 2 *", "jobTemplate": {"spec": {"template": template}}})
        };
        // The controller would otherwise add an annotation, whose removal counts as a generation.
        if self.kind == "Deployment" {
            spec["paused"] = json!(true);
        }
        if self.random.below(4) > 0 {
            spec[self.field()] = self.value();
        }

        let metadata = json!({"name": self.name});
        json!({"apiVersion": self.api_version, "kind": self.kind, "metadata": metadata, "spec": spec})
    }

    /// Returns a patch of only the field, which may have a current or an outdated precondition.
    fn field_patch(&mut self) -> Value {
        let mut patch = if self.has_scale() {
            json!({"apiVersion": "autoscaling/v1", "kind": "Scale"})
        } else {
            json!({"apiVersion": self.api_version, "kind": self.kind})
        };
        patch["metadata"]["name"] = json!(self.name);
        patch["spec"][self.field()] = self.value_for_patch();

        match self.random.below(5) {
            0 => patch["metadata"]["resourceVersion"] = json!((WRITES + 1).to_string()),
            1 | 2 => patch["metadata"]["resourceVersion"] = json!(CURRENT_VERSION),
            _ => {}
        }
        patch
    }

    fn compare_and_set(&mut self) -> Value {
        let path = format!("/spec/{}", self.field());
        let expected = match self.random.below(3) {
            0 => Value::Null,
            _ => self.value(),
        };
        json!([
            {"op": "test", "path": path, "value": expected},
            {"op": "add", "path": path, "value": self.value_for_patch()},
        ])
    }
}
