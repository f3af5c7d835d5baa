//! The objects, and the log of their changes.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::{Value, json};

use crate::ownership;
use crate::request::{ModelError, ModelRequest, ObjectKey, RequestVerb};

/// The metadata that only the API server writes.
const SYSTEM_METADATA: [&str; 4] = ["uid", "resourceVersion", "generation", "creationTimestamp"];

/// The state of an API server.
#[derive(Default)]
pub struct ApiServerModel {
    /// The time that writes record, as in RFC 3339.
    pub now: String,
    objects: BTreeMap<ObjectKey, Arc<Value>>,
    /// The last server-side apply to each object, by its manager.
    applied: BTreeMap<ObjectKey, BTreeMap<String, Value>>,
    changes: Vec<ObjectChange>,
}

/// One write that has changed an object.
#[derive(Clone)]
pub struct ObjectChange {
    pub key: ObjectKey,
    pub resource_version: usize,
    /// `None` if the write has created the object.
    pub before: Option<Arc<Value>>,
    /// `None` if the write has deleted the object.
    pub after: Option<Arc<Value>>,
}

impl ObjectChange {
    /// Returns the line by which a `watch` reports the change, if it does.
    pub fn event_for(&self, watch: &ModelRequest) -> Option<String> {
        if self.key.resource != watch.key.resource {
            return None;
        }

        let before = self
            .before
            .as_deref()
            .filter(|object| watch.selects(object));
        let after = self.after.as_deref().filter(|object| watch.selects(object));
        let (kind, object) = match (before, after) {
            (None, None) => return None,
            (None, Some(object)) => ("ADDED", encode(object)),
            (Some(_), Some(object)) => ("MODIFIED", encode(object)),
            (Some(object), None) => {
                let mut last = object.clone();
                last["metadata"]["resourceVersion"] = self.resource_version.to_string().into();
                ("DELETED", encode(&last))
            }
        };
        Some(format!("{{\"type\":\"{kind}\",\"object\":{object}}}\n"))
    }
}

/// Serializes a value. Unlike its callers, this package is optimized in debug builds.
#[inline(never)]
pub fn encode(value: &Value) -> String {
    serde_json::to_string(value).expect("a Value is valid JSON")
}

impl ApiServerModel {
    /// Returns an object, if it exists.
    pub fn get(&self, key: &ObjectKey) -> Option<Arc<Value>> {
        self.objects.get(key).cloned()
    }

    /// Returns the objects of a resource in all namespaces.
    pub fn all(&self, resource: &str) -> Vec<Arc<Value>> {
        self.objects
            .range(ObjectKey::new(resource, "", "")..)
            .take_while(|(key, _)| key.resource == resource)
            .map(|(_, object)| Arc::clone(object))
            .collect()
    }

    /// Returns all changes so far. Those after the resource version `n` begin at the index `n`.
    pub fn changes(&self) -> &[ObjectChange] {
        &self.changes
    }

    /// Executes any request but a watch, and returns the body of the response.
    ///
    /// # Errors
    /// Fails where the API server would, except that the model validates no object.
    pub fn execute(&mut self, request: &ModelRequest) -> Result<Arc<Value>, ModelError> {
        let mut key = request.key.clone();
        if request.verb == RequestVerb::Create {
            key.name = match request.body["metadata"]["name"].as_str() {
                Some(name) => name.to_owned(),
                None => format!("generated-{}", self.changes.len()),
            };
        }

        let object = match (request.verb, self.get(&key)) {
            (RequestVerb::Watch, _) => panic!("a watch reads the changes"),
            (RequestVerb::List, _) => return Ok(self.list(request)),
            (RequestVerb::Create, Some(_)) => return Err(ModelError::AlreadyExists),
            (RequestVerb::Create | RequestVerb::Apply, None) if request.subresource.is_empty() => {
                self.write(request, &key, &Value::Null)?
            }
            (_, None) => return Err(ModelError::NotFound),
            (RequestVerb::Get, Some(live)) => live,
            (RequestVerb::Delete, Some(live)) => self.delete(request, live)?,
            (_, Some(live)) => self.write(request, &key, &live)?,
        };

        if request.subresource == "scale" {
            return Ok(Arc::new(scale_of(&object)));
        }
        Ok(object)
    }

