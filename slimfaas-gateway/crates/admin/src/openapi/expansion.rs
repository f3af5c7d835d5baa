//! Bounds the size to which a viewer expands a document. Swagger UI replaces each reference by its
//! target, and stops only at a cycle, so thirty schemas can become a billion. Pure.

use std::collections::BTreeMap;

use serde_json::Value;

use super::document::ApiDocument;
use super::parts::{ComponentId, Object, Part, SECTIONS, walk};

/// Maximum size of one expanded component or path, which Swagger UI shows in about a second.
const EXPANDED_BYTES_MAX: usize = 1 << 20;

/// References that may be followed for each byte of the document, in equal parts for its components
/// and paths. This makes the time that measuring takes proportional to the document.
const REFERENCES_PER_BYTE: usize = 16;

/// Maximum length of a chain of references.
const DEPTH_MAX: usize = 64;

/// A component or a path.
struct ReferenceNode {
    /// Size without the targets of its references.
    bytes: usize,
    /// The position of the target of each reference.
    targets: Vec<usize>,
}

/// The amounts that one expansion may still take.
#[derive(Clone, Copy)]
struct Allowance {
    bytes: usize,
    references: usize,
}

/// Removes the references to schemas from each component and path that would expand too far. Other
/// references go only if that is not enough, since an operation cannot be tried without its parameters
/// and its body.
pub(super) fn bound(document: &mut ApiDocument) {
    // Once the schemas are bounded, the parts that refer to them rarely need to be.
    let mut sections: Vec<_> = document.components.iter_mut().collect();
    sections.sort_by_key(|(name, _)| *name != "schemas");

    let mut parts = Vec::new();
    let mut positions = BTreeMap::new();
    for (name, content) in sections {
        let Some(&(section, part)) = SECTIONS.iter().find(|(known, _)| known == name) else {
            continue;
        };
        for (name, component) in content.as_object_mut().into_iter().flatten() {
            positions.insert(ComponentId::new(section, name), parts.len());
            parts.push((component, part));
        }
    }
    parts.extend(
        document
            .paths
            .values_mut()
            .map(|item| (item, Part::PathItem)),
    );

    let mut nodes: Vec<_> = parts
        .iter_mut()
        .map(|(value, part)| ReferenceNode::of(value, *part, &positions))
        .collect();
    let document_bytes: usize = nodes.iter().map(|node| node.bytes).sum();
    let allowance = Allowance {
        bytes: EXPANDED_BYTES_MAX,
        references: REFERENCES_PER_BYTE * document_bytes / nodes.len().max(1),
    };

    for (position, (value, part)) in parts.into_iter().enumerate() {
        for mut remove in [replace_schema_reference, remove_reference] {
            if expand(&nodes, position, &mut Vec::new(), allowance).is_some() {
                break;
            }
            walk(value, part, &mut remove);
            nodes[position] = ReferenceNode::of(value, part, &positions);
        }
    }
}

impl ReferenceNode {
    fn of(value: &mut Value, part: Part, positions: &BTreeMap<ComponentId, usize>) -> Self {
        let mut targets = Vec::new();
        walk(value, part, &mut |object, part| {
            targets.extend(target_of(object, part).and_then(|id| positions.get(&id).copied()));
            true
        });

        let bytes = value.to_string().len();
        Self { bytes, targets }
    }
}

/// Returns what remains of `left` after the node at `position` is expanded below its `ancestors`, or
/// `None` if it does not fit.
fn expand(
    nodes: &[ReferenceNode],
    position: usize,
    ancestors: &mut Vec<usize>,
    mut left: Allowance,
) -> Option<Allowance> {
    if ancestors.contains(&position) {
        return Some(left);
    }
    if ancestors.len() == DEPTH_MAX {
        return None;
    }

    let node = &nodes[position];
    left.bytes = left.bytes.checked_sub(node.bytes)?;
    left.references = left.references.checked_sub(node.targets.len())?;

    ancestors.push(position);
    for target in &node.targets {
        left = expand(nodes, *target, ancestors, left)?;
    }
    ancestors.pop();
    Some(left)
}

fn target_of(object: &Object, part: Part) -> Option<ComponentId> {
    ComponentId::parse(object.get("$ref")?.as_str()?, part)
}

/// Replaces a reference to a schema by its name. Returns whether to keep the object, as [`walk`]
/// expects.
fn replace_schema_reference(object: &mut Object, part: Part) -> bool {
    if part == Part::Schema
        && let Some(target) = target_of(object, part)
    {
        object.clear();
        let note = format!("Too large to show here; see the schema {}.", target.name);
        object.insert("description".to_owned(), note.into());
    }
    true
}

/// Removes a reference of any kind. It is emptied too, since [`walk`] cannot remove a whole component.
fn remove_reference(object: &mut Object, _part: Part) -> bool {
    let is_reference = object.contains_key("$ref");
    if is_reference {
        object.clear();
    }
    !is_reference
}
