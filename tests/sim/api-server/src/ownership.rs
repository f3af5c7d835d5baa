//! Field ownership (KEP-555) for a few fields of `spec`, each of which counts as one value.
//! A name with a slash stands for an annotation.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use crate::request::{ModelError, ModelRequest, RequestVerb};

/// The identity of an entry in `managedFields`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct FieldManager {
    /// `Apply` or `Update`.
    pub operation: String,
    pub name: String,
    pub subresource: String,
}

impl FieldManager {
    fn of_entry(entry: &Value) -> Self {
        let text = |name: &str| entry[name].as_str().unwrap_or_default().to_owned();
        Self {
            operation: text("operation"),
            name: text("manager"),
            subresource: text("subresource"),
        }
    }

    fn of_request(request: &ModelRequest) -> Self {
        let operation = match request.verb {
            RequestVerb::Apply => "Apply",
            _ => "Update",
        };
        Self {
            operation: operation.to_owned(),
            name: request.parameter("fieldManager").to_owned(),
            subresource: request.subresource.clone(),
        }
    }
}

/// Returns the managers that own a `field` of an object's `spec`.
pub fn managers_of(object: &Value, field: &str) -> BTreeSet<FieldManager> {
    let name = format!("f:{field}");
    let parent = if is_annotation(field) {
        "/fieldsV1/f:metadata/f:annotations"
    } else {
        "/fieldsV1/f:spec"
    };
    entries(object)
        .filter(|entry| {
            entry
                .pointer(parent)
                .is_some_and(|fields| fields.get(&name).is_some())
        })
        .map(FieldManager::of_entry)
        .collect()
}

fn is_annotation(field: &str) -> bool {
    field.contains('/')
}

/// Returns a `field` of an object's `spec` or an annotation, or null.
pub fn field_of<'a>(object: &'a Value, field: &str) -> &'a Value {
    if is_annotation(field) {
        &object["metadata"]["annotations"][field]
    } else {
        &object["spec"][field]
    }
}

/// Sets what [`field_of`] returns. Null removes the field.
pub fn set_field(object: &mut Value, field: &str, value: &Value) {
    let parent = if is_annotation(field) {
        &mut object["metadata"]["annotations"]
    } else {
        &mut object["spec"]
    };
    json_patch::merge(parent, &json!({field: null}));
    if !value.is_null() {
        parent[field] = value.clone();
    }
}

fn entries(object: &Value) -> impl Iterator<Item = &Value> {
    let entries = object["metadata"]["managedFields"].as_array();
    entries.into_iter().flatten()
}

/// Returns the fields whose owners are tracked. The last one keeps the creator's entry alive, as
/// the untracked fields do in a real object.
fn tracked_fields(resource: &str) -> &'static [&'static str] {
    match resource {
        "deployments" | "statefulsets" => &["replicas", "template", "selector"],
        "cronjobs" => &["suspend", "jobTemplate", "schedule"],
        "clusters" | "scalers" => &["example.com/stopped", "template", "selector"],
        "brokers" => &["size", "template", "selector"],
        _ => &[],
    }
}

/// Writes the `managedFields` of the `new` version of a `live` object, and removes the fields that
/// their only manager no longer applies.
pub(crate) fn record(
    request: &ModelRequest,
    live: &Value,
    new: &mut Value,
    now: &str,
) -> Result<(), ModelError> {
    let tracked = tracked_fields(&request.key.resource);
    if tracked.is_empty() || request.subresource == "status" {
        return Ok(());
    }

    // A client may edit the entries, but it cannot clear them by omission.
    let source = match entries(new).next() {
        Some(_) => new.clone(),
        None => live.clone(),
    };

    let mut owned = BTreeMap::<FieldManager, Value>::new();
    for &field in tracked {
        let mut managers = managers_of(&source, field);
        match (request.subresource.as_str(), field) {
            ("scale", "replicas") => write_scale(request, &mut managers, live, new)?,
            ("scale", _) => {}
            _ => write_field(request, field, &mut managers, live, new)?,
        }

        for manager in managers {
            let fields = owned.entry(manager).or_default();
            let parent = if is_annotation(field) {
                &mut fields["f:metadata"]["f:annotations"]
            } else {
                &mut fields["f:spec"]
            };
            parent[format!("f:{field}")] = json!({});
        }
    }

    let writer = FieldManager::of_request(request);
    let mut written = Vec::new();
    for (manager, fields) in owned {
        let mut entry = json!({
            "manager": manager.name,
            "operation": manager.operation,
            "time": now,
            "fieldsV1": fields,
        });
        if !manager.subresource.is_empty() {
            entry["subresource"] = json!(manager.subresource);
        }

        let former = entries(&source).find(|entry| FieldManager::of_entry(entry) == manager);
        if let Some(former) = former
            && (manager != writer || live["spec"] == new["spec"])
        {
            entry["time"] = former["time"].clone();
        }
        written.push(entry);
    }
    new["metadata"]["managedFields"] = written.into();
    Ok(())
}

fn write_field(
    request: &ModelRequest,
    field: &str,
    managers: &mut BTreeSet<FieldManager>,
    live: &Value,
    new: &mut Value,
) -> Result<(), ModelError> {
    if request.verb != RequestVerb::Apply || !field_of(&request.body, field).is_null() {
        return transfer(
            request,
            managers,
            field_of(live, field),
            field_of(new, field),
        );
    }

    let was_manager = managers.remove(&FieldManager::of_request(request));
    let value = if was_manager && managers.is_empty() {
        &Value::Null
    } else {
        field_of(live, field)
    };
    set_field(new, field, value);
    Ok(())
}

/// The API server tracks a write to `/scale` on the Scale object. That object omits zero replicas,
/// and has no `managedFields` unless the replicas have a manager.
fn write_scale(
    request: &ModelRequest,
    managers: &mut BTreeSet<FieldManager>,
    live: &Value,
    new: &Value,
) -> Result<(), ModelError> {
    let before = without_zero(&live["spec"]["replicas"]);
    let after = &new["spec"]["replicas"];

    if request.verb != RequestVerb::Apply {
        // Only an apply starts to track an existing object.
        if managers.is_empty() {
            return Ok(());
        }
        return transfer(request, managers, before, without_zero(after));
    }

    if managers.is_empty() && !before.is_null() {
        managers.insert(FieldManager {
            operation: "Update".to_owned(),
            name: "before-first-apply".to_owned(),
            subresource: request.subresource.clone(),
        });
    }
    transfer(request, managers, before, after)
}

fn without_zero(replicas: &Value) -> &Value {
    if replicas == 0 {
        &Value::Null
    } else {
        replicas
    }
}

/// A writer takes a field that it changes, and shares one whose present value it applies.
fn transfer(
    request: &ModelRequest,
    managers: &mut BTreeSet<FieldManager>,
    before: &Value,
    after: &Value,
) -> Result<(), ModelError> {
    let writer = FieldManager::of_request(request);
    let is_apply = request.verb == RequestVerb::Apply;
    if before == after {
        if is_apply {
            managers.insert(writer);
        }
        return Ok(());
    }

    managers.remove(&writer);
    if is_apply && !managers.is_empty() && request.parameter("force") != "true" {
        return Err(ModelError::Conflict);
    }

    managers.clear();
    if !after.is_null() {
        managers.insert(writer);
    }
    Ok(())
}