    /// Creates or changes an object by a merge patch, without field ownership. It stands for the
    /// writes of controllers.
    pub fn merge(&mut self, key: &ObjectKey, patch: &Value) {
        let live = self.get(key).unwrap_or_default();
        let mut new = Value::clone(&live);
        json_patch::merge(&mut new, patch);

        self.set_system_metadata(key, "", &live, &mut new);
        self.commit(key, new);
    }

    /// Removes an object at once, if it exists.
    pub fn remove(&mut self, key: &ObjectKey) {
        self.applied.remove(key);
        if let Some(before) = self.objects.remove(key) {
            self.log(key, Some(before), None);
        }
    }

    fn list(&self, request: &ModelRequest) -> Arc<Value> {
        let all = self.all(&request.key.resource);
        let selected = all.iter().filter(|object| request.selects(object));

        let mut list = json!({"metadata": {"resourceVersion": self.changes.len().to_string()}});
        list["items"] = selected.map(|object| Value::clone(object)).collect();
        Arc::new(list)
    }

    fn delete(
        &mut self,
        request: &ModelRequest,
        live: Arc<Value>,
    ) -> Result<Arc<Value>, ModelError> {
        check_preconditions(&request.body["preconditions"], &live)?;

        // Only pods have a grace period. Their kubelet removes them.
        let Some(default) = live["spec"]["terminationGracePeriodSeconds"].as_u64() else {
            self.remove(&request.key);
            return Ok(live);
        };

        let seconds = request.body["gracePeriodSeconds"]
            .as_u64()
            .unwrap_or(default);
        let begun = live["metadata"]["deletionGracePeriodSeconds"].as_u64();
        if begun.is_none_or(|begun| seconds < begun) {
            let metadata =
                json!({"deletionTimestamp": self.now, "deletionGracePeriodSeconds": seconds});
            self.merge(&request.key, &json!({"metadata": metadata}));
        }
        Ok(live)
    }

    /// Creates or changes an object. `live` is null if it does not exist.
    fn write(
        &mut self,
        request: &ModelRequest,
        key: &ObjectKey,
        live: &Value,
    ) -> Result<Arc<Value>, ModelError> {
        let mut new = self.edited(request, live)?;
        check_preconditions(&new["metadata"], live)?;

        match request.subresource.as_str() {
            "scale" => {
                let replicas = new["spec"]["replicas"].as_u64().unwrap_or(0);
                new = live.clone();
                new["spec"]["replicas"] = replicas.into();
            }
            "status" => copy_field(live, &mut new, "spec"),
            _ => copy_field(live, &mut new, "status"),
        }

        // An update owns the defaults that it causes. An apply may remove a field after that.
        normalize(key, &mut new);
        ownership::record(request, live, &mut new, &self.now)?;
        normalize(key, &mut new);
        self.set_system_metadata(key, &request.subresource, live, &mut new);

        if request.query.contains_key("dryRun") {
            return Ok(Arc::new(new));
        }
        if request.verb == RequestVerb::Apply && request.subresource.is_empty() {
            let manager = request.parameter("fieldManager").to_owned();
            let applied = self.applied.entry(key.clone()).or_default();
            applied.insert(manager, request.body.clone());
        }
        Ok(self.commit(key, new))
    }

    /// Returns the object or its Scale as the client wants it.
    fn edited(&self, request: &ModelRequest, live: &Value) -> Result<Value, ModelError> {
        if matches!(request.verb, RequestVerb::Create | RequestVerb::Replace) {
            return Ok(request.body.clone());
        }

        let mut new = match request.subresource.as_str() {
            "scale" => scale_of(live),
            _ => live.clone(),
        };
        if request.verb == RequestVerb::JsonPatch {
            let patch: json_patch::Patch =
                serde_json::from_value(request.body.clone()).or(Err(ModelError::Invalid))?;
            apply_json_patch(&mut new, &patch)?;
            return Ok(new);
        }

        if request.verb == RequestVerb::Apply
            && let Some(applied) = self.applied.get(&request.key)
            && let Some(former) = applied.get(request.parameter("fieldManager"))
        {
            remove_fields(&mut new, former);
        }
        json_patch::merge(&mut new, &request.body);
        Ok(new)
    }

    fn set_system_metadata(
        &self,
        key: &ObjectKey,
        subresource: &str,
        live: &Value,
        new: &mut Value,
    ) {
        let has_new_annotations = key.resource == "deployments"
            && subresource.is_empty()
            && live["metadata"]["annotations"] != new["metadata"]["annotations"];
        let has_new_generation = has_new_annotations || live["spec"] != new["spec"];

        let metadata = &mut new["metadata"];
        for name in SYSTEM_METADATA {
            copy_field(&live["metadata"], metadata, name);
        }
        if has_new_generation {
            metadata["generation"] = (metadata["generation"].as_u64().unwrap_or(0) + 1).into();
        }
        if live.is_null() {
            metadata["uid"] = format!("u{}", self.changes.len()).into();
            metadata["creationTimestamp"] = self.now.as_str().into();
        }

        metadata["name"] = key.name.as_str().into();
        if !key.namespace.is_empty() {
            metadata["namespace"] = key.namespace.as_str().into();
        }
    }

    /// Stores an object. A write that changes nothing gets no resource version and no event.
    fn commit(&mut self, key: &ObjectKey, mut new: Value) -> Arc<Value> {
        if let Some(live) = self.get(key)
            && *live == new
        {
            return live;
        }

        new["metadata"]["resourceVersion"] = (self.changes.len() + 1).to_string().into();
        let after = Arc::new(new);
        let before = self.objects.insert(key.clone(), Arc::clone(&after));
        self.log(key, before, Some(Arc::clone(&after)));
        after
    }

    fn log(&mut self, key: &ObjectKey, before: Option<Arc<Value>>, after: Option<Arc<Value>>) {
        self.changes.push(ObjectChange {
            key: key.clone(),
            resource_version: self.changes.len() + 1,
            before,
            after,
        });
    }
}

/// Unlike RFC 6902, the API server lets a test for null pass if the field is missing.
fn apply_json_patch(object: &mut Value, patch: &json_patch::Patch) -> Result<(), ModelError> {
    for operation in patch.iter() {
        if let json_patch::PatchOperation::Test(test) = operation
            && test.value.is_null()
            && object.pointer(test.path.as_str()).is_none()
        {
            continue;
        }
        json_patch::patch(object, std::slice::from_ref(operation)).or(Err(ModelError::Invalid))?;
    }
    Ok(())
}

fn check_preconditions(expected: &Value, live: &Value) -> Result<(), ModelError> {
    for name in ["uid", "resourceVersion"] {
        if !expected[name].is_null() && expected[name] != live["metadata"][name] {
            return Err(ModelError::Conflict);
        }
    }
    Ok(())
}

fn scale_of(object: &Value) -> Value {
    let mut scale = json!({"apiVersion": "autoscaling/v1", "kind": "Scale", "spec": {}});
    for name in ["name", "namespace", "uid", "resourceVersion"] {
        copy_field(&object["metadata"], &mut scale["metadata"], name);
    }
    if object["spec"]["replicas"] != 0 {
        copy_field(&object["spec"], &mut scale["spec"], "replicas");
    }
    scale
}

/// Sets defaults, and omits empty maps.
fn normalize(key: &ObjectKey, object: &mut Value) {
    omit_if_empty(object, "data");
    omit_if_empty(&mut object["metadata"], "annotations");

    let (field, default) = match key.resource.as_str() {
        "deployments" | "statefulsets" => ("replicas", json!(1)),
        "cronjobs" => ("suspend", json!(false)),
        _ => return,
    };
    if object["spec"][field].is_null() {
        object["spec"][field] = default;
    }
}

fn omit_if_empty(parent: &mut Value, name: &str) {
    if parent.get(name) == Some(&json!({})) {
        copy_field(&Value::Null, parent, name);
    }
}

/// Copies a field, or its absence.
fn copy_field(from: &Value, to: &mut Value, name: &str) {
    if let Some(value) = from.get(name) {
        to[name] = value.clone();
    } else if let Some(fields) = to.as_object_mut() {
        fields.remove(name);
    }
}

/// Removes the leaves that `fields` has from `object`.
fn remove_fields(object: &mut Value, fields: &Value) {
    let (Some(object), Some(fields)) = (object.as_object_mut(), fields.as_object()) else {
        return;
    };
    for (name, field) in fields {
        if !field.is_object() {
            object.remove(name);
        } else if let Some(child) = object.get_mut(name) {
            remove_fields(child, field);
        }
    }
}
